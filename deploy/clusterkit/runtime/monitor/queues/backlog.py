"""Judges whether a queue keeps up, from RabbitMQ's samples of the last minute and the workers' reports.

Nothing is remembered between two calls, so a command, a restarted Flower and the exporter all agree.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import pairwise, takewhile
from typing import TYPE_CHECKING, Any, Final, Literal, Self

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from clusterkit.runtime.contract.counters import Report

#: Seconds between two samples, which is the interval of RabbitMQ's statistics.
STEP: Final = 5
#: The parameters and the columns that make RabbitMQ's list of queues include the samples.
SAMPLES: Final = f"lengths_age=60&lengths_incr={STEP}&msg_rates_age=60&msg_rates_incr={STEP}"
COLUMNS: Final = "name,consumers,messages_ready_details.samples,message_stats.ack_details.samples"
#: A queue is late if a new task would wait longer than these seconds, and this many runs of its tasks.
_LATE, _LATE_RUNS = 60, 3
#: The samples of a backlog that show its trend and its rate. With fewer, a stale one would weigh too much.
_ENOUGH: Final = 5
#: Seconds for which full nodes must have finished nothing before that counts as their rate.
_STUCK: Final = 30
#: A backlog that has grown through this many samples is late at a third of the limit: it is no burst.
_SUSTAINED: Final = 10

Trend = Literal["growing", "shrinking", "steady"]


@dataclass(frozen=True)
class Backlog:
    """A queue's ``ready`` messages and its total of ``acknowledged`` ones, every `STEP`, oldest first."""

    consumers: int
    ready: tuple[int, ...]
    acknowledged: tuple[int, ...]
    """Empty if the broker has seen no acknowledgement."""

    @classmethod
    def from_api(cls, item: dict[str, Any]) -> Self:
        """Create the backlog from an item of ``/api/queues``, listed with `SAMPLES` and `COLUMNS`."""
        acknowledged = (item.get("message_stats") or {}).get("ack_details")
        return cls(item.get("consumers", 0), series(item.get("messages_ready_details")), series(acknowledged))

    @property
    def waiting(self) -> int:
        """The number of ready messages in the latest sample."""
        return self.ready[-1] if self.ready else 0

    @property
    def samples(self) -> int:
        """The number of samples since the queue was last empty."""
        return len([*takewhile(bool, reversed(self.ready))])

    @property
    def trend(self) -> Trend:
        """How the backlog has changed in the last 20 s. A tenth of the throughput is noise."""
        change = self.waiting - self.ready[-_ENOUGH:][0] if self.waiting else 0
        if abs(change) <= max(2, _increase(self.acknowledged[-_ENOUGH:]) / 10):
            return "steady"
        return "growing" if change > 0 else "shrinking"

    @property
    def is_sustained(self) -> bool:
        """Whether the backlog has grown in every 15 s of the last 45."""
        points = self.ready[-_SUSTAINED::3]
        return self.samples >= _SUSTAINED and all(before < after for before, after in pairwise(points))

    def out_rate(self, slots: int = 0) -> float:
        """Return the tasks per second that have left since the queue was last empty; 0 if that is unknown.

        With ``slots``, count that many more, because each slot's task may be about to finish. The counter of
        acknowledgements can lag behind the queue's length, so the first and the last step may be left out.
        """
        totals = self.acknowledged[-self.samples :] if self.samples >= _ENOUGH else ()
        if not _increase(totals):
            return 0
        return max(
            (_increase(part) + slots) / (STEP * max(len(part) - 1, 1)) for part in (totals, totals[1:-1])
        )


@dataclass(frozen=True)
class Lateness:
    """Why a queue is late: a new task would ``wait`` this long, or nothing has finished for ``stuck`` s."""

    wait: float | None = None
    stuck: int | None = None


def lateness(name: str, backlog: Backlog, reports: Iterable[Report]) -> Lateness | None:
    """Return None unless there is evidence that the queue ``name`` needs over a minute for its backlog."""
    nodes = [report for report in reports if name in report.queues and not report.final]
    if not (backlog.waiting and backlog.consumers and nodes):
        return None
    slots = sum(node.slots for node in nodes)
    stalls = [node.standstill for node in nodes if node.standstill]
    limit = max(_LATE, _LATE_RUNS * _longest_mean_run(name, nodes), *(stall["allowed"] for stall in stalls))
    if len(stalls) == len(nodes) and all(
        stall["seconds"] >= max(_STUCK, stall["usual"] or 0) for stall in stalls
    ):
        seconds = min(stall["seconds"] for stall in stalls)
        return Lateness(stuck=seconds) if backlog.waiting * seconds > limit * slots else None
    if backlog.is_sustained:
        limit /= 3
    if backlog.waiting > limit * backlog.out_rate(slots) > 0:
        return Lateness(wait=backlog.waiting / backlog.out_rate())
    return None


def occupants(name: str, reports: Iterable[Report]) -> dict[str, int]:
    """Return how many slots each task of the queue ``name`` occupies, by task name, the most first."""
    slots = Counter[str]()
    for report in reports:
        slots.update({} if report.final else report.occupants.get(name, {}))
    return dict(slots.most_common())


def _longest_mean_run(name: str, nodes: Collection[Report]) -> float:
    runs = [node.tasks[task].ran for node in nodes for task in occupants(name, nodes) if task in node.tasks]
    return max((ran.sum / max(sum(ran.buckets), 1) for ran in runs), default=0)


def series(details: dict[str, Any] | None) -> tuple[int, ...]:
    """Return the samples in one of the API's `*_details`, oldest first."""
    samples = sorted((details or {}).get("samples", ()), key=lambda sample: sample["timestamp"])
    return tuple(sample["sample"] for sample in samples)


def _increase(totals: Sequence[int]) -> int:
    return sum(max(after - before, 0) for before, after in pairwise(totals))  # a restart resets the counter
