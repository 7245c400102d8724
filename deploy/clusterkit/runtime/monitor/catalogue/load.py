"""Queues whose tasks wait too long. That is a remark: a backlog loses no task, and blocks no command."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from clusterkit.runtime.monitor.catalogue.model import Alert, Area, Facts, Finding, Severity, entry
from clusterkit.runtime.monitor.catalogue.observations import Paused, Queues, Reports
from clusterkit.runtime.monitor.queues import backlog
from clusterkit.runtime.remedies import Manual

_MORE_SLOTS: Final = Manual(
    "add slots, give slow tasks a queue and a node of their own, or send fewer tasks", "docs/howto/queues.md"
)
_HIGHER_LIMIT: Final = Manual("raise the limit, or send fewer tasks", "docs/howto/tasks.md")
#: `Wait.held_by` -> the remedy.
_REMEDIES: Final = {
    "rate": _HIGHER_LIMIT,
    "key": _HIGHER_LIMIT,
    "release": Manual("deploy a release that can run them"),
    "delay": Manual("check the brokers' clocks, and do not send the tasks again", "docs/troubleshooting.md"),
}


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
            "Its oldest task has waited for over a minute, and it has not caught up. The status says why.",
        ),
    ),
)
def queue_falling_behind(facts: Facts) -> Iterator[Finding]:
    """A queue's oldest task has waited for over a minute, and the wait has not fallen to 30 s since."""
    reports, paused = facts[Reports].by_node.values(), facts[Paused].queues
    for name, queue in facts[Queues].by_name.items():
        wait = facts[backlog.Waits].of(name)
        if wait.is_late and name not in paused:
            what = f"queue {name} is falling behind"
            what += f": its oldest task has waited {backlog.shown(wait.seconds)}" if wait.seconds else ""
            what += f", and {reason}" if (reason := backlog.reason(queue, wait, reports, paused)) else ""
            yield Finding(what, _REMEDIES.get(wait.held_by, _MORE_SLOTS), name)
