"""A result store whose disk limits the rate of short tasks."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from clusterkit.runtime.contract.counters import Histogram
from clusterkit.runtime.monitor.catalogue.model import Area, Facts, Finding, Severity, entry
from clusterkit.runtime.monitor.catalogue.observations import Reports
from clusterkit.runtime.monitor.queues import backlog
from clusterkit.runtime.remedies import Manual

#: Seconds. A local SSD flushes in under a third of this, and a cloud volume takes longer.
_SLOW: Final = 0.002
#: On a busy store, a result waits for about five flushes. This many are thus half of a task's run time.
_FLUSHES_PER_RUN: Final = 10


@dataclass(frozen=True)
class Flush:
    """The ``seconds`` by which the result store answers a write later than a read."""

    seconds: float


@entry(Area.STORE, Manual, severity=Severity.REMARK, explains=("queue-falling-behind",))
def store_flushes_limit(facts: Facts) -> Iterator[Finding]:
    """A queue of short tasks is late, because its slots wait for the result store's disk."""
    flush = facts[Flush].seconds
    advice = Manual(
        "add processes, which share a flush, put more work into each task, or give the store a faster disk",
        "docs/howto/sizing.md",
    )
    for name, wait in facts[backlog.Waits].by_queue.items():
        nodes = [report for report in facts[Reports].by_node.values() if name in report.queues]
        runs = Histogram()
        for node in nodes:
            for task in node.occupants.get(name, {}).keys() & node.tasks.keys():
                runs.merge(node.tasks[task].ran)
        mean = runs.sum / sum(runs.buckets) if any(runs.buckets) else None
        is_late = wait.is_late and not wait.held_by
        if flush >= _SLOW and is_late and mean is not None and mean < _FLUSHES_PER_RUN * flush:
            what = (
                f"the result store's disk limits queue {name}: a flush takes {flush * 1_000:.0f} ms, and its"
                f" tasks run for {mean * 1_000:.0f} ms, including the wait for their result's flushes"
            )
            yield Finding(what, advice, name)
