"""Measures each queue's wait: the age of its oldest due task that has not started. Flower runs this.

The history knows such a task wherever it is: ready, prefetched, deferred, or overdue in a delay queue. It
lacks the ready messages of a producer that sends no events, so their age comes from the broker's counters.

Fetching a queue's first message would count as a delivery, and would miss all tasks that are not ready.
"""

from __future__ import annotations

import itertools
import json
import logging
import threading
import time
from collections import defaultdict, deque
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.contract.queues import DELAY_LEVELS, DELAY_PREFIX
from clusterkit.runtime.contract.store_keys import WAITS
from clusterkit.runtime.monitor import observe
from clusterkit.runtime.monitor.history import waiting
from clusterkit.runtime.monitor.history.queries import HistoryError
from clusterkit.runtime.monitor.queues import backlog, health, statistics
from clusterkit.runtime.monitor.queues.backlog import Wait, Waits

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    import redis

    from clusterkit.runtime.monitor.history.queries import History
    from clusterkit.runtime.monitor.queues.statistics import Queue

logger = logging.getLogger(__name__)

#: Seconds between two measurements, and for which one is valid.
_INTERVAL, _KEPT = 1, 15
#: The measurements that share a reading of the broker, whose statistics change only every 5 s.
_PER_READING: Final = 3
#: A queue is late from a wait of over the first number of seconds, until the wait is below the second.
_LATE, _CAUGHT_UP = 60, 30
#: Seconds by which the history may be behind.
_MAX_LAG: Final = 10
#: The readings of the broker that `room` covers. A single count may be from a queue that is recovering.
_READINGS: Final = 4
#: A part of a deferral's `Attempt.detail` -> `Wait.held_by`.
_DEFERRALS: Final = {"Deferred: ": "release", "is rate-limited": "rate", "waits for its key": "key"}


class WaitMeter:
    """Measures the waits of the task queues ``names``, and keeps them in the result ``store``."""

    def __init__(
        self, store: redis.Redis, broker: observe.Broker, history: History, names: Collection[str]
    ) -> None:
        self._store, self._broker, self._history, self._names = store, broker, history, names
        self._readings: deque[tuple[float, Mapping[str, Queue]]] = deque(maxlen=_READINGS)
        #: Delay queue -> how many it may still have of the messages that the exporter has found overdue.
        self._stalled: dict[str, int] = {}
        #: Task queue -> how many of its ready messages the history has had, at most, during each reading.
        self._known: dict[str, deque[int]] = defaultdict(lambda: deque([0], _READINGS + 1))
        #: Task queue -> the `statistics.ready_age` that belongs to the latest reading.
        self._ages: dict[str, float | None] = {}
        self._lock = threading.Lock()

    def run(self, recorded_until: Callable[[str], float]) -> None:
        """Call `measure` in an endless loop."""
        logged = ""
        for turn in itertools.count():
            try:
                self.measure(recorded_until, asks_broker=bool(logged) or not turn % _PER_READING)
                logged = ""
            except Exception as error:  # noqa: BLE001 - the waits are unknown until the next success
                if logged != repr(error):
                    logger.warning("cannot measure how long tasks wait: %s", logged := repr(error))
            time.sleep(_INTERVAL)

    def measure(self, recorded_until: Callable[[str], float], *, asks_broker: bool = True) -> None:
        """Store the waits. ``recorded_until`` returns the time until which the history has a queue's events.

        The servers' errors propagate.
        """
        if asks_broker:
            reading = self._broker.queues()
            self._count_stalled(reading)
            with self._lock:
                self._readings.append((time.monotonic(), reading))
                self._ages.clear()
                for known in self._known.values():
                    known.append(0)
        earlier = backlog.read(self._store)
        waits = self.renewed(earlier, recorded_until)
        if asks_broker or waits != earlier:
            self._store.set(WAITS, json.dumps(asdict(waits)["by_queue"]), ex=_KEPT)

    def renewed(self, earlier: Waits, recorded_until: Callable[[str], float]) -> Waits:
        """Return the waits by the history as it is now. Any thread may call this."""
        if not self._readings:
            return earlier
        waits = {}
        with self._lock:
            for name in self._names:
                wait = self._wait(self._readings[-1][1], name, recorded_until(name))
                was_late = earlier.of(name).is_late
                limit = _CAUGHT_UP if was_late else _LATE
                waits[name] = replace(
                    wait, is_late=was_late if wait.seconds is None else wait.seconds > limit
                )
        return Waits(waits)

    def _count_stalled(self, queues: Mapping[str, Queue]) -> None:
        # The exporter's finding ends when a queue moves again, although its other messages are still late.
        before = self._readings[-1][1] if self._readings else {}
        for name in self._stalled.keys() & queues.keys() & before.keys():
            if queues[name].counted:
                passed = max(before[name].messages - queues[name].messages, 0)
                self._stalled[name] = max(self._stalled[name] - passed, 0) if queues[name].messages else 0
        found = observe.overdue_delays(self._store).by_queue
        self._stalled |= {name: queues[name].messages for name in found.keys() & queues.keys()}

    def _wait(self, queues: Mapping[str, Queue], name: str, until: float) -> Wait:
        queue = queues.get(name)
        if not queue or not queue.counted:
            return Wait()
        if not queue.messages and health.delayed_tasks(queues) == 0:
            self._known.pop(name, None)
            return Wait(0)
        wait, known = Wait(), 0
        if until > time.time() - _MAX_LAG:
            after = 0 if queue.messages else until - waiting.COUNTED  # a purge shows before the next review
            try:
                oldest, known = self._history.waiting(name, until, queue.ready, after)
            except HistoryError as error:
                logger.debug("cannot read the waiting tasks: %s", error)
            else:
                wait = _of_task(oldest[0], queue, until) if oldest else Wait(0)
                # The broker's count is older than the history, so it includes tasks that have since started.
                self._known[name][-1] = max(self._known[name][-1], known)
                known = max(self._known[name])
        if known < queue.ready:
            if name not in self._ages:
                self._ages[name] = statistics.ready_age(self._broker.query, self._broker.vhost, queue)
            age = self._ages[name]
            is_sure = len(self._readings) == _READINGS  # at first, `known` does not reach back to the count
            if not wait.seconds or (is_sure and (age or 0) > wait.seconds + statistics.STEP):
                return Wait(age)
        return wait

    def room(self) -> dict[str, waiting.Room]:
        """Return the room of each task queue whose latest counts are all known."""
        readings = [queues for at, queues in tuple(self._readings) if at > time.monotonic() - 2 * _KEPT]
        if len(readings) < _READINGS or None in map(health.delayed_tasks, readings):
            return {}
        overdue = {}
        for level in range(DELAY_LEVELS):
            name = f"{DELAY_PREFIX}{level}"
            lengths = [queues[name].messages if name in queues else 0 for queues in readings]
            overdue[1 << level] = lengths[-1] if lengths == sorted(lengths) else self._stalled.get(name, 0)
        return {
            name: waiting.Room(
                max(queues[name].ready + health.due_tasks(queues, name) for queues in readings),
                max(queues[name].unacknowledged for queues in readings),
                overdue,
            )
            for name in self._names
            if all(name in queues and queues[name].counted for queues in readings)
        }


def _of_task(oldest: waiting.Oldest, queue: Queue, at: float) -> Wait:
    held_by = ""
    if oldest.arrives > at - waiting.COUNTED:  # after that, it has returned and needs only a slot
        details = [each.detail for each in oldest.task.attempts[-2:] if each.state is State.DEFERRED]
        held_by = next((hold for words, hold in _DEFERRALS.items() if details and words in details[-1]), "")
    elif oldest.delay and not queue.ready:
        held_by = "delay"
    return Wait(round(at - oldest.since, 1), task=oldest.task.name, held_by=held_by)
