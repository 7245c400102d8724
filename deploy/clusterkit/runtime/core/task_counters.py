"""The counters of this worker node's tasks. `contract.counters` has the report that is made of them."""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict, deque
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract.attempts import text
from clusterkit.runtime.contract.counters import (
    BAD_OUTCOMES,
    KEPT,
    LATEST_RUNS,
    MAX_NAMES,
    OTHER,
    Counts,
    Crash,
    Histogram,
    Retrying,
)
from clusterkit.runtime.contract.headers import RELEASE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from clusterkit.runtime.contract.replies import Outcomes

#: `Counters.recent` counts the starts in this many seconds, up to this number for each task name.
_RECENT_SECONDS, _RECENT_STARTS = 15.0, 10
#: The number of releases whose messages are counted separately (`sender_of`).
_MAX_SENDERS: Final = 10
#: A reply must fit in a message, so only the `MAX_NAMES` latest task names list more runs than this.
_FEW_RUNS: Final = 10
#: Seconds without a retry that end a series of retries. Celery's default `retry_backoff_max` is 600.
_RETRY_GAP: Final = 900
#: A report lists the crashes of this many seconds, up to this number.
_CRASH_SECONDS, _MAX_CRASHES = 3_600, 20


def sender_of(headers: Mapping[str, Any]) -> str | None:
    """Return the release whose task sent a call; "" if the message names none.

    Return None if no task sent it, and for a retry, which is more likely to fail whoever sent it.
    """
    return headers.get(RELEASE) or "" if headers.get("parent_id") and not headers.get("retries") else None


class Counters:
    """A worker node's counters by task name. Thread-safe."""

    def __init__(self) -> None:
        self._tasks: dict[str, Counts] = defaultdict(Counts)
        self._starts: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=_RECENT_STARTS))
        self._latest: dict[str, deque[float | str]] = defaultdict(lambda: deque(maxlen=LATEST_RUNS))
        self._senders: dict[str, dict[str, Counter[str]]] = {}
        #: (task name, one of `BAD_OUTCOMES`) -> the traceback or error of the latest such run.
        self.examples: dict[tuple[str, str], str] = {}
        #: (queue, second on the monotonic clock) -> the number of deferred messages that return then.
        self._returning: Counter[tuple[str, int]] = Counter()
        #: Task name -> when and why a message was last deferred for another release.
        self._incompatible: dict[str, tuple[float, str]] = {}
        #: Task name -> the queue, the number, and the first and last monotonic time of `Retrying`.
        self._retrying: dict[str, tuple[str, int, float, float]] = {}
        #: The monotonic time, the task name, the task ID and the detail of each `Crash`.
        self._crashes: deque[tuple[float, str, str, str]] = deque(maxlen=_MAX_CRASHES)
        self._lock = threading.Lock()
        #: Seconds for which tasks have blocked this process's asyncio event loop; None if it has no loop.
        self.blocked: float | None = None

    def expect(self, tasks: Iterable[str]) -> None:
        """Create counters at 0 for the task names ``tasks``, so that Prometheus sees their first increase.

        Celery's built-in tasks are skipped. If more than `MAX_NAMES` (100) names remain, do nothing.
        """
        own = [task for task in tasks if not task.startswith("celery.")]
        with self._lock:
            if len(own) <= MAX_NAMES:
                self._tasks |= {task: Counts() for task in own if task not in self._tasks}

    def started(self, task: str, waited: float | None, *, redelivered: bool) -> None:
        """Count a task start. ``waited`` is the seconds since the task was sent, or None if unknown."""
        with self._lock:
            counts = self._tasks[task]
            counts.started += 1
            self._starts[task].append(time.monotonic())
            counts.redelivered += redelivered
            if waited is not None:
                counts.waited.add(waited)

    def succeeded(self, task: str, seconds: float) -> None:
        """Count a task that succeeded after ``seconds``."""
        with self._lock:
            counts = self._tasks[task]
            counts.succeeded += 1
            self._retrying.pop(task, None)
            counts.ran.add(seconds)
            self._latest[task].append(seconds)

    def ran_once(self, task: str, waited: Histogram, ran: Histogram) -> None:
        """Count several runs of ``task`` that succeeded on their first delivery.

        ``waited`` is a histogram of the seconds from publish to start, and ``ran`` is one of the run times.
        """
        with self._lock:
            counts, number = self._tasks[task], sum(ran.buckets)
            counts.started += number
            self._starts[task].extend([time.monotonic()] * min(number, _RECENT_STARTS))
            counts.succeeded += number
            self._retrying.pop(task, None)
            counts.waited.merge(waited)
            counts.ran.merge(ran)
            self._latest[task].extend([ran.sum / max(number, 1)] * min(number, LATEST_RUNS))

    def went_wrong(self, task: str, outcome: str, error: str = "") -> None:
        """Count a run that had one of the `BAD_OUTCOMES`, and keep its traceback or ``error`` text."""
        with self._lock:
            counts = self._tasks[task]
            setattr(counts, outcome, getattr(counts, outcome) + 1)
            self.examples[task, outcome] = error
            self._latest[task].append(outcome)

    def retried_from(self, task: str, queue: str) -> None:
        """Add a retry of a message from ``queue`` to the task's series."""
        now = time.monotonic()
        with self._lock:
            _, retries, first, _ = self._retrying.get(task, (queue, 0, now, now))
            self._retrying[task] = (queue, retries + 1, first, now)

    def retrying(self) -> dict[str, Retrying]:
        """Return the series of retries by task name. Forget those without a retry for 15 minutes."""
        current = {}
        with self._lock:
            for task, (queue, retries, first, last) in list(self._retrying.items()):
                if time.monotonic() - last > _RETRY_GAP:
                    del self._retrying[task]
                else:
                    current[task] = Retrying(queue=queue, retries=retries, seconds=round(last - first))
        return current

    def process_died(self, task: str, task_id: str, detail: str) -> None:
        """Note that a pool process has died while it ran a task. ``detail`` says how."""
        with self._lock:
            self._crashes.append((time.monotonic(), task, text(task_id), detail))

    def crashes(self) -> list[Crash]:
        """Return the latest crashes of the last hour."""
        now = time.monotonic()
        with self._lock:
            return [
                Crash(task=task, id=task_id, age=round(now - at), detail=detail)
                for at, task, task_id, detail in self._crashes
                if now - at < _CRASH_SECONDS
            ]

    def sent_by(self, sender: str | None, task: str, *outcomes: str, number: int = 1) -> None:
        """Count the ``outcomes`` of ``number`` runs once more, for their ``sender`` (`sender_of`)."""
        if sender is None:
            return
        with self._lock:
            if sender not in self._senders:
                if len(self._senders) >= _MAX_SENDERS:
                    del self._senders[next(iter(self._senders))]
                self._senders[sender] = defaultdict(Counter)
            runs = self._senders[sender][task]
            for outcome in outcomes:
                runs[outcome] += number

    def loop_blocked(self, seconds: float) -> None:
        """Count ``seconds`` in which a task blocked the asyncio event loop."""
        self.blocked = (self.blocked or 0.0) + seconds

    def deferred(self, task: str) -> None:
        """Count a message that is delayed because of `concurrency_limit`, `unique_key` or `debounce`."""
        with self._lock:
            self._tasks[task].deferred += 1

    def incompatible(self, task: str, reason: str) -> None:
        """Count a message that is deferred because this node's code cannot run it."""
        with self._lock:
            if task not in self._tasks and len(self._incompatible) >= MAX_NAMES:
                task = OTHER  # a sender can make up any number of names
            self._tasks[task].incompatible += 1
            self._incompatible[task] = time.monotonic(), reason
            self.examples[task, "incompatible"] = reason

    def recently_incompatible(self) -> dict[str, str]:
        """Return the latest reason for each task name that was `incompatible` in the last minute."""
        since = time.monotonic() - KEPT
        with self._lock:
            return {task: reason for task, (at, reason) in self._incompatible.items() if at > since}

    def returns(self, queue: str, seconds: int) -> None:
        """Note that a deferred message returns to ``queue`` in ``seconds``."""
        with self._lock:
            self._returning[queue, round(time.monotonic()) + seconds] += 1

    def still_deferred(self) -> dict[str, int]:
        """Return the number of messages that this node has deferred and that have not returned, by queue."""
        now, counts = time.monotonic(), Counter[str]()
        with self._lock:
            self._returning = Counter({key: count for key, count in self._returning.items() if key[1] > now})
            for (queue, _), count in self._returning.items():
                counts[queue] += count
        return dict(counts)

    def deduplicated(self, task: str) -> None:
        """Count a call of ``task`` that was skipped because it duplicates another call."""
        with self._lock:
            self._tasks[task].deduplicated += 1

    def ran(self) -> tuple[int, float]:
        """Return the number of successful tasks and their total run time in seconds."""
        with self._lock:
            counted = self._tasks.values()
            return sum(counts.succeeded for counts in counted), sum(counts.ran.sum for counts in counted)

    def outcomes(self, but: str, *, with_latest: bool) -> Outcomes:
        """Return the counters by which a rollout compares releases, except those of the task ``but``."""
        since = time.monotonic() - _RECENT_SECONDS
        fields = ("started", "succeeded", "incompatible", *BAD_OUTCOMES)
        with self._lock:
            tasks = {task: counts for task, counts in self._tasks.items() if task != but}
            listed = self._latest.keys() & tasks if with_latest else ()
            newest = sorted(listed, key=lambda task: max(self._starts[task], default=0), reverse=True)
            latest = {task: list(self._latest[task]) for task in newest[:MAX_NAMES]}
            latest |= {task: list(self._latest[task])[-_FEW_RUNS:] for task in newest[MAX_NAMES:]}
            return {
                "recent": sum(
                    at > since for task, start in self._starts.items() if task != but for at in start
                ),
                "tasks": {
                    task: {field: getattr(of, field) for field in fields} for task, of in tasks.items()
                },
                "senders": {
                    sender: {task: dict(runs) for task, runs in sent.items() if task in tasks}
                    for sender, sent in self._senders.items()
                },
                "latest": {
                    task: [run if isinstance(run, str) else round(run, 3) for run in runs]
                    for task, runs in latest.items()
                },
            }

    def tasks(self, names: float = MAX_NAMES) -> dict[str, Counts]:
        """Return a copy of the counters of the first ``names`` task names, and of the rest as `OTHER`."""
        copies: dict[str, Counts] = defaultdict(Counts)
        with self._lock:
            for position, (task, counts) in enumerate(self._tasks.items()):
                copies[task if position < names else OTHER].merge(counts)
        return dict(copies)


counters = Counters()
