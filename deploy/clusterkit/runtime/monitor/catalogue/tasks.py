"""The scheduler, periodic tasks, chords, and tasks that keep failing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.model import Area, Entry, Facts, Finding, Severity, add, entry
from clusterkit.runtime.monitor.catalogue.observations import (
    Expected,
    Reports,
)
from clusterkit.runtime.monitor.catalogue.service_checks import FailedChecks
from clusterkit.runtime.monitor.catalogue.workers import IF_PERSISTENT
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.monitor.queues.health import list_names
from clusterkit.runtime.remedies import Manual, Run
from clusterkit.runtime.util.plurals import counted

#: A task only retries if a node has seen this many retries and no success, in at least this many seconds.
_RETRIES, _RETRYING_AFTER = 10, 60
#: The fewest crashes that point to the task, rather than to an accident.
_CRASHES = 2


@dataclass(frozen=True)
class Schedule:
    """The state of the schedule in the result store."""

    is_active: bool
    """Whether a scheduler holds the lock, which only its ticks renew."""
    crash: str = ""
    overdue: tuple[str, ...] = ()
    """The entries that have been due for over 5 minutes. An active scheduler has skipped them on purpose."""
    overdue_minutes: float = 0
    future: tuple[str, ...] = ()
    """The entries whose last run is in the future."""


@dataclass(frozen=True)
class MissedRuns:
    """Periodic task that has not succeeded in time -> when it was due, such as "20m ago"."""

    due: dict[str, str]


@dataclass(frozen=True)
class OverdueChords:
    """The chords whose body or error callbacks should have been sent ``seconds`` or less ago."""

    bodies: tuple[str, ...]
    expired: tuple[str, ...]
    """The group IDs of those whose count has expired."""
    seconds: float


@entry(Area.TASKS, Manual, alerts=(alerts.SCHEDULER_MISSING,))
def scheduler_crashed(facts: Facts) -> Iterator[Finding]:
    """The scheduler has crashed with an error."""
    if crash := facts[Schedule].crash:
        what = f"the scheduler has crashed with {crash}, so no periodic task is sent"
        advice = facts.setup.restart("scheduler", when="remove the cause of this error; ")
        yield Finding(what, Manual(str(advice)), "scheduler")


@entry(Area.TASKS, Run, Manual, alerts=(alerts.SCHEDULER_MISSING,), is_symptom=True)
def scheduler_missing(facts: Facts) -> Iterator[Finding]:
    """No scheduler is active."""
    setup, schedule, expected = facts.setup, facts[Schedule], facts.get(Expected)
    # The status waits for a scheduler on a host, which may be starting or taking over.
    waited = [
        check for check in (facts.get(FailedChecks) or FailedChecks(())).all if check.service == "scheduler"
    ]
    if schedule.crash or (schedule.is_active and not waited):
        return
    if schedule.overdue and not schedule.is_active:
        late = f"{schedule.overdue_minutes:.0f} min ({list_names([*schedule.overdue])})"
        what = f"the schedule is overdue by {late}, and no scheduler is active"
        yield Finding(what, setup.restart("scheduler"), "scheduler")
    elif waited:
        yield Finding(waited[0].what, setup.restart("scheduler"), "scheduler")
    elif expected.scheduler if expected else not setup.group("schedulers"):
        yield Finding("no scheduler is active", setup.restart("scheduler", when=IF_PERSISTENT), "scheduler")


@entry(Area.TASKS, Manual, no_alert="It follows a wrong clock.")
def last_run_in_future(facts: Facts) -> Iterator[Finding]:
    """Periodic tasks are not sent, because their last run is recorded in the future."""
    if names := facts[Schedule].future:
        listed = list_names([*names])
        what = f"the schedule has last runs in the future ({listed}), so these entries are not sent"
        advice = "correct the clocks of the scheduler hosts; the schedule then recovers within a minute"
        yield Finding(what, Manual(advice), "scheduler")


@entry(Area.TASKS, Manual, alerts=(alerts.PERIODIC_TASK_MISSED,), blocks=False)
def periodic_task_missed(facts: Facts) -> Iterator[Finding]:
    """A periodic task was due, and no run has succeeded in time."""
    setup = facts.setup
    for name, due in facts[MissedRuns].due.items():
        advice = (
            f"see its last outcome with `{setup.run('schedule list')}`, fix the cause,"
            f" then run `{setup.run('schedule run', name)}`"
        )
        yield Finding(
            f"periodic task {name!r} was due {due}, and no run has succeeded since", Manual(advice), name
        )


@entry(Area.TASKS, Manual, alerts=(alerts.CHORD_OVERDUE,), blocks=False)
def chords_overdue(facts: Facts) -> Iterator[Finding]:
    """Neither the body nor an error callback of a finished chord was sent."""
    chords = facts[OverdueChords]
    if chords.bodies:
        what = (
            f"{counted(len(chords.bodies), 'chord')} overdue by up to {duration(round(chords.seconds))}:"
            f" neither the body nor an error callback was sent for {list_names([*chords.bodies])}"
        )
        advice = (
            "check that the header's queue has a worker node and is not paused, and that the body's queue is"
            f" not full: `{facts.setup.run('queue list')}`"
        )
        yield Finding(what, Manual(advice), "chords")


@entry(Area.TASKS, Manual, alerts=(alerts.CHORD_OVERDUE,), blocks=False)
def chords_expired(facts: Facts) -> Iterator[Finding]:
    """A chord can no longer finish, because its count expired while no worker node ran."""
    if groups := facts[OverdueChords].expired:
        what = (
            f"{counted(len(groups), 'chord')} can no longer finish, because the count expired while no worker"
            f" node ran: group {list_names([*groups])}"
        )
        yield Finding(what, Manual(f"run `{facts.setup.up}`, then send each chord again"), "chords")


# A remark, because a task may use retries to wait for something.
@entry(Area.TASKS, Manual, severity=Severity.REMARK, alerts=(alerts.TASKS_RUN_AGAIN,))
def task_only_retries(facts: Facts) -> Iterator[Finding]:
    """A task has retried 10 times on one node, for a minute or more, without a success."""
    by_task = defaultdict(list)
    for report in facts[Reports].by_node.values():
        for task, series in report.retrying.items():
            if series["retries"] >= _RETRIES and series["seconds"] >= _RETRYING_AFTER:
                by_task[series["queue"], task].append(series)
    advice = Manual(f"find the reason for the retries with `{facts.setup.run('logs')}`")
    for (queue, task), nodes in sorted(by_task.items()):
        retries = sum(series["retries"] for series in nodes)
        seconds = max(series["seconds"] for series in nodes)
        what = (
            f"task {task} in queue {queue} only retries on {counted(len(nodes), 'worker node')}:"
            f" {retries} retries and no success in {duration(seconds)}"
        )
        yield Finding(what, advice, task)


@entry(Area.TASKS, Manual, severity=Severity.REMARK, alerts=(alerts.TASKS_RUN_AGAIN,))
def task_keeps_crashing(facts: Facts) -> Iterator[Finding]:
    """A task's pool process has died twice within an hour, as when the kernel kills it for its memory."""
    by_task = defaultdict(list)
    for node, report in facts[Reports].by_node.items():
        for crash in report.crashes:
            by_task[crash["task"]].append((node, crash))
    for task, crashes in sorted(by_task.items()):
        if len(crashes) >= _CRASHES:
            node, last = min(crashes, key=lambda pair: pair[1]["age"])
            what = (
                f"task {task} lost its process {len(crashes)} times in the last hour, most recently on"
                f" {logical(node)} ({last['detail']})"
            )
            show = facts.setup.run("task show", readable(last["id"]))
            advice = f"see `{show}`; if it ran out of memory, revoke it, and set the node's `memory_max`"
            yield Finding(what, Manual(advice), task)


add(
    Entry(
        "tasks-wait-long",
        Area.TASKS,
        "Over 5 % of a task's calls wait more than 10 minutes.",
        None,
        alerts=(alerts.TASKS_WAIT_LONG,),
    )
)
add(Entry("tasks-fail", Area.TASKS, "Over 25 % of a task's runs fail.", None, alerts=(alerts.TASKS_FAIL,)))
