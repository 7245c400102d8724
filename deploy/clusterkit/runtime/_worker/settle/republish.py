"""Postpones a task that has to wait, e.g. for a rate limit, by sending it back to the broker with a delay.

The worker's pool publishes a copy of the message to the broker's delay queues. The original is acknowledged
once the broker has confirmed the copy, so a crash in between can duplicate the task, but not lose it.
"""

from __future__ import annotations

import math
import time
from types import MethodType
from typing import TYPE_CHECKING, Any, Final

from celery import current_app
from celery.utils.log import get_logger
from celery.worker.state import task_ready
from kombu.exceptions import OperationalError

from clusterkit.runtime._compat.delays import delayed_key
from clusterkit.runtime.contract import x_death
from clusterkit.runtime.contract.counters import counters
from clusterkit.runtime.contract.headers import DELIVERIES, REDELIVERED
from clusterkit.runtime.contract.queues import DELAY_EXCHANGE, EXCHANGE, named

if TYPE_CHECKING:
    from clusterkit.runtime._worker.protocols import Boundary

logger = get_logger(__name__)

#: The default `delivery_limit`. A worker does not know a queue's actual limit.
_MAX_DELIVERIES: Final = 20
#: Seconds to wait for the broker's confirmation in `to_queue`.
_TIMEOUT: Final = 10.0
#: Message properties that are dropped, or passed separately, when republishing.
_NOT_COPIED: Final = frozenset(
    {"application_headers", "content_type", "content_encoding", "delivery_mode", "expiration", "user_id"}
)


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
        properties = properties_of(message)
        properties["routing_key"] = delayed_key(seconds, message.delivery_info["routing_key"])
        pool.apply_async(
            publish,
            args=(message.body, self._headers, properties),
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
            counters.returns(named(request.message.delivery_info) or "", self.seconds)
            request.acknowledge()
            task_ready(request)

    def _failed(self, request: Any, problem: Any, *_: Any) -> None:
        """Requeue the original message of ``request``, because republishing it with a delay has failed."""
        if not request.acknowledged:
            self._boundary.abandon(request, OperationalError(f"cannot republish the task: {problem}"))


def to_queue(request: Any, queue: str, *, started: bool = False) -> str:
    """Publish a copy of the message of ``request`` to ``queue``. Return "" on success, or the error as text.

    Unlike a requeue, this does not count towards the delivery limit. ``started`` says that the task has run.
    """
    message = request.message
    headers = dict(message.headers)
    if started or message.delivery_info.get("redelivered"):
        headers[REDELIVERED] = True
    options = {"exchange": EXCHANGE, "routing_key": queue, "timeout": _TIMEOUT}
    if request.expires:
        options["expiration"] = max(request.expires.timestamp() - time.time(), 0)
    return publish(message.body, headers, properties_of(message) | options)


def properties_of(message: Any) -> dict[str, Any]:
    """Return the AMQP properties for republishing ``message``. The caller must add a ``routing_key``."""
    properties = {name: value for name, value in message.properties.items() if name not in _NOT_COPIED}
    return properties | {
        "content_type": message.content_type,
        "content_encoding": message.content_encoding,
        "priority": message.properties.get("priority"),
    }


def publish(body: bytes | str, headers: dict[str, Any], properties: dict[str, Any]) -> str:
    """Publish a message. Return "" on success, or the error as text.

    Unless ``properties`` names an ``exchange``, the message goes to the broker's delayed delivery queues.
    """
    # RabbitMQ could mistake the x-death headers of earlier delays for a dead-letter cycle.
    kept = {name: headers[name] for name in headers.keys() - x_death.BROKER_HEADERS}
    try:
        with current_app.producer_or_acquire() as producer:
            producer.publish(
                body,
                headers=kept,
                compression=kept.get("compression"),
                delivery_mode="persistent",
                mandatory=True,
                retry=True,
                **{"exchange": DELAY_EXCHANGE} | properties,
            )
    except Exception as error:  # noqa: BLE001 - the caller requeues the message
        return f"{type(error).__name__}: {error}"
    return ""
