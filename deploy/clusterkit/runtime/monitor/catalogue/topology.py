"""Queues, exchanges, bindings and policies that differ from the inventory, and the messages they hold up."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.queues import DELAY_PREFIX, OTHER_DUE, due_queue
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.model import ALL, Alert, Area, Finding, Severity, entry
from clusterkit.runtime.monitor.catalogue.observations import (
    Queues,
)
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.queues import health
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.monitor.queues.health import list_names
from clusterkit.runtime.remedies import Manual, Repair, Run
from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.queue_watch import Overdue, Retained
    from clusterkit.runtime.monitor.catalogue.model import Facts
    from clusterkit.runtime.remedies import Remedy

_BY_HAND: Final = "It follows a change by hand."
_OF_INVENTORY: Final = "It follows a change of the inventory."


@dataclass(frozen=True)
class Topology:
    """How the broker's definitions differ from those of the inventory."""

    missing: tuple[str, ...] = ()
    """Such as "exchange celery". The task queues are not included."""
    different: tuple[str, ...] = ()
    """The names of policies."""
    without_revokes: tuple[str, ...] = ()
    """The worker nodes whose control queue has lost its binding for revokes."""
    bypassed: tuple[str, ...] = ()
    """The queues that are bound directly to the exchange of delayed tasks."""
    unlisted: tuple[str, ...] = ()
    """The queues that are neither the inventory's, the app's own, nor internal."""
    deleted: tuple[str, ...] = ()
    """The deleted queues that due tasks are still routed to."""


@dataclass(frozen=True)
class HeldMessages:
    """Queue -> the number of dead letters or due tasks that cannot leave it (`health.not_forwarded`)."""

    by_queue: dict[str, int]


@dataclass(frozen=True)
class OverdueDelays:
    """The delay queues that have kept a message for longer than their TTL (`queue_watch`)."""

    by_queue: dict[str, Overdue]


@dataclass(frozen=True)
class RetainedLogs:
    """The task queues that fill a broker's disk behind a long task (`queue_watch`)."""

    by_queue: dict[str, Retained]


@entry(Area.QUEUES, Run, explains=("dead-letters-blocked", "node-differs"), no_alert=_BY_HAND)
def queue_missing(facts: Facts) -> Iterator[Finding]:
    """A queue of the inventory does not exist."""
    queues = facts[Queues].by_name
    for name in facts.setup.queues:
        if name not in queues:
            what = f"queue {name} is not declared"
            nodes = (
                f"{node.name}@{host}"
                for node in facts.setup.nodes
                if name in node.queues
                for host in node.hosts
            )
            yield Finding(what, facts.setup.up, name, affects=(due_queue(name), *nodes))


@entry(Area.QUEUES, Run, explains=("dead-letters-blocked", "delays-stopped"), no_alert=_BY_HAND)
def topology_missing(facts: Facts) -> Iterator[Finding]:
    """An exchange, a binding or one of clusterkit's own queues does not exist."""
    if missing := facts[Topology].missing:
        affects = () if DEAD_LETTERS in facts[Queues].by_name else ALL
        yield Finding(f"{health.subject(missing)} not declared", facts.setup.up, "brokers", affects=affects)


@entry(Area.QUEUES, Run, no_alert=_BY_HAND)
def policy_differs(facts: Facts) -> Iterator[Finding]:
    """A queue's policy is missing, or differs from the inventory."""
    if names := facts[Topology].different:
        what = f"{health.subject(f'policy {name}' for name in names)} different from the inventory"
        yield Finding(what, facts.setup.up, "brokers")


@entry(Area.QUEUES, Run, Manual, no_alert=_BY_HAND, blocks=False)
def revokes_unbound(facts: Facts) -> Iterator[Finding]:
    """A worker node would run a task that a producer has revoked, as its control queue lost a binding."""
    # `cluster up` restores only the bindings of the task queues. A restart also loads the missed revokes.
    if nodes := facts[Topology].without_revokes:
        what = f"revokes from producers do not reach {', '.join(nodes)}: the control queue has lost a binding"
        services = sorted({f"worker-{node.partition('@')[0]}" for node in nodes})
        yield Finding(what, facts.setup.restart(*services), nodes[0])


@entry(Area.QUEUES, Manual, no_alert=_BY_HAND)
def queue_not_quorum(facts: Facts) -> Iterator[Finding]:
    """A task queue is not a quorum queue."""
    setup, queues = facts.setup, facts[Queues].by_name
    if setup.stock or facts.get(Topology) is None:  # a monitor does not know which type is wanted
        return
    for queue in (queues[name] for name in setup.queues if name in queues):
        if queue.type != "quorum":
            remove = setup.run("queue remove", queue.name, "--to", "NEW")
            advice = Manual(f"rename it in the inventory, run `{setup.up}`, then `{remove}`")
            yield Finding(
                f"queue {queue.name} is a {queue.type} queue, not a quorum queue", advice, queue.name
            )


_DEAD_LETTERS_BLOCKED: Final = Alert(
    "ClusterkitDeadLettersBlocked",
    "ticket",
    "10m",
    "messages cannot leave queue {{ $labels.subject }}",
    "Its dead letters or due tasks are kept, but their target is full or missing, or forwarding has stopped.",
)
_DELAYS_STOPPED: Final = Alert(
    "ClusterkitDelaysStopped",
    "page",
    "3m",
    "delayed tasks are not delivered",
    "A delay queue keeps its due tasks, so countdowns and retries wait. No task is lost.",
)
_TASK_FILLS_DISK: Final = Alert(
    "ClusterkitTaskFillsDisk",
    "ticket",
    "1m",
    "a long task of queue {{ $labels.subject }} fills the broker's disk",
    "The queue keeps all later messages. The task is stopped and requeued before the disk alarm.",
)


def _or_restart(facts: Facts) -> str:
    """Two quick elections can leave a queue without its forwarding process (rabbitmq-server #16203)."""
    return str(facts.setup.restart_broker(when="if no queue is missing or full, "))


@entry(Area.QUEUES, Manual, alerts=(_DEAD_LETTERS_BLOCKED,))
def due_tasks_without_queue(facts: Facts) -> Iterator[Finding]:
    """Due tasks are held up, usually because their queue is outside the inventory, and missing or full."""
    if strays := facts[HeldMessages].by_queue.get(OTHER_DUE):
        what = f"{counted(strays, 'due task')} cannot leave {OTHER_DUE}"
        advice = f"add the queue that the app sent them to, and run `{facts.setup.up}`; {_or_restart(facts)}"
        yield Finding(what, Manual(advice), OTHER_DUE)


@entry(Area.QUEUES, Run, Manual, alerts=(_DELAYS_STOPPED,), blocks=False)
def delays_stopped(facts: Facts) -> Iterator[Finding]:
    """A delay queue has stopped forwarding, although its target has room."""
    queues = facts[Queues].by_name
    with_room = {
        due_queue(name)
        for name, queue in queues.items()
        if queue.messages < alerts.NEARLY_FULL * queue.settings.get("max-length", math.inf)
    }
    stopped = {
        name: held
        for name, held in facts[HeldMessages].by_queue.items()
        if name in with_room or name.removeprefix(DELAY_PREFIX).isdigit()
    }
    if stopped:
        what = f"{counted(sum(stopped.values()), 'delayed task')} cannot leave {list_names([*stopped])}"
        yield Finding(what, facts.setup.restart_broker(when="to restart its forwarding, "), "brokers")


@entry(Area.QUEUES, Repair, alerts=(_DELAYS_STOPPED,), blocks=False)
def delays_overdue(facts: Facts) -> Iterator[Finding]:
    """A delay queue keeps its tasks too long, as after a broker's clock was set back."""
    if overdue := facts[OverdueDelays].by_queue:
        count = sum(queue["messages"] for queue in overdue.values())
        late = duration(max(queue["seconds"] for queue in overdue.values()))
        what = (
            f"the delay queues are overdue by {late} or more, as after a broker's clock was set back:"
            f" {counted(count, 'task waits', 'tasks wait')} in {list_names([*overdue])}"
        )
        yield Finding(what, facts.setup.repair("--yes").worded("to release them, run"), "brokers")


@entry(Area.QUEUES, Manual, alerts=(_TASK_FILLS_DISK,), blocks=False)
def task_fills_disk(facts: Facts) -> Iterator[Finding]:
    """Behind a long or hung task, its queue has taken a quarter of the room below a broker's disk alarm."""
    for name, log in facts[RetainedLogs].by_queue.items():
        task_id = readable(log["id"])
        what = (
            f"task {readable(log['task'])}[{task_id}] has run for {duration(log['seconds'])} on"
            f" {logical(log['node'])}, so queue {name} keeps about {log['size'] // 10**6:,} MB of finished"
            f" tasks on the broker's disk, and {log['room'] // 10**6:,} MB are left until the alarm"
        )
        stop = facts.setup.run("task revoke", task_id, "--terminate")
        advice = (
            f"the task is requeued before the alarm, and starts again. If it hangs, run `{stop}` and set a"
            " `time_limit`; otherwise give it a queue of its own"
        )
        yield Finding(what, Manual(advice), name)


@entry(Area.QUEUES, Manual, alerts=(_DEAD_LETTERS_BLOCKED,), is_symptom=True)
def dead_letters_blocked(facts: Facts) -> Iterator[Finding]:
    """Dead letters or due tasks cannot leave their queue."""
    setup, queues = facts.setup, facts[Queues].by_name
    advice = Manual(
        f"run `{setup.up}` to declare missing queues, or `{setup.run('failed drop --dead')}` if the"
        f" dead-letter queue is full; {_or_restart(facts)}"
    )
    for name in setup.queues:
        if name not in queues and (due := health.due_tasks(queues, name)):
            yield Finding(f"the missing queue {name} is holding up {counted(due, 'due task')}", advice, name)
    for name, held in facts[HeldMessages].by_queue.items():
        if not name.startswith(DELAY_PREFIX):
            yield Finding(f"{counted(held, 'dead letter')} cannot leave queue {name}", advice, name)


@entry(Area.QUEUES, Manual, severity=Severity.REMARK)
def delays_bypassed(facts: Facts) -> Iterator[Finding]:
    """A stock or older worker has bound a queue so that it stops all delayed tasks if it fills up."""
    if names := facts[Topology].bypassed:
        what = (
            f"if queue {list_names([*names])} fills up, the delayed tasks of all queues stop: a stock or"
            " older worker has bound it to celery_delayed_delivery"
        )
        yield Finding(what, Manual(f"replace that worker, then run `{facts.setup.up}`"), names[0])


def _of_unlisted(facts: Facts, *, with_messages: bool) -> Iterator[Finding]:
    setup, queues, topology = facts.setup, facts[Queues].by_name, facts[Topology]

    def removal(name: str) -> Run:
        command = setup.run("queue remove", name, "--to", setup.default_queue)
        return command.worded("run", " (TO is the queue that receives its messages)")

    for queue in (queues[name] for name in topology.unlisted):
        if queue.consumers or bool(queue.messages) != with_messages:
            continue
        contents = counted(queue.messages, "message") if queue.messages else "no messages"
        remedy: Remedy = removal(queue.name)
        if queue.type != "quorum" and not setup.stock:
            remedy = Manual(
                f"if the app uses it through kombu, add it to `app_queues`; if it has tasks, {remedy}"
            )
        what = f"queue {queue.name} is not in the inventory any more and holds {contents}"
        yield Finding(what, remedy, queue.name)
    is_stuck = any(queue.held for name, queue in queues.items() if name.startswith(DELAY_PREFIX))
    for name in topology.deleted:
        if name not in setup.queues and is_stuck == with_messages:
            what = f"queue {name} was deleted, so delayed tasks that were sent to it cannot be delivered"
            yield Finding(what, removal(name), name)


@entry(Area.QUEUES, Run, Manual, no_alert=_OF_INVENTORY)
def old_queue_holds_tasks(facts: Facts) -> Iterator[Finding]:
    """Messages wait in or for a queue that has left the inventory."""
    return _of_unlisted(facts, with_messages=True)


@entry(Area.QUEUES, Run, Manual, severity=Severity.REMARK)
def old_queue_remains(facts: Facts) -> Iterator[Finding]:
    """An empty queue that has left the inventory, or the route of its delayed tasks, still exists."""
    return _of_unlisted(facts, with_messages=False)
