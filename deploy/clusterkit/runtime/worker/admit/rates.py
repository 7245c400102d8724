"""Enforces ``rate_limit`` by delaying tasks in the broker instead of holding them in the worker.

Celery 5.7 holds such tasks in the worker, where they fill the prefetch count and block all other tasks. This
module republishes the message with a countdown instead (`republish`).

A delayed task reserves a future start time, so that it does not have to be republished over and over. The
worker still checks the rate limit when the task comes back. After an outage, many overdue tasks can arrive
together; this check delays them again, so that they do not exceed the limit.
"""

from __future__ import annotations

import functools
import json
import math
import time
import weakref
from dataclasses import astuple, dataclass, field
from typing import TYPE_CHECKING, Any, Final

import redis.exceptions
from celery import bootsteps
from celery.utils.log import get_logger
from celery.utils.time import rate
from celery.worker.state import task_reserved
from kombu.utils.functional import LRUCache

from clusterkit.runtime.compat.amqp.delays import broker_can_delay
from clusterkit.runtime.contract.headers import DELIVERIES, TURN, Headers
from clusterkit.runtime.contract.store_keys import RATES
from clusterkit.runtime.core.config import task_keys
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.worker.admit.step import Answer, Policy
from clusterkit.runtime.worker.settle.republish import Delay

if TYPE_CHECKING:
    from clusterkit.runtime.worker.settle.requeue import Backlog

logger = get_logger(__name__)

#: Seconds that a task may wait in the worker, because the broker's delays are whole seconds.
HOLD: Final = 1.0
#: Seconds that a task may wait even without spare prefetch capacity: republishing takes as long.
_MIN_HOLD: Final = 0.02
#: Maximum number of tasks that start at once, at rates above one per second.
_MAX_BURST: Final = 50
#: Turns are spaced this much wider than the rate, so that one late task does not delay all later ones.
_SPACING: Final = 1.02
#: Seconds after which unused turns are released: their tasks were revoked or ran on another worker.
_TURN_EXPIRY: Final = 5.0
#: Seconds after which a task returns early, in case the rate has changed or earlier tasks were revoked. With
#: a long backlog, the second number applies for each earlier task.
_RECHECK, _RECHECK_PER_TASK = 30.0, 0.5
#: The number of keys for which a worker applies a limit by itself while the result store is down.
_MAX_SCHEDULES: Final = 10_000
#: Seconds to wait for the result store, and to skip it after a failure.
_TIMEOUT, _RETRY_DELAY = 1.0, 10.0
#: Arguments: the expected value (empty for none), the new value, its lifetime in seconds.
_COMPARE_AND_SET: Final = """
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], ARGV[2], 'EX', ARGV[3])
return 1
"""


@dataclass
class Schedule:
    """The recent and reserved start times of one rate-limited task type, as Unix timestamps."""

    starts: list[float] = field(default_factory=list)
    """The latest start times, which may be slightly in the future."""
    end: float = 0.0
    """The end of the last reserved turn."""

    def reserve(
        self, now: float, per_second: float, *, turn: float | None, hold: float, until: float
    ) -> tuple[bool, float]:
        """Reserve a start time for a rate-limited task, and return ``(may_start, start_time)``.

        ``may_start`` is True if the task can start within ``hold`` seconds. ``turn`` is the start time that
        the task reserved earlier, or None. ``until`` is the task's expiry time.
        """
        burst = min(max(int(per_second), 1), _MAX_BURST)
        latest = now + max(hold, HOLD)
        self.starts = [at for at in self.starts if at <= latest][-burst:]  # drops times after a clock reset
        if not self.starts or self.starts[-1] + 1 / per_second + _TURN_EXPIRY < now:
            self.end = min(self.end, now)
        free_at = self.starts[0] + burst / per_second if len(self.starts) == burst else now
        if free_at <= now + hold and (self.end if turn is None else min(turn, self.end)) <= now + hold:
            self.starts.append(max(free_at, now))
            return True, self.starts[-1]
        if turn is None or not now < turn <= self.end:
            turn = max(free_at, self.end, now)
            if turn <= until:
                self.end = turn + _SPACING / per_second
        return False, turn


@dataclass(eq=False)
class Rate:
    """One task's rate limit on this worker. Replaces Celery's token bucket."""

    per_second: float
    rules: task_keys.Rules | None = None
    _schedules: LRUCache = field(default_factory=lambda: LRUCache(_MAX_SCHEDULES))

    def name_of(self, request: Any) -> str:
        """Return the name of the schedule that ``request`` counts towards."""
        if self.rules is None or self.rules.rate_limit_key is None:
            return str(request.type)
        key = self.rules.key(self.rules.rate_limit_key, request.args, request.kwargs)
        return f"{'' if self.rules.quota else request.type}:{task_keys.digest(key)}"

    def schedule(self, name: str) -> Schedule:
        """Return this worker's own schedule ``name``."""
        found: Schedule = self._schedules.setdefault(name, Schedule())
        return found

    def reserve(self, name: str, **task: Any) -> tuple[float, bool, float]:
        """Reserve a task's start time in the schedule ``name``. Return ``(now, may_start, start_time)``.

        Times are Unix timestamps. ``may_start`` is False if the task must go back to the broker to wait.
        ``task`` holds the keyword arguments of `Schedule.reserve`.
        """
        now = time.time()
        return now, *self.schedule(name).reserve(now, self.per_second, **task)


@dataclass(eq=False)
class ClusterRate(Rate):
    """A rate limit for all workers together, which they coordinate through the result store.

    While the store is down, the limit applies to each worker separately, so the total rate can be higher.
    """

    store: Any = None
    _skip_store_until: float = 0.0

    def reserve(self, name: str, **task: Any) -> tuple[float, bool, float]:
        """Reserve a start time like `Rate.reserve`, but in a schedule that all workers share."""
        if time.monotonic() >= self._skip_store_until:
            try:
                return self._reserve_in_store(name, **task)
            except (redis.exceptions.RedisError, OSError) as error:
                logger.warning("the rate limit of %s applies per worker for now: %s", name, error)
                self._skip_store_until = time.monotonic() + _RETRY_DELAY
        return super().reserve(name, **task)

    def _reserve_in_store(self, name: str, **task: Any) -> tuple[float, bool, float]:
        key = RATES + name
        while True:
            with self.store.pipeline(transaction=False) as commands:
                (seconds, micros), stored = commands.time().get(key).execute()
            now = seconds + micros / 1e6
            schedule = Schedule(*json.loads(stored or "[]"))
            may_start, at = schedule.reserve(now, self.per_second, **task)
            kept = math.ceil(max(schedule.end, at, now) - now + 1 / self.per_second + _TURN_EXPIRY)
            updated = json.dumps(astuple(schedule))
            if self.store.eval(_COMPARE_AND_SET, 1, key, stored or b"", updated, kept):
                return now, may_start, at


class Rates(Policy):
    """Starts the tasks of ``consumer`` as fast as their rate limits allow."""

    feature = "a rate limit"

    def __init__(self, consumer: Backlog) -> None:
        self._consumer = consumer
        self._rules = task_keys.rules_of(consumer.app.tasks)
        self.tasks: dict[str, Rate] = {}
        self._held: set[Any] = set()
        #: The requests that were held, and whose starts are already counted.
        self._counted: weakref.WeakSet[Any] = weakref.WeakSet()

    def update(self, task: Any) -> None:
        """Apply the current ``rate_limit`` of ``task``."""
        per_second = rate(getattr(task, "rate_limit", None))
        if not per_second:
            self.tasks.pop(task.name, None)
        elif task.name not in self.tasks or self.tasks[task.name].per_second != per_second:
            self.tasks[task.name] = self._create(task, per_second)

    def _create(self, task: Any, per_second: float) -> Rate:
        cluster, rules = self._consumer.app.conf.get("clusterkit_cluster_file"), self._rules.get(task.name)
        if cluster and rules and (rules.rate_limit_per_cluster or rules.rate_limit_key is not None):
            return ClusterRate(per_second, rules, store=store_client(cluster, retry_for=0, timeout=_TIMEOUT))
        return Rate(per_second)

    @functools.cached_property
    def _can_delay(self) -> bool:
        return broker_can_delay(self._consumer.app)

    def ask(self, request: Any) -> Answer | Delay | None:
        """Count the start of ``request``. Hold it for a short wait, and delay it for a longer one."""
        for header in (TURN, DELIVERIES):  # a retry would copy them
            request.request_dict.pop(header, None)
        if request in self._counted:
            return None
        headers: Headers = request.message.headers
        limit, turn = self.tasks[request.type], headers.get(TURN)
        now, may_start, at = limit.reserve(
            limit.name_of(request),
            turn=turn,
            hold=self._hold(limit, has_turn=turn is not None),
            until=request.expires.timestamp() if request.expires else math.inf,
        )
        if not may_start:
            headers[TURN] = at
            seconds = min(at - now, max(_RECHECK, (at - now) * limit.per_second * _RECHECK_PER_TASK))
            return Delay(self._consumer.boundary, request, seconds, "is rate-limited")
        if at <= now:
            return None
        self._held.add(request)
        self._counted.add(request)
        self._consumer.timer.call_after(at - now, self._end_hold, (request,))
        return Answer.HOLD

    def withdraw(self) -> list[Any]:
        """Remove and return the requests that wait in this worker for their start times."""
        held, self._held = self._held, set()
        return list(held)

    def _hold(self, limit: Rate, *, has_turn: bool) -> float:
        """Return the longest time, in seconds, that a rate-limited task may wait inside this worker.

        A task that must wait longer is republished. The limit is normally 1 s. When many tasks are
        already waiting, it drops to 0.02 s, so that they do not use up the prefetch count.

        ``has_turn`` means that the task reserved a start time on an earlier delivery. Such a task always gets
        the full second if ``limit`` is at most one task per second, and has no key: there may be many keys.
        """
        if not self._can_delay:
            return math.inf
        spare = self._consumer.initial_prefetch_count - self._consumer.controller.concurrency
        is_crowded = self._held and limit.rules and limit.rules.rate_limit_key is not None
        may_wait = (has_turn and limit.per_second <= 1 and not is_crowded) or len(self._held) < spare // 2
        return HOLD if may_wait else _MIN_HOLD

    def _end_hold(self, request: Any) -> None:
        # Otherwise it is withdrawn, after a lost connection or for a shutdown.
        if request in self._held and self._consumer.blueprint.state == bootsteps.RUN:
            self._held.discard(request)
            task_reserved(request)
            self._consumer.on_task_request(request)
