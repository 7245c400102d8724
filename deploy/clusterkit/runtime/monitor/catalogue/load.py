"""Queues whose tasks wait too long. These are remarks: a backlog loses no task, and blocks no command."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.monitor.catalogue.model import Alert, Area, Facts, Finding, Severity, entry
from clusterkit.runtime.monitor.catalogue.observations import Paused, Queues, Reports
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.queues import backlog
from clusterkit.runtime.remedies import Heals, Manual
from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from clusterkit.runtime.contract.counters import Report

#: The most task names in a sentence.
_NAMED: Final = 3


@entry(
    Area.QUEUES,
    Manual,
    severity=Severity.REMARK,
    alerts=(
        Alert(
            "ClusterkitQueueFallingBehind",
            "ticket",
            "15m",
            "queue {{ $labels.subject }} is falling behind",
            "Its tasks wait for over a minute, and the backlog does not shrink. The status names the task.",
        ),
    ),
)
def queue_falling_behind(facts: Facts) -> Iterator[Finding]:
    """A queue's tasks wait for over a minute, and its backlog does not shrink."""
    for name, late, details in _late_queues(facts, is_shrinking=False):
        advice = "add slots, give slow tasks a queue and a node of their own, or send fewer tasks"
        remedy = Manual(advice, "docs/howto/queues.md")
        if late.stuck:
            running = facts.setup.run("task list")
            remedy = Manual(f"find the running tasks with `{running}`", "docs/howto/operate.md")
        yield Finding(f"queue {name} is falling behind{details}", remedy, name)


@entry(Area.QUEUES, Heals, severity=Severity.REMARK, no_alert="The backlog is shrinking.")
def queue_catching_up(facts: Facts) -> Iterator[Finding]:
    """A queue's backlog is shrinking, but its tasks still wait for over a minute."""
    for name, _, details in _late_queues(facts, is_shrinking=True):
        yield Finding(f"queue {name} is late, but catching up{details}", Heals("wait, or add slots"), name)


def _late_queues(facts: Facts, *, is_shrinking: bool) -> Iterator[tuple[str, backlog.Lateness, str]]:
    reports = facts[Reports].by_node.values()
    for name, queue in facts[Queues].by_name.items():
        late = None if name in facts[Paused].queues else backlog.lateness(queue, reports)
        if not late or is_shrinking != (queue.samples.trend == "shrinking" and not late.stuck):
            continue
        tasks = ", ".join(_in_slots_of(name, reports)[:_NAMED])
        delay = f"a new one would wait {duration(round(late.wait or 0))}"
        if late.stuck:
            delay = f"none has finished for {duration(late.stuck)}"
        details = f": {counted(queue.samples.waiting, 'task waits', 'tasks wait')}, and {delay}"
        yield name, late, f"{details}. Its slots run {tasks}" if tasks else details


def _in_slots_of(name: str, reports: Iterable[Report]) -> list[str]:
    """Return the tasks on the nodes of the queue ``name``, the most first. They can be another queue's."""
    nodes = [report for report in reports if name in report.queues]
    slots = Counter[str]()
    for queue in sorted({queue for node in nodes for queue in node.occupants}):
        for task, count in backlog.occupants(queue, nodes).items():
            slots[task if queue == name else f"{task} of queue {queue}"] = count
    return [task for task, _ in slots.most_common()]
