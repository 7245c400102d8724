"""Replaces a task's message with a copy: to delay the task, to return it to its queue, or to keep a failure.

`move` acknowledges the original once the broker has confirmed the copy, so a crash in between can duplicate
the task, but not lose it. The counterpart for commands and pages is `monitor.queues.messages.Publisher.move`.
"""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from types import MethodType
from typing import TYPE_CHECKING, Any, Final

from celery import current_app
from celery.utils.log import get_logger
from celery.worker.state import task_ready
from kombu.exceptions import OperationalError

from clusterkit.runtime.compat.amqp.delays import delayed_key
from clusterkit.runtime.contract import x_death
from clusterkit.runtime.contract.headers import DELIVERIES, REDELIVERED
from clusterkit.runtime.contract.queues import DELAY_EXCHANGE, EXCHANGE, named
from clusterkit.runtime.core.task_counters import counters

if TYPE_CHECKING:
    from clusterkit.runtime.worker.protocols import Boundary

logger = get_logger(__name__)

#: The default `delivery_limit`. A worker does not know a queue's actual limit.
_MAX_DELIVERIES: Final = 20
#: Seconds to wait for the broker's confirmation in `to_queue`.
_TIMEOUT: Final = 10.0
#: `expiration` would restart, and the broker checks `user_id` against the publishing user.
_NOT_COPIED: Final = frozenset({"application_headers", "expiration", "user_id"})
#: The outcome of a publish that the broker has confirmed. Any other outcome describes an error.
CONFIRMED: Final = "confirmed"

Report = Callable[[str], object]


@dataclass(frozen=True)
class Copy:
    """A message to publish. ``options`` has its route and properties, as arguments of kombu's ``publish``."""

    body: bytes | str
    headers: dict[str, Any]
    options: dict[str, Any]


def copy_of(message: Any, headers: dict[str, Any], route: tuple[str, str], **options: Any) -> Copy:
    """Return the received ``message`` with ``headers``, for the exchange and routing key in ``route``."""
    properties = {name: value for name, value in message.properties.items() if name not in _NOT_COPIED}
    properties |= {
        "exchange": route[0],
        "routing_key": route[1],
        "mandatory": True,  # or the broker would confirm a copy that reaches no queue
        "delivery_mode": 2,
        "content_type": message.content_type,
        "content_encoding": message.content_encoding,
        "compression": headers.get("compression"),  # kombu has decompressed the body
        "priority": message.properties.get("priority"),
    }
    # RabbitMQ could mistake the x-death headers of earlier delays for a dead-letter cycle.
    kept = {name: value for name, value in headers.items() if name not in x_death.BROKER_HEADERS}
    return Copy(message.body, kept, properties | options)


def _through_app(copy: Copy) -> None:
    with current_app.producer_or_acquire() as producer:
        producer.publish(copy.body, headers=copy.headers, retry=True, **copy.options)


def publish(copy: Copy, send: Callable[[Copy], None] = _through_app) -> str:
    """Call ``send``, which waits for the broker's confirm. Return `CONFIRMED`, or the error as text."""
    try:
        send(copy)
    except Exception as error:  # noqa: BLE001 - must affect only this message
        return f"{type(error).__name__}: {error}"
    return CONFIRMED


def move(
    copy: Copy,
    acknowledge: Callable[[], object],
    otherwise: Report,
    start: Callable[[Copy, Report], object] = lambda copy, report: report(publish(copy)),
) -> None:
    """Publish ``copy``. After the confirm, ``acknowledge`` the original; else call ``otherwise(problem)``.

    ``start`` runs `publish` and reports its outcome: by default in this thread, with the app's producer.
    """

    def settle(outcome: str) -> None:
        if outcome == CONFIRMED:
            acknowledge()
        else:
            otherwise(outcome)

    start(copy, settle)


class DeliveredTooOftenError(RuntimeError):
    """A task was redelivered too often: it kept requeueing itself, or losing its process or connection."""


class Delay:
    """Postpones a task by republishing its message with a delay of ``seconds`` (rounded up).

    ``reason`` is logged. ``boundary`` requeues the original message if publishing fails.

    Raises:
        DeliveredTooOftenError: the task's messages were redelivered more than 20 times in total.
    """

    def __init__(self, boundary: Boundary, request: Any, seconds: float, reason: str) -> None:
        old = request.message.headers
        deliveries = (old.get(DELIVERIES) or 0) + (old.get("x-delivery-count") or 0)
        if deliveries > _MAX_DELIVERIES:
            raise DeliveredTooOftenError(
                f"the task was redelivered {deliveries} times, and the limit is {_MAX_DELIVERIES};"
                " search the worker logs for its id to see why it never finished"
            )
        if request.expires:  # return in time to report the expiry
            seconds = min(seconds, request.expires.timestamp() - time.time() + 1)
        self._boundary, self._request, self._reason = boundary, request, reason
        self._headers, self.seconds = {**old, DELIVERIES: deliveries}, max(math.ceil(seconds), 1)
        if request.delivery_info.get("redelivered"):  # or a task that has already succeeded would run again
            self._headers[REDELIVERED] = True

    def execute(self, pool: Any) -> None:
        """Republish the task's message with a delay, as a job in ``pool``. The task itself does not run."""
        request, message, seconds = self._request, self._request.message, self.seconds
        logger.info("Task %s[%s] %s; delayed by %d s", request.name, request.id, self._reason, seconds)
        route = DELAY_EXCHANGE, delayed_key(seconds, message.delivery_info["routing_key"])
        copy = copy_of(message, self._headers, route)
        move(copy, self._acknowledge, self._requeue, functools.partial(self._start, pool))

    def _start(self, pool: Any, copy: Copy, report: Report) -> None:
        # The error boundary finds the request of a job through its callback.
        callback = MethodType(lambda _, outcome: report(outcome), self._request)
        pool.apply_async(
            publish,
            args=(copy,),
            accept_callback=lambda *_: None,
            callback=callback,
            error_callback=callback,
            timeout_callback=lambda *_, **__: report("the broker did not confirm it within the time limit"),
            soft_timeout=None,
            timeout=None,
            correlation_id=self._request.id,
        )

    def _acknowledge(self) -> None:
        counters.returns(named(self._request.message.delivery_info) or "", self.seconds)
        self._request.acknowledge()
        task_ready(self._request)
        due = time.time() + self.seconds
        self._request.send_event("task-rejected", requeue=True, due=due, detail=f"The task {self._reason}.")

    def _requeue(self, problem: str) -> None:
        if not self._request.acknowledged:
            self._boundary.abandon(self._request, OperationalError(f"cannot republish the task: {problem}"))


def to_queue(request: Any, queue: str, otherwise: Report, *, started: bool = False) -> None:
    """`move` the message of ``request`` to the end of ``queue``, in this thread.

    Unlike a requeue, this does not count towards the delivery limit. ``started`` says that the task has run.
    """
    message = request.message
    headers = dict(message.headers)
    if started or message.delivery_info.get("redelivered"):
        headers[REDELIVERED] = True
    expiration = max(request.expires.timestamp() - time.time(), 0) if request.expires else None
    copy = copy_of(message, headers, (EXCHANGE, queue), timeout=_TIMEOUT, expiration=expiration)

    def acknowledge() -> None:
        message.ack_log_error(logger, request.connection_errors)
        request.send_event("task-rejected", requeue=True)

    move(copy, acknowledge, otherwise)
