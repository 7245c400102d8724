"""Tasks with a ``rate_limit``: what has to wait for its rate waits in the broker, not at the worker node.

Celery 5.7 keeps such a task at the node that took it, in one of the places for messages taken in advance.
When all are taken so, no other task arrives. Here the message is published again with a delay, as a task with
a countdown, and acknowledged when the broker has it. A slot of the pool does that, as with a retry.

Each task gets a turn, and comes back when it is due: a backlog costs a few publishes for each task, not one
for each task and second. But whether a task may begin is decided by when the last one did. So a backlog that
comes back late and all at once, after an outage, waits for new turns.
"""

from __future__ import annotations

import functools
import json
import math
import time
from dataclasses import astuple, dataclass, field
from types import MethodType
from typing import TYPE_CHECKING, Any, Final

import redis.exceptions
from celery import bootsteps, current_app
from celery.app.task import X_DEATH_HEADERS
from celery.exceptions import TaskRevokedError
from celery.utils.log import get_logger
from celery.utils.quorum_queues import detect_quorum_queues
from celery.worker.state import task_ready, task_reserved
from kombu.exceptions import OperationalError
from kombu.transport.native_delayed_delivery import MAX_LEVEL, calculate_routing_key, level_name

from clusterkit.runtime._store import backend
from clusterkit.runtime._store.connection import store_client

if TYPE_CHECKING:
    import logging

logger: logging.Logger = get_logger(__name__)

#: Header: when the turn of a task is, in seconds since 1970.
TURN: Final = "clusterkit-turn"
#: Header: how often the messages before this one were delivered again, each time because a process or a
#: connection was lost. The broker counts anew for each message, and would never reach its limit.
DELIVERIES: Final = "clusterkit-deliveries"
#: The default of a queue's `delivery_limit`; what the queue has a worker does not know.
_MOST_DELIVERIES: Final = 20
#: Seconds that a task may wait at the node: the broker's delays are whole seconds.
HOLD: Final = 1.0
#: Seconds that each may: to publish it again would take as long.
_SHORT: Final = 0.02
#: Tasks that begin together at most, where the rate is above one a second.
_MOST_TOGETHER: Final = 50
#: Turns are this much further apart than the rate allows: else one that is late makes all after it wait here.
_SPARE: Final = 1.02
#: Seconds after which a turn that nobody took is free for all: who had it was revoked, or began elsewhere.
_LATE: Final = 5.0
#: Seconds after which a task looks whether it may begin before its turn: the rate may have been changed, or
#: tasks before it revoked. Where there are many, so many seconds for each of them.
_LOOK: Final = 30.0
_LOOK_FOR_EACH: Final = 0.5
#: Headers in which RabbitMQ counts the deliveries of one message.
_COUNTS: Final = frozenset({"x-delivery-count", "x-acquired-count"})
#: Properties of a message that the next one does not take over, or that are said otherwise.
_NOT_KEPT: Final = frozenset(
    {
        *("application_headers", "content_type", "content_encoding", "delivery_mode"),
        *("expiration", "priority", "user_id"),
    }
)
#: Followed by the task's name: the schedule of one whose rate counts for the cluster.
PREFIX: Final = "clusterkit:executions:rate:"
#: Seconds that the store may take to answer, and in which it is not asked after it did not.
_TIMEOUT: Final = 1.0
_PAUSE: Final = 10.0


class DeliveredTooOftenError(RuntimeError):
    """A task was delivered too often: each time it requeued itself, or lost its process or connection."""


@dataclass
class Schedule:
    """When tasks of one name begin; times are seconds since 1970."""

    begun: list[float] = field(default_factory=list)
    """When the last ones did, or will in a moment."""
    end: float = 0.0
    """The end of all turns that were given."""

    def ask(
        self, now: float, per_second: float, *, turn: float | None, hold: float, until: float
    ) -> tuple[bool, float]:
        """Return True and when a task begins, within ``hold`` seconds; or False and when its turn is.

        ``turn`` is the one that it was given before. After ``until`` it need not run.
        """
        together = min(max(int(per_second), 1), _MOST_TOGETHER)
        latest = now + max(hold, HOLD)
        self.begun = [at for at in self.begun if at <= latest][-together:]  # later if a clock was put back
        if not self.begun or self.begun[-1] + 1 / per_second + _LATE < now:
            self.end = min(self.end, now)
        free_at = self.begun[0] + together / per_second if len(self.begun) == together else now
        if free_at <= now + hold and (self.end if turn is None else min(turn, self.end)) <= now + hold:
            self.begun.append(max(free_at, now))
            return True, self.begun[-1]
        if turn is None or not now < turn <= self.end:
            turn = max(free_at, self.end, now)
            if turn <= until:
                self.end = turn + _SPARE / per_second
        return False, turn


@dataclass(eq=False)
class Rate:
    """How often one task may begin at this node; Celery keeps it for the task."""

    per_second: float
    held: set[Any]
    """Requests that wait at this node, for whatever rate."""
    schedule: Schedule = field(default_factory=Schedule)

    def clear_pending(self) -> None:
        """Forget what waits here: Celery has lost the connection, and it is delivered again."""
        self.held.clear()

    def ask(self, **task: Any) -> tuple[float, bool, float]:
        """Return what time it is, and what the schedule answers."""
        now = time.time()
        return now, *self.schedule.ask(now, self.per_second, **task)


@dataclass(eq=False)
class ClusterRate(Rate):
    """How often one task may begin at all nodes together; without the result store, at each."""

    name: str = ""
    store: Any = None
    _silent_until: float = 0.0

    def ask(self, **task: Any) -> tuple[float, bool, float]:
        """Return the store's time, and what the cluster's schedule answers."""
        if time.monotonic() >= self._silent_until:
            try:
                return self._ask_store(**task)
            except (redis.exceptions.RedisError, OSError) as error:
                logger.warning("the rate of %s is kept by each node alone: %s", self.name, error)
                self._silent_until = time.monotonic() + _PAUSE
        return super().ask(**task)

    def _ask_store(self, **task: Any) -> tuple[float, bool, float]:
        key = PREFIX + self.name
        while True:
            with self.store.pipeline(transaction=False) as commands:
                (seconds, micros), found = commands.time().get(key).execute()
            now = seconds + micros / 1e6
            schedule = Schedule(*json.loads(found or "[]"))
            begins, at = schedule.ask(now, self.per_second, **task)
            kept = math.ceil(max(schedule.end - now, 0) + _MOST_TOGETHER / self.per_second + _LATE)
            updated = json.dumps(astuple(schedule))
            if self.store.eval(backend.COMPARE_AND_SET, 1, key, found or b"", updated, kept):
                return now, begins, at


class Limiter:
    """Has the tasks of a worker's ``consumer`` begin as often as their rates allow."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._held: set[Any] = set()

    def rate(self, task: Any, per_second: float) -> Rate:
        """Return the limit of ``task``, with nothing begun yet."""
        cluster = self._consumer.app.conf.get("clusterkit_cluster_file")
        if cluster and getattr(task, "rate_limit_per_cluster", False):
            store = store_client(cluster, retry_for=0, timeout=_TIMEOUT)
            return ClusterRate(per_second, self._held, name=task.name, store=store)
        return Rate(per_second, self._held)

    @functools.cached_property
    def _can_delay(self) -> bool:
        """Whether the broker has queues for delays."""
        app = self._consumer.app
        return bool(detect_quorum_queues(app, app.connection_for_write().transport.driver_type)[0])

    def take(self, request: Any, rate: Rate) -> None:
        """Have ``request`` run when its ``rate`` allows it."""
        turn = request.message.headers.get(TURN)
        now, begins, at = rate.ask(
            turn=turn,
            hold=self._hold(rate, comes_back=turn is not None),
            until=request.expires.timestamp() if request.expires else math.inf,
        )
        if not begins:
            self._send_on(request, rate, at, at - now)
        elif at <= now:
            self._begin(request)
        else:
            self._held.add(request)
            self._consumer.timer.call_after(at - now, self._end_hold, (request,))

    def _hold(self, rate: Rate, *, comes_back: bool) -> float:
        """Return how many seconds a task may wait here.

        One that comes back has next to nothing to wait for if it has a second for itself. Where several begin
        in a second, waiting would take the places of a small node for most of it: of those for messages that
        are taken in advance, beyond one for each slot, half are for others.
        """
        if not self._can_delay:
            return math.inf
        in_advance = self._consumer.initial_prefetch_count - self._consumer.controller.concurrency
        has_room = (comes_back and rate.per_second <= 1) or len(self._held) < in_advance // 2
        return HOLD if has_room else _SHORT

    def _end_hold(self, request: Any) -> None:
        if request not in self._held:  # its connection was lost
            return
        self._held.discard(request)
        if self._consumer.blueprint.state == bootsteps.RUN:
            self._begin(request)
        else:
            request.reject(requeue=True)

    def _begin(self, request: Any) -> None:
        for header in (TURN, DELIVERIES):  # a retry would take them over
            request.request_dict.pop(header, None)
        self._to_pool(request)

    def _to_pool(self, request: Any) -> None:
        task_reserved(request)
        self._consumer.on_task_request(request)

    def _send_on(self, request: Any, rate: Rate, turn: float, seconds: float) -> None:
        """Have a slot of the pool, when one is free, publish ``request`` again, for in ``seconds``."""
        headers = request.message.headers
        deliveries = (headers.get(DELIVERIES) or 0) + (headers.get("x-delivery-count") or 0)
        if deliveries > _MOST_DELIVERIES:
            error = DeliveredTooOftenError(f"it was delivered again {deliveries} times")
            self._consumer.guard.settle(request, error)
            return
        seconds = min(seconds, max(_LOOK, seconds * rate.per_second * _LOOK_FOR_EACH))
        if request.expires:  # who waits for it is told then
            seconds = min(seconds, request.expires.timestamp() - time.time() + HOLD)
        more = {TURN: turn, DELIVERIES: deliveries}
        request.execute_using_pool = functools.partial(
            self._publish, request, more, time.monotonic() + seconds
        )
        request.goes_alone = True
        self._to_pool(request)

    def _publish(self, request: Any, headers: dict[str, Any], due: float, pool: Any, **_: Any) -> None:
        """Publish ``request`` again; in the place of its ``execute_using_pool``.

        Raises:
            TaskRevokedError: it was revoked.
        """
        if request.revoked():
            raise TaskRevokedError(request.id)
        message = request.message
        seconds = max(math.ceil(due - time.monotonic()), 1)
        logger.info("Task %s[%s] waits for its rate, back in %d s", request.name, request.id, seconds)
        properties = {name: value for name, value in message.properties.items() if name not in _NOT_KEPT}
        properties |= {
            "content_type": message.content_type,
            "content_encoding": message.content_encoding,
            "priority": message.properties.get("priority"),
            "routing_key": calculate_routing_key(seconds, message.delivery_info["routing_key"]),
        }
        pool.apply_async(
            publish,
            args=(message.body, {**message.headers, **headers}, properties),
            accept_callback=lambda *_: None,
            callback=MethodType(self._published, request),
            error_callback=MethodType(self._failed, request),
            timeout_callback=MethodType(self._failed, request),
            soft_timeout=None,
            timeout=None,
            correlation_id=request.id,
        )

    def _published(self, request: Any, problem: str) -> None:
        if problem:
            self._failed(request, problem)
        else:
            request.acknowledge()
            task_ready(request)

    def _failed(self, request: Any, problem: Any, *_: Any) -> None:
        """Give the message back; should the broker have the other one as well, the task runs twice."""
        if not request.acknowledged:
            error = OperationalError(f"it has to wait for its rate, and was not published again: {problem}")
            self._consumer.guard.settle(request, error)


def publish(body: bytes | str, headers: dict[str, Any], properties: dict[str, Any]) -> str:
    """Publish a message into the broker's delays, from a slot of the pool; return what went wrong, or ""."""
    # With what RabbitMQ noted of earlier delays it may take this one for a message that goes in circles.
    kept = {name: headers[name] for name in headers.keys() - X_DEATH_HEADERS - _COUNTS}
    try:
        with current_app.producer_or_acquire() as producer:
            producer.publish(
                body,
                exchange=level_name(MAX_LEVEL),
                headers=kept,
                compression=kept.get("compression"),
                delivery_mode="persistent",
                mandatory=True,
                retry=True,
                **properties,
            )
    except Exception as error:  # noqa: BLE001 - whatever it was, the message goes back to its queue
        return f"{type(error).__name__}: {error}"
    return ""
