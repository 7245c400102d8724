"""Finds two faults of quorum queues that show only over time. The exporter runs this, and stores the result.

**Overdue delays.** RabbitMQ expires only the first message of a queue, at a time that it computes on arrival.
If the broker's clock was ahead then, that message blocks all later ones for as long as the clock was wrong.
A length that never falls is no evidence: a task that keeps scheduling itself causes that too. Reading a
message would count as a delivery. But each arrival adds an entry to the queue's Raft log. If the queue has
more messages than its log has gained entries since some moment, the first message is older than that moment.

**A filling disk.** Before RabbitMQ 4.3, a queue keeps every message since its oldest unacknowledged one. The
broker reports no bytes for each queue, so the size is the smaller of two: an estimate from the messages that
were acknowledged meanwhile, and the space that a broker's disk has lost.

Both use this process's monotonic clock. After a restart, they count from that restart.
"""

from __future__ import annotations

import bisect
import json
import logging
import time
from collections import defaultdict
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from clusterkit.runtime.contract import queue_watch
from clusterkit.runtime.contract.queues import DELAY_LEVELS, DELAY_PREFIX
from clusterkit.runtime.core.store import node_reports
from clusterkit.runtime.monitor.queues import statistics

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    import redis

    from clusterkit.runtime.contract.counters import Report
    from clusterkit.runtime.contract.queue_watch import Overdue, Retained
    from clusterkit.runtime.monitor.observe import Broker
    from clusterkit.runtime.monitor.queues.statistics import Node, Queue

logger = logging.getLogger(__name__)

#: Seconds between two checks.
_INTERVAL: Final = statistics.STEP
#: Seconds beyond its TTL that a message may seem to stay, because the broker is busy or its counts are old.
_MARGIN: Final = 15
#: Seconds between two samples that are kept, at most.
_LONGEST_GAP: Final = 60
#: Bytes that a message takes in the log besides its body (docs/howto/sizing.md).
MESSAGE_OVERHEAD: Final = 4_000
#: Bytes that any queue may keep: RabbitMQ truncates a log only after about this much.
_NORMAL_SIZE: Final = 64 * 10**6
#: Seconds for which a task must have run before it is reported or requeued.
_LONG_RUN: Final = 60
#: The shares of the room below the disk alarm at which a queue is reported, and its long tasks are requeued.
_REPORT_AT, _REQUEUE_AT = 0.25, 0.75


class DelayWatch:
    """Finds overdue delay queues. ``log_index`` returns a queue's last log entry, or None if unknown."""

    def __init__(self, log_index: Callable[[str], int | None]) -> None:
        self._log_index = log_index
        #: Delay queue -> the times and log indexes at which it had a message that it still has.
        self._marks: dict[str, list[tuple[float, int]]] = defaultdict(list)
        self._next_at: dict[str, float] = {}

    def check(self, queues: Mapping[str, Queue]) -> dict[str, Overdue]:
        """Return the overdue delay queues. ``queues`` must have just been read."""
        overdue: dict[str, Overdue] = {}
        for level in range(DELAY_LEVELS):
            name, ttl, now = f"{DELAY_PREFIX}{level}", 1 << level, time.monotonic()
            queue, marks = queues.get(name), self._marks[name]
            if queue is None or not queue.counted:
                continue
            if not queue.ready:
                marks.clear()
                continue
            # Each request reaches all brokers, so a queue with a long delay is asked less often.
            is_suspect = bool(marks) and now - marks[0][0] > ttl + _MARGIN
            if not is_suspect and now < self._next_at.get(name, now):
                continue
            self._next_at[name] = now + min(ttl / 64, _LONGEST_GAP)
            if (index := self._log_index(name)) is None:
                continue
            marks[:] = [(at, earlier) for at, earlier in marks if 0 <= index - earlier < queue.ready]
            if marks and (late := now - marks[0][0] - ttl) > _MARGIN:
                overdue[name] = {"messages": queue.ready, "seconds": round(late)}
            if not marks or marks[-1][1] != index:
                marks.append((time.monotonic(), index))
        return overdue


class _Sample(NamedTuple):
    at: float
    acknowledged: int
    passed: int
    """The messages that were acknowledged while the queue was watched. A restart does not reset this."""
    body: float
    """The largest average size of the bodies so far. Most samples miss the messages of quick tasks."""
    free: dict[str, int]


class DiskWatch:
    """Finds the queues that fill a broker's disk behind a long task."""

    def __init__(self) -> None:
        self._samples: dict[str, list[_Sample]] = {}

    def check(
        self, queues: Mapping[str, Queue], brokers: Iterable[Node], reports: Mapping[str, Report]
    ) -> dict[str, Retained]:
        """Return the queues that have taken much of the room below a broker's disk alarm."""
        usage = {node.name: node.usage for node in brokers if isinstance(node.usage.get("disk_free"), int)}
        free = {name: values["disk_free"] for name, values in usage.items()}
        oldest = {
            queue: (node, task)
            for _, node, queue, task in sorted(
                (task["seconds"], node, queue, task)
                for node, report in reports.items()
                if not report.final
                for queue, task in report.pinning.items()
            )
        }
        # A missing report must not erase the samples of a task that still runs.
        self._samples = {
            name: samples
            for name, samples in self._samples.items()
            if name in queues and _is_held(queues[name])
        }
        retained: dict[str, Retained] = {}
        for name, (node, task) in oldest.items():
            if not (usage and name in queues and queues[name].counted):
                continue
            first, last = self._sample(queues[name], free, task["seconds"])
            broker = min(usage, key=lambda each: free[each] - usage[each]["disk_free_limit"])
            room = free[broker] - usage[broker]["disk_free_limit"]
            estimate = (last.passed - first.passed) * (MESSAGE_OVERHEAD + last.body)
            size = round(min(estimate, first.free.get(broker, 0) - free[broker]))
            if size < _NORMAL_SIZE or task["seconds"] < _LONG_RUN or size < _REPORT_AT * (size + room):
                continue
            # During an alarm, the broker takes no copy. Later tasks would keep the log for almost as long.
            is_due = room > 0 and size >= _REQUEUE_AT * (size + room)
            after = max(task["seconds"] // 2, _LONG_RUN) if is_due else None
            retained[name] = {
                **task,
                "node": node,
                "size": size,
                "room": max(room, 0),
                "requeue_after": after,
            }
        return retained

    def _sample(self, queue: Queue, free: dict[str, int], seconds: float) -> tuple[_Sample, _Sample]:
        """Record a sample of ``queue``. Return the first sample of the last ``seconds``, and the new one."""
        samples, now = self._samples.setdefault(queue.name, []), time.monotonic()
        passed, body = 0, queue.size / max(queue.messages - 1, 1)  # the long task may have a small one
        if samples:
            passed = samples[-1].passed + max(queue.acknowledged - samples[-1].acknowledged, 0)
            body = max(body, samples[-1].body)
        if samples[2:] and now - samples[-2].at < _LONGEST_GAP:
            samples.pop()
        samples.append(_Sample(now, queue.acknowledged, passed, body, free))
        del samples[: bisect.bisect_left(samples, now - seconds, key=attrgetter("at"))]
        return samples[0], samples[-1]


def _is_held(queue: Queue) -> bool:
    return bool(queue.unacknowledged) or not queue.counted


class QueueWatch:
    """Runs both checks, and keeps their findings in the result ``store``."""

    def __init__(self, store: redis.Redis, broker: Broker) -> None:
        self._store, self._broker = store, broker
        self._delays = DelayWatch(lambda name: statistics.log_of(broker.query, broker.vhost, name)[1])
        self._disks = DiskWatch()
        self._stored: set[str] = set()

    def run(self) -> None:
        """Check the queues in an endless loop."""
        while True:
            time.sleep(_INTERVAL)
            try:
                self.check()
            except Exception as error:  # noqa: BLE001 - the next check may work
                logger.warning("cannot watch the queues: %r", error)

    def check(self) -> None:
        """Check the queues once. The servers' errors propagate."""
        queues = self._broker.queues()
        self._write(queue_watch.OVERDUE, self._delays.check(queues))
        reports = node_reports.read(self._store)
        has_long_task = any(report.pinning for report in reports.values())
        brokers = self._broker.nodes() if has_long_task else ()
        self._write(queue_watch.RETAINED, self._disks.check(queues, brokers, reports))

    def _write(self, key: str, findings: Mapping[str, Any]) -> None:
        # Another monitor may have watched for longer, so only this one's own findings are withdrawn.
        if findings:
            self._store.set(key, json.dumps(findings), ex=queue_watch.KEPT)
            self._stored.add(key)
        elif key in self._stored:
            self._store.delete(key)
            self._stored.remove(key)
