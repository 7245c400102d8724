"""Worker nodes that do not answer, differ from the inventory, or report a fault of their own."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract.node_name import ANY_REPLICA, logical
from clusterkit.runtime.contract.x_death import NOTIFICATIONS
from clusterkit.runtime.core.store.hangs import BLOCKED, KILLED, Hang, killed_repeatedly
from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.model import Area, Entry, Finding, Severity, add, entry
from clusterkit.runtime.monitor.catalogue.observations import (
    STRAY,
    Deployments,
    Expected,
    Paused,
    Reports,
    Workers,
)
from clusterkit.runtime.monitor.queues.health import list_names
from clusterkit.runtime.monitor.queues.pausing import UNSUPPORTED
from clusterkit.runtime.remedies import Heals, Manual, Run
from clusterkit.runtime.util.plurals import counted
from clusterkit.runtime.util.tested import describe_tested

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from clusterkit.runtime.contract.counters import Report
    from clusterkit.runtime.monitor.catalogue.model import Facts
    from clusterkit.runtime.monitor.catalogue.observations import NodeStatus
    from clusterkit.runtime.monitor.catalogue.setup import Setup
    from clusterkit.runtime.remedies import Remedy

#: An unresponsive component may only be busy.
IF_PERSISTENT: Final = "if this lasts more than a minute, "
#: A block that was recorded within this many seconds explains why its node does not answer.
_CURRENT: Final = 10
_UNSERVED: Final = ("queue-without-consumer", "notifier-missing")
_OWN_FAULT: Final = "The node still runs tasks."


@dataclass(frozen=True)
class Hangs:
    """The last hour's blocked event loops and kills by the watchdog, oldest first."""

    all: tuple[Hang, ...]


@dataclass(frozen=True)
class Exports:
    """The `NodeFile.digest` of each external node, and of an external `scheduler`."""

    wanted: dict[str, str]
    running: dict[str, str]
    """By replica; "" if it is unknown."""


def _of_node(name: str, what: str, remedy: Remedy, queues: tuple[str, ...] = ()) -> Finding:
    return Finding(what, remedy, name, name.partition("@")[2], queues)


def _restart(setup: Setup, name: str, when: str = "") -> Remedy:
    return setup.restart(f"worker-{name.partition('@')[0]}", when=when)


def _serving(facts: Facts) -> list[NodeStatus]:
    return [node for node in facts[Workers].nodes if not node.retiring]


def _queues_of(setup: Setup, name: str) -> tuple[str, ...]:
    return next((node.queues for node in setup.nodes if node.name == name.partition("@")[0]), ())


@entry(
    Area.WORKERS,
    Run,
    Manual,
    explains=(*_UNSERVED, "node-without-heartbeat"),
    alerts=(alerts.NODE_MISSING,),
    is_symptom=True,
)
def node_silent(facts: Facts) -> Iterator[Finding]:
    """A worker node does not answer, or an external node has no replica."""
    for node in facts[Workers].nodes:
        if not node.answers:
            remedy = _restart(facts.setup, node.name, IF_PERSISTENT)
            yield _of_node(
                node.name, f"worker node {node.name}: {node.problem}", remedy, (*node.queues, NOTIFICATIONS)
            )


def consumption(expected: Expected, reports: Mapping[str, Report]) -> dict[str, tuple[bool, bool]]:
    """Return, for each node that should run, whether it reports and whether it consumes all its queues."""
    wanted, queues = dict(expected.nodes), defaultdict[str, set[str]](set)
    for worker, report in reports.items():
        if not report.final:
            name = worker.partition("@")[0]
            for node in (logical(worker), f"{name}@{ANY_REPLICA}"):
                queues[node].update(report.queues)
            if name in expected.external and report.queues:  # a replica counts only while it consumes
                wanted[worker] = expected.external[name][0]
    wanted |= {
        f"{name}@{ANY_REPLICA}": own for name, (own, optional) in expected.external.items() if not optional
    }
    return {node: (node in queues, queues.get(node, set()).issuperset(own)) for node, own in wanted.items()}


@entry(
    Area.WORKERS,
    Manual,
    explains=(*_UNSERVED, "node-without-heartbeat"),
    alerts=(alerts.NODE_MISSING,),
    is_symptom=True,
)
def node_not_consuming(facts: Facts) -> Iterator[Finding]:
    """A node has stopped reporting, or does not consume all its queues. The status asks the node instead."""
    expected = facts[Expected]
    for name, (_, consumes) in consumption(expected, facts[Reports].by_node).items():
        if not consumes:
            node = name.partition("@")[0]
            advice = f"run `{facts.setup.run('status')}`, and read `{facts.setup.logs(f'worker-{node}')}`"
            queues = expected.nodes.get(name) or expected.external[node][0]
            what = f"worker node {name} is down, or does not consume all of its queues"
            yield _of_node(name, what, Manual(advice), (*queues, NOTIFICATIONS))


@entry(Area.WORKERS, Run, Manual, explains=_UNSERVED, alerts=(alerts.NODE_MISSING,))
def node_differs(facts: Facts) -> Iterator[Finding]:
    """A worker node has other queues or another pool than the inventory. A wrong pool has no alert."""
    setup = facts.setup
    for node in facts[Workers].nodes:
        if node.problem and node.answers and node.problem != STRAY:
            is_external = node.name.partition("@")[0] in setup.exported
            when = "" if is_external else f"if the inventory changed, run `{setup.up}`; otherwise "
            what = f"worker node {node.name}: {node.problem}"
            yield _of_node(node.name, what, _restart(setup, node.name, when), _queues_of(setup, node.name))


def stop_stray(facts: Facts, name: str) -> Remedy:
    """Return the remedy for the worker ``name``, which consumes tasks although the inventory lacks it."""
    setup, deployments = facts.setup, facts[Deployments]
    node, _, host = name.partition("@")
    if host in deployments.drained:
        return Manual(f"its host is drained; run `{setup.run('host drain', host)}` again")
    if not setup.on_hosts:
        return Manual(f"stop it; if a deployment started it, `{setup.up}` does that")
    if host in deployments.hosts:
        return Manual(f"if another operator added it, run git pull; otherwise `{setup.up}` stops it")
    # `systemctl disable` accepts no patterns, so the shell has to expand the glob.
    units = f"clusterkit-worker-{node}.*service"
    return Manual(f"on its host: cd /etc/systemd/system && sudo systemctl disable --now {units}")


@entry(Area.WORKERS, Manual, no_alert="The exporter does not know the inventory.")
def node_stray(facts: Facts) -> Iterator[Finding]:
    """A worker node consumes tasks, although the inventory does not list it."""
    for node in facts[Workers].nodes:
        if node.problem == STRAY:
            yield _of_node(node.name, f"worker node {node.name}: {STRAY}", stop_stray(facts, node.name))


@entry(Area.WORKERS, Manual, no_alert=_OWN_FAULT)
def safeguard_failed(facts: Facts) -> Iterator[Finding]:
    """A safeguard, such as the watchdog, did not start on a worker node."""
    for node in _serving(facts):
        for name, error in node.failed_safeguards.items():
            advice = Manual(str(_restart(facts.setup, node.name, "remove the cause of this error; ")))
            yield _of_node(node.name, f"worker node {node.name} runs without {name}: {error}", advice)


def ignore_start_error(receiver: str) -> str:
    """Return the advice to ignore the error of ``receiver``, which is "NAME, a receiver of SIGNAL"."""
    return f"add {receiver.partition(',')[0]} to `ignored_start_errors` if the error is harmless"


def is_start_error_ignored(ignored: Collection[str], receiver: str) -> bool:
    """Return whether the inventory's `ignored_start_errors` list ``receiver``."""
    return receiver.partition(",")[0] in ignored


@entry(Area.WORKERS, Manual, no_alert=_OWN_FAULT, blocks=False)
def start_error(facts: Facts) -> Iterator[Finding]:
    """A receiver of a start-up signal has raised an error on a worker node."""
    for node in _serving(facts):
        for receiver, error in node.start_errors.items():
            if not is_start_error_ignored(facts.setup.ignored_start_errors, receiver):
                first = f"release a fix, or {ignore_start_error(receiver)}; if the cause is outside the app, "
                what = f"worker node {node.name} started although {receiver}, raised {error}"
                yield _of_node(node.name, what, Manual(str(_restart(facts.setup, node.name, first))))


@entry(Area.WORKERS, Manual, no_alert=_OWN_FAULT)
def node_cannot_pause(facts: Facts) -> Iterator[Finding]:
    """A queue is paused, but one of its worker nodes cannot pause it."""
    for node in _serving(facts):
        own = [queue for queue in node.queues if queue in facts[Paused].queues]
        if own and node.answers and not node.pauses:
            advice = Manual(f"deploy a release that can, or run `{facts.setup.run('queue resume', own[0])}`")
            yield _of_node(
                node.name, f"queue {own[0]} is paused, but worker node {node.name} {UNSUPPORTED}", advice
            )


@entry(Area.WORKERS, Heals, explains=_UNSERVED, alerts=(alerts.SOURCE_MISSING, alerts.NODE_MISSING))
def node_waits_for_store(facts: Facts) -> Iterator[Finding]:
    """A worker node consumes nothing until it can read from the result store which queues are paused."""
    for node in _serving(facts):
        if node.answers and node.pauses and not node.pauses["known"]:
            what = f"worker node {node.name} consumes nothing until it can read the result store"
            advice = _restart(
                facts.setup, node.name, "if this lasts more than a minute although the store runs, "
            )
            yield _of_node(node.name, what, Heals(str(advice)), node.queues)


def _culprit(hang: Hang) -> str:
    return f"task {' or '.join(hang.tasks)}" if hang.tasks else "a callback"


@entry(Area.WORKERS, Heals, explains=("node-silent",), alerts=(alerts.QUEUE_STALLED, alerts.NODE_MISSING))
def node_blocked(facts: Facts) -> Iterator[Finding]:
    """A worker node does not answer, because a task is blocking its event loop."""
    current = {
        logical(hang.node): hang for hang in facts[Hangs].all if hang.kind == BLOCKED and hang.age < _CURRENT
    }
    for node in facts[Workers].nodes:
        if not node.answers and (hang := current.get(node.name)):
            blocking = f"{_culprit(hang)} has been blocking its event loop for {hang.seconds} s"
            what = f"worker node {node.name}: {blocking}"
            yield _of_node(
                node.name, what, Heals("wait for the task; a restart would run all the node's tasks again")
            )


def _by_node(facts: Facts, kind: str) -> dict[str, list[Hang]]:
    """Group the hangs of one ``kind`` by the inventory's worker node, on all its hosts."""
    groups = defaultdict(list)
    for hang in facts[Hangs].all:
        if hang.kind == kind:
            groups[logical(hang.node).partition("@")[0]].append(hang)
    return groups


def _of_kills(facts: Facts, *, repeated: bool) -> Iterator[Finding]:
    for name, kills in _by_node(facts, KILLED).items():
        if bool(killed_repeatedly(kills)) != repeated:
            continue
        last = kills[-1]
        what = (
            f"the watchdog killed worker node {name} {counted(len(kills), 'time')} in the last hour:"
            f" {last.age} s ago, {logical(last.node)} had been unresponsive for {last.seconds} s"
        )
        advice = "find the stack in its log"
        if name not in facts.setup.exported:
            advice += f" with `{facts.setup.logs(f'worker-{name}')}`"
        if last.tasks:
            what += f" while it ran {', '.join(last.tasks)}"
            advice += "; if a task holds the GIL, raise the node's `watchdog_timeout` or use prefork"
        yield _of_node(logical(last.node), what, Manual(advice))


@entry(Area.WORKERS, Manual, no_alert="The node restarts, and its tasks run again.", blocks=False)
def node_keeps_being_killed(facts: Facts) -> Iterator[Finding]:
    """The watchdog has killed a worker node three times within an hour, last in the past 10 minutes."""
    return _of_kills(facts, repeated=True)


@entry(Area.WORKERS, Manual, severity=Severity.REMARK)
def node_was_killed(facts: Facts) -> Iterator[Finding]:
    """The watchdog killed a worker node in the last hour."""
    return _of_kills(facts, repeated=False)


@entry(Area.WORKERS, Manual, severity=Severity.REMARK)
def loop_was_blocked(facts: Facts) -> Iterator[Finding]:
    """A task blocked a worker node's event loop in the last hour."""
    guide = "docs/howto/pools.md"
    advice = Manual(f"make the blocking call cooperate, or use another pool ({guide})", guide)
    for blocks in _by_node(facts, BLOCKED).values():
        longest = max(blocks, key=lambda hang: hang.seconds)
        what = (
            f"{_culprit(longest)} blocked the event loop of worker node {logical(longest.node)} for"
            f" {longest.seconds} s, {longest.age} s ago, so its other tasks had to wait"
        )
        yield _of_node(logical(longest.node), what, advice)


@entry(Area.WORKERS, Manual, severity=Severity.REMARK)
def task_incompatible(facts: Facts) -> Iterator[Finding]:
    """A worker node defers the calls of a task, because its release cannot run them."""
    nodes = facts[Workers].nodes
    incompatible = {task: (node.name, why) for node in nodes for task, why in node.incompatible.items()}
    advice = Manual(
        f"deploy a release that can run them, or they fail after {facts.setup.unknown_task_timeout} s"
    )
    for task, (node, why) in sorted(incompatible.items()):
        yield Finding(f"worker node {node} defers calls of {task!r} ({why!r})", advice, task)


@entry(Area.WORKERS, Manual, severity=Severity.REMARK)
def export_outdated(facts: Facts) -> Iterator[Finding]:
    """An external node or scheduler runs an export that differs from the inventory."""
    exports = facts[Exports]
    for name, wanted in exports.wanted.items():
        outdated = sorted(
            replica
            for replica, digest in exports.running.items()
            if replica.partition("@")[0] == name and digest not in {"", wanted}
        )
        if outdated:
            what = f"the `environment` or the settings of {list_names(outdated)} differ from the inventory"
            export = facts.setup.run("worker export", name, "DIR")
            yield Finding(what, Manual(f"run `{export}`, and deploy the new files"), name)


@entry(Area.WORKERS, Manual, severity=Severity.REMARK)
def celery_untested(facts: Facts) -> Iterator[Finding]:
    """The app uses a version of Celery that is untested with clusterkit, so some guarantees do not hold."""
    guide = "docs/support.md"
    for degraded in filter(None, (node.degraded for node in facts[Workers].nodes)):
        title = f"degraded mode: Celery {degraded['celery']} is untested, so these guarantees do not hold:"
        lines = [title, *(f"- {guarantee}" for guarantee in degraded["suspended"]), "to restore them"]
        yield Finding("\n  ".join(lines), Manual(f"use {describe_tested()} ({guide})", guide), "celery")


add(
    Entry(
        "node-stuck",
        Area.WORKERS,
        "All slots of a node have run the same tasks for longer than `time_limit`.",
        None,
        alerts=(alerts.NODE_STUCK,),
    )
)
add(
    Entry(
        "node-idle",
        Area.WORKERS,
        "A node starts no task, although it has free slots and tasks wait.",
        None,
        alerts=(alerts.NODE_IDLE,),
    )
)
