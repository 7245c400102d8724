"""Queues that have no consumer, are full or have stalled, and the messages that failed in them."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract.failure_record import FAILED, NEARLY_FULL, capacity
from clusterkit.runtime.contract.queues import due_queue
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.model import ALL, Area, Entry, Finding, Severity, add, entry
from clusterkit.runtime.monitor.catalogue.observations import (
    Deployments,
    Paused,
    Queues,
    Reports,
    Workers,
)
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.queues.health import due_tasks, list_names
from clusterkit.runtime.remedies import Edit, Manual, Run
from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.counters import Stall
    from clusterkit.runtime.monitor.catalogue.model import Facts
    from clusterkit.runtime.monitor.catalogue.setup import Setup
    from clusterkit.runtime.monitor.queues.statistics import Queue
    from clusterkit.runtime.remedies import Remedy

#: A full node has stalled after this many seconds, and this many times the longest run of its tasks.
_STALLED_AFTER, _STALLED_FACTOR = 60, 3
#: A quorum queue that was full refuses messages until it is down to this fraction of its `max-length`.
_REOPENS_AT: Final = 0.8


def _unserved(facts: Facts) -> Iterator[Queue]:
    """Yield the task queues that have no consumer, and are not paused.

    The nodes' reports count too: the broker's consumer count is up to 5 s old, and 0 just after a restart.
    """
    queues, consumed = facts[Queues].by_name, set(facts[Paused].queues)
    if workers := facts.get(Workers):
        consumed.update(workers.consumed)
    else:
        consumed.update(name for report in facts[Reports].by_node.values() for name in report.queues)
    for name in facts.setup.queues:
        if (queue := queues.get(name)) and queue.counted and not queue.consumers and name not in consumed:
            yield queue


def _services_of(setup: Setup, queue: str = "") -> list[str]:
    """Return the services of the nodes of ``queue``, or of all nodes. Those on hosts come first."""
    nodes = [node for node in setup.nodes if not queue or queue in node.queues]
    return [f"worker-{node.name}" for node in [node for node in nodes if node.hosts] or nodes]


def _drained_host(facts: Facts, queue: str) -> str:
    """Return a drained host of ``queue`` if no other host has a node for it, or else ""."""
    deployments = facts.get(Deployments)
    if not deployments or any(node.hosts and queue in node.queues for node in facts.setup.nodes):
        return ""
    return next((host for host, queues in deployments.drained.items() if queue in queues), "")


def _consumer_advice(setup: Setup, queue: str = "") -> Manual:
    if not (services := _services_of(setup, queue)):  # a monitor does not know the nodes
        return Manual(f"run `{setup.run('status')}`, and read `{setup.run('logs')}`")
    is_external = services[0].removeprefix("worker-") in setup.exported
    first = "" if is_external else f"run `{setup.up}`; if the worker node is already running, "
    return Manual(str(setup.restart(*services, when=first)))


@entry(Area.QUEUES, Run, explains=("notifier-missing",), alerts=alerts.QUEUE_WITHOUT_CONSUMER)
def queue_drained(facts: Facts) -> Iterator[Finding]:
    """A queue has no consumer, because all the hosts of its worker nodes are drained."""
    for queue in _unserved(facts):
        if queue.name in facts.setup.served_queues and (host := _drained_host(facts, queue.name)):
            remedy = facts.setup.run("host undrain", host)
            yield Finding(f"queue {queue.name} has no consumer", remedy, queue.name, affects=(NOTIFICATIONS,))


@entry(Area.QUEUES, Manual, alerts=(*alerts.QUEUE_WITHOUT_CONSUMER, alerts.NODE_MISSING), is_symptom=True)
def queue_without_consumer(facts: Facts) -> Iterator[Finding]:
    """A queue has no consumer, although it is not paused."""
    for queue in _unserved(facts):
        if queue.name in facts.setup.served_queues and not _drained_host(facts, queue.name):
            yield Finding(
                f"queue {queue.name} has no consumer", _consumer_advice(facts.setup, queue.name), queue.name
            )


@entry(Area.QUEUES, Manual, severity=Severity.REMARK, alerts=alerts.QUEUE_WITHOUT_CONSUMER)
def queue_scaled_to_zero(facts: Facts) -> Iterator[Finding]:
    """Tasks wait in a queue whose nodes are scaled to zero."""
    for queue in _unserved(facts):
        if queue.name not in facts.setup.served_queues and queue.ready:
            what = f"{queue.ready} tasks wait in queue {queue.name}, whose nodes are scaled to zero"
            yield Finding(what, _consumer_advice(facts.setup, queue.name), queue.name)


def _of_notifier(facts: Facts) -> Iterator[Finding]:
    if (queue := facts[Queues].by_name.get(NOTIFICATIONS)) and queue.ready and not queue.consumers:
        what = (
            f"the callers of {queue.ready} dead-lettered tasks are still waiting: no worker node is running"
            " the dead-letter notifier"
        )
        # One worker node on each host runs the notifier, and it is not known here which.
        yield Finding(what, _consumer_advice(facts.setup), NOTIFICATIONS)


@entry(Area.QUEUES, Manual, alerts=(alerts.NEW_DEAD_LETTERS, alerts.NODE_MISSING), is_symptom=True)
def notifier_missing(facts: Facts) -> Iterator[Finding]:
    """No worker node tells the callers of dead-lettered tasks about the failure."""
    return _of_notifier(facts) if facts.setup.served_queues else iter(())


@entry(Area.QUEUES, Manual, severity=Severity.REMARK)
def notifier_scaled_to_zero(facts: Facts) -> Iterator[Finding]:
    """The callers of dead-lettered tasks wait, because all worker nodes are scaled to zero."""
    return iter(()) if facts.setup.served_queues else _of_notifier(facts)


def _more_room(facts: Facts, name: str) -> Remedy:
    setup = facts.setup
    if name == DEAD_LETTERS:
        return Manual(f"inspect them with `{setup.run('failed list --dead')}`, then retry or drop them")
    if name in (facts.get(Paused) or Paused(())).queues:
        return setup.run("queue resume", name).worded("it is paused; run")
    advice = f"add worker processes, or raise max_length in the inventory and run `{setup.up}`"
    return Edit(advice, f"queues.{name}.max_length")


def _lengths(facts: Facts) -> Iterator[tuple[Queue, float, str]]:
    """Yield each queue with its limit, and a phrase about the due tasks that wait for room in it, or ""."""
    queues = facts[Queues].by_name
    for queue in (queues[name] for name in (*facts.setup.queues, DEAD_LETTERS) if name in queues):
        due = due_tasks(queues, queue.name)
        waiting = f"{counted(due, 'due task waits', 'due tasks wait')} for room" if due else ""
        yield queue, queue.settings.get("max-length", math.inf), waiting


@entry(
    Area.QUEUES,
    Run,
    Edit,
    Manual,
    explains=("dead-letters-blocked", "queue-falling-behind"),
    alerts=(alerts.QUEUE_NEARLY_FULL,),
)
def queue_full(facts: Facts) -> Iterator[Finding]:
    """A queue has reached its `max_length`, and refuses messages."""
    for queue, limit, waiting in _lengths(facts):
        if queue.ready >= limit:
            is_dead = queue.name == DEAD_LETTERS
            effect = "new dead letters stay in their source queues" if is_dead else "publishers are refused"
            what = f"queue {queue.name} is full with {queue.ready} messages, and {effect}"
            what += f"; {waiting}" if waiting else ""
            affects = ALL if is_dead else (due_queue(queue.name),)
            yield Finding(what, _more_room(facts, queue.name), queue.name, affects=affects)


@entry(Area.QUEUES, Edit, Manual, severity=Severity.REMARK, alerts=(alerts.QUEUE_NEARLY_FULL,))
def due_tasks_wait_for_room(facts: Facts) -> Iterator[Finding]:
    """Delayed tasks are due, but their queue is nearly full."""
    for queue, limit, waiting in _lengths(facts):
        # Dead letters count towards the limit.
        if waiting and queue.ready < limit and queue.ready + queue.held > _REOPENS_AT * limit:
            remedy = _more_room(facts, queue.name)
            remedy = Manual(str(remedy)) if isinstance(remedy, Run) else remedy  # the pause may be needed
            yield Finding(f"queue {queue.name} is nearly full, and {waiting}", remedy, queue.name)


def _of_failed_tasks(facts: Facts, *, full: bool) -> Iterator[Finding]:
    if not (queue := facts[Queues].by_name.get(FAILED)):
        return
    kept = queue.messages
    limit = capacity(queue.settings, kept, queue.size)
    if 0 < NEARLY_FULL * limit <= kept and (kept >= limit) == full:
        what = f"{kept} failed tasks are kept, and beyond {limit} new ones become dead letters"
        if full:
            what = f"queue {FAILED} is full with {kept} failed tasks, and each new one becomes a dead letter"
        key = "failed_max_length" if limit == queue.settings.get("max-length") else "failed_max_mib"
        advice = (
            f"inspect them with `{facts.setup.run('failed list')}`, then retry or drop them,"
            f" or raise {key} in the inventory"
        )
        yield Finding(what, Edit(advice, key), FAILED)


# It does not block maintenance, because taking a host out of service adds no failed tasks.
@entry(Area.QUEUES, Edit, alerts=(alerts.FAILED_TASKS_NEARLY_FULL,), blocks=False)
def failed_tasks_full(facts: Facts) -> Iterator[Finding]:
    """The queue of failed tasks is full, so each new one becomes a dead letter."""
    return _of_failed_tasks(facts, full=True)


@entry(Area.QUEUES, Edit, severity=Severity.REMARK, alerts=(alerts.FAILED_TASKS_NEARLY_FULL,))
def failed_tasks_nearly_full(facts: Facts) -> Iterator[Finding]:
    """The queue of failed tasks is nearly full."""
    return _of_failed_tasks(facts, full=False)


def _limit(node: Stall) -> float:
    return max(_STALLED_AFTER, _STALLED_FACTOR * (node["usual"] or 0), node["allowed"])


def _of_stalls(facts: Facts, *, is_certain: bool) -> Iterator[Finding]:
    """Yield each queue whose tasks wait while all of its nodes have finished nothing for unusually long.

    It is certain if an earlier run shows what is usual. A task that waits for a rate limit or a key occupies
    no slot, so it causes no stall.
    """
    reports, paused, setup = facts[Reports].by_node.values(), facts[Paused].queues, facts.setup
    rollback = setup.run("", *(facts.get(Deployments) or Deployments()).rollback or ("rollback",))
    advice = Manual(
        f"check `{setup.run('logs')}`. If a new release hangs, run `{rollback}`;"
        " if the tasks are just slow, set their `clusterkit_stalled_after`"
    )
    for name, queue in facts[Queues].by_name.items():
        nodes = [report.standstill for report in reports if name in report.queues]
        stalled = [node for node in nodes if node and node["seconds"] >= _limit(node)]
        prefetched = queue.unacknowledged - sum(report.running.get(name, 0) for report in reports)
        waiting = queue.ready + max(prefetched, 0)
        usual = [stall["usual"] for stall in stalled if stall["usual"] is not None]
        if (
            name in paused
            or not waiting
            or not stalled
            or len(stalled) < len(nodes)
            or bool(usual) != is_certain
        ):
            continue
        what = (
            f"queue {name} {'has' if usual else 'may have'} stalled: {waiting} tasks wait, and none has"
            f" finished for {duration(min(stall['seconds'] for stall in stalled))}. All slots run"
            f" {list_names(sorted({task for stall in stalled for task in stall['tasks']}))}, and "
        )
        what += (
            f"runs usually take up to {duration(int(max(usual)) + 1)}" if usual else "no earlier run is known"
        )
        yield Finding(what, advice, name)


@entry(Area.QUEUES, Manual, explains=("queue-falling-behind",), alerts=(alerts.QUEUE_STALLED,))
def queue_stalled(facts: Facts) -> Iterator[Finding]:
    """Tasks wait in a queue, and its nodes have finished none for far longer than usual."""
    return _of_stalls(facts, is_certain=True)


@entry(Area.QUEUES, Manual, severity=Severity.REMARK, explains=("queue-falling-behind",))
def queue_may_have_stalled(facts: Facts) -> Iterator[Finding]:
    """A queue's nodes have finished no task for long, and no earlier run shows what is usual."""
    return _of_stalls(facts, is_certain=False)


@entry(Area.QUEUES, Manual, severity=Severity.REMARK, alerts=(alerts.NEW_DEAD_LETTERS,))
def dead_letters(facts: Facts) -> Iterator[Finding]:
    """The broker has taken messages out of their queues, and their tasks will not run unless retried."""
    if (queue := facts[Queues].by_name.get(DEAD_LETTERS)) and queue.ready:
        what = f"{counted(queue.ready, 'dead letter')}: expired, rejected or redelivered too often"
        yield Finding(what, Manual(str(facts.setup.run("failed list --dead"))), DEAD_LETTERS)


add(
    Entry(
        "backlog-grows",
        Area.QUEUES,
        "A queue's backlog has been growing for 2 hours.",
        None,
        alerts=(alerts.BACKLOG_GROWS,),
    )
)
add(
    Entry(
        "queue-paused-long",
        Area.QUEUES,
        "A queue has been paused for 4 hours.",
        None,
        alerts=(alerts.QUEUE_PAUSED_LONG,),
    )
)
add(
    Entry(
        "failed-tasks-expire",
        Area.QUEUES,
        "Failed tasks have been kept for days.",
        None,
        alerts=(alerts.FAILED_TASKS_EXPIRE,),
    )
)
