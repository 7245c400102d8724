"""Chooses the connection of each call: a pooled one if the call is alone, and otherwise a shared `Line`.

A script or a prefork process thus needs no thread, and pays for no switch to one. Celery builds and
serializes the message in the caller either way, and the call returns after its own confirm.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import threading
import time
from collections.abc import Callable
from types import BuiltinFunctionType
from typing import Any, Final

from celery import Celery
from celery.backends.base import Backend
from celery.utils.log import get_logger
from kombu.exceptions import LimitExceeded

from clusterkit.runtime.compat.amqp.publishing import Pool
from clusterkit.runtime.compat.app import call_path
from clusterkit.runtime.contract import size_limits
from clusterkit.runtime.contract.queues import DELAY
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.publish import connecting, frames
from clusterkit.runtime.core.publish.deadline import timeout_error
from clusterkit.runtime.core.publish.line import Call, Line, Outcome
from clusterkit.runtime.core.publish.pipeline import Message
from clusterkit.runtime.core.publish.producer import AMQP

logger = get_logger(__name__)

#: The bytes of a body from which a message takes a second line, so that small ones do not wait for it.
_LARGE: Final = 2**17
#: The number of ``send_task``'s parameters before ``producer``.
_BEFORE_PRODUCER: Final = 6


def send_task(send: Callable[..., Any], app: Celery, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Call ``send``, Celery's ``send_task``, with a `SharingProducer` if the call is not alone."""
    if len(args) > _BEFORE_PRODUCER or has_own_connection(options):
        return send(app, *args, **options)
    if not options.get("retries"):  # a retry has no other way to be sent
        with contextlib.suppress(RuntimeError):
            asyncio.get_running_loop()
            _advise()
    pool = app.amqp.producer_pool
    if type(pool) is not Pool:
        return send(app, *args, **options)
    call = object()
    try:
        pool.calls.add(call)
        if (len(pool.calls) > 1 or pool.is_in_use()) and can_share(app, pool):
            options["producer"] = SharingProducer(app, pool)
        return send(app, *args, **options)
    finally:
        pool.calls.discard(call)


@functools.cache
def _advise() -> None:
    logger.warning(
        "delay() blocks the running event loop until the broker has confirmed the task;"
        " use `await clusterkit.runtime.aio.send(task.s(...))`"
        " (docs/howto/frameworks.md#send-and-wait-with-asyncio)"
    )


def has_own_connection(options: dict[str, Any]) -> bool:
    """Return whether the ``options`` of a call name the producer or the connection to use."""
    return bool(options.get("producer") or options.get("connection") or options.get("publisher"))


def can_share(app: Celery, pool: Pool) -> bool:
    """Return whether a line would bypass no code of ``app``, and its result backend needs no channel."""
    amqp: Any = type(app.amqp)
    return (
        amqp.Producer is AMQP.Producer
        and pool.connections.connection.transport.driver_type == "amqp"
        and type(app.backend).on_task_call is Backend.on_task_call
        and call_path.has_stock_publish()
    )


class Publish:
    """A serialized message of ``app``, on its way through a line. ``seconds`` is its deadline, if any."""

    def __init__(  # noqa: PLR0913
        self,
        app: Celery,
        pool: Pool,
        captured: frames.Captured,
        message: Message,
        seconds: float | None,
        *,
        retry: bool,
    ) -> None:
        self.captured, self.message = captured, message
        self._app, self._pool, self._seconds, self._retry = app, pool, seconds, retry
        self._give_up_at = time.monotonic() + (seconds or math.inf)
        frames.check_size(self.message, captured.content.headers.get("task"), size_limits.largest(app))
        # A greenlet runs only while its native thread does, so each such thread needs its own line.
        thread = 0 if isinstance(time.sleep, BuiltinFunctionType) else threading.get_native_id()
        key = (thread, len(self.message.body) >= _LARGE)
        self.line: Line = pool.lines.get(key) or pool.lines.setdefault(key, _new_line(app))

    def with_message(self, message: Message, captured: frames.Captured | None = None) -> Publish:
        """Return the publish of ``message``, a copy of this one's template, with a deadline of its own."""
        captured = captured or self.captured
        return Publish(self._app, self._pool, captured, message, self._seconds, retry=self._retry)

    def start(self, notify: Callable[[], object]) -> Call:
        """Queue the message on the line, whose thread calls ``notify`` when the call has an outcome."""
        captured = self.captured
        declare = tuple(entity for entity in captured.declare if not getattr(entity, "no_declare", False))
        destination = (captured.exchange, DELAY.sub("", captured.routing_key), declare)
        call = Call(self.message, destination, self._give_up_at if self._retry else 0, notify)
        if captured.is_immediate or not all(entity.can_cache_declaration for entity in declare):
            call.end(Outcome.HANDED_BACK)
        else:
            self.line.add(call)
        return call

    def seconds_left(self) -> float | None:
        """Return the seconds until the deadline, or None if there is none."""
        return self._seconds and max(self._give_up_at - time.monotonic(), 0.01)

    def finish(self, call: Call, outcome: Outcome | None) -> None:
        """Return if ``outcome`` is a confirm. Publish a call that was handed back on a pooled connection.

        Raises:
            PublishTimeoutError: no confirm arrived in time. The broker may still have the message.
        """
        if outcome is Outcome.HANDED_BACK:
            self._publish_alone()
        elif outcome is not Outcome.CONFIRMED:
            refusal = None if call.was_written else call.problem
            problem = call.problem or TimeoutError("timed out")
            raise timeout_error(problem, refusal, self._seconds, of_task=True) from problem

    def _publish_alone(self) -> None:
        captured = self.captured
        options = dict(captured.content.properties)
        if self.message.headers:
            options |= {"application_headers": dict(self.message.headers), "correlation_id": self.message.id}
        if expiration := options.get("expiration"):
            options["expiration"] = int(expiration) / 1000
        try:
            acquired = self._pool.acquire(block=True, timeout=self.seconds_left())
        except LimitExceeded as error:
            raise timeout_error(TimeoutError(), None, self._seconds, of_task=True) from error
        with acquired as producer:
            producer.publish(
                self.message.body,
                captured.routing_key,
                exchange=captured.exchange,
                mandatory=captured.is_mandatory,
                immediate=captured.is_immediate,
                declare=captured.declare,
                headers=options.pop("application_headers"),
                retry=self._retry,
                timeout=self.seconds_left(),
                **options,
            )


def _new_line(app: Celery) -> Line:
    connection, setting = app.connection_for_write(), app.conf.get
    has_other_nodes = connecting.has_other_nodes(connection, setting("clusterkit_cluster_file"))
    return Line(connection, setting("clusterkit_publish_deadline"), has_other_nodes=has_other_nodes)


class SharingProducer(frames.CapturingProducer):
    """The producer of one call, which publishes through a line of ``pool``."""

    is_announced = False

    def __init__(self, app: Celery, pool: Pool) -> None:
        super().__init__(pool.connections.connection)
        self.app, self._pool = app, pool

    def serialize(self, body: Any, *args: Any, **options: Any) -> Publish:
        """Return the message that `publish` would send."""
        seconds = options.get("timeout") or self.app.conf.get("clusterkit_publish_deadline")
        super().publish(body, *args, **options)
        captured, retry = self.captured.pop(), bool(options.get("retry"))
        return Publish(self.app, self._pool, captured, captured.encoded(0), seconds, retry=retry)

    def publish(self, body: Any, *args: Any, **options: Any) -> None:
        """Publish ``body``, and wait for the confirm. The errors are those of a pooled producer."""
        publish = self.serialize(body, *args, **options)
        ended = threading.Lock()
        ended.acquire()
        with server_waits.request():
            call = publish.start(ended.release)
            try:
                publish.line.wake()
                ended.acquire(timeout=publish.seconds_left() or -1)
            finally:
                call.is_withdrawn = True
            publish.finish(call, call.outcome)
