"""Report the worker nodes that the watchdog has killed, and those whose event loop a task has blocked."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from clusterkit.ops.health.findings import Finding, Severity
from clusterkit.runtime.contract.hangs import BLOCKED, KILLED, killed_repeatedly
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.runtime.contract.hangs import Hang

#: A block that was recorded within this many seconds explains why its node does not answer.
_CURRENT: Final = 10
_COOPERATE: Final = "make the blocking call cooperate, or use another pool (docs/howto/pools.md)"


def check(cluster: Cluster, hangs: Sequence[Hang]) -> list[Finding]:
    """Return one finding for the kills and one for the blocks of each worker node, on all its hosts."""
    groups = defaultdict(list)
    for hang in hangs:
        groups[hang.kind, logical(hang.node).partition("@")[0]].append(hang)
    return [
        _of_kills(cluster, name, group) if kind == KILLED else _of_blocks(group)
        for (kind, name), group in groups.items()
    ]


def of_silent_node(node: str, hangs: Sequence[Hang]) -> Finding | None:
    """Return the problem of a ``node`` that does not answer because its loop is blocked, or else None."""
    for hang in reversed(hangs):
        if hang.kind == BLOCKED and logical(hang.node) == node and hang.age < _CURRENT:
            what = (
                f"worker node {node}: {_culprit(hang)} has been blocking its event loop for {hang.seconds} s"
            )
            return Finding(what, "wait for the task; a restart would run all the node's tasks again")
    return None


def _of_kills(cluster: Cluster, name: str, kills: list[Hang]) -> Finding:
    last = kills[-1]
    what = (
        f"the watchdog killed worker node {name} {counted(len(kills), 'time')} in the last hour: {last.age} s"
        f" ago, {logical(last.node)} had been unresponsive for {last.seconds} s"
    )
    if last.tasks:
        what += f" while it ran {', '.join(last.tasks)}"
    advice = "find the stack in its log"
    if name not in cluster.external:
        advice += f" with `{cluster.log_command(f'worker-{name}', f'worker-{name}')}`"
    if last.tasks:
        advice += "; if a task holds the GIL, raise the node's `watchdog_timeout` or use prefork"
    is_repeating = bool(killed_repeatedly(kills))
    return Finding(what, advice, Severity.PROBLEM if is_repeating else Severity.REMARK, blocks=False)


def _of_blocks(blocks: list[Hang]) -> Finding:
    longest = max(blocks, key=lambda hang: hang.seconds)
    what = (
        f"{_culprit(longest)} blocked the event loop of worker node {logical(longest.node)} for"
        f" {longest.seconds} s, {longest.age} s ago, so its other tasks had to wait"
    )
    return Finding(what, _COOPERATE, Severity.REMARK)


def _culprit(hang: Hang) -> str:
    return f"task {' or '.join(hang.tasks)}" if hang.tasks else "a callback"
