"""Lets a pool process parse and report a short task, so that the main process only forwards bytes.

The main process reads the task's name from a `Delivery` and queues the delivery in `batches`. A pool process
then does what Celery does in the main process (`parse`). After a success, the main process only acknowledges
the message and adds the prepared events and counts (`FastPath.finish`). For anything else, such as a failure,
a long run or a control command, it builds Celery's ``Request`` after all (`FastPath.request_of`).
"""

from __future__ import annotations

import functools
import json
import logging
import time
from dataclasses import dataclass
from json.encoder import encode_basestring_ascii as quoted
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from celery import bootsteps, signals
from celery.app import trace
from celery.utils.imports import symbol_by_name
from celery.utils.log import get_logger
from celery.worker import state, strategy
from kombu.serialization import loads

from clusterkit.runtime._compat import prefork, task_log, wire
from clusterkit.runtime._compat.events import BufferedDispatcher
from clusterkit.runtime._config.counters import SENT, counters
from clusterkit.runtime._worker import validation
from clusterkit.runtime._worker.lifecycle import Lifecycle, Request, is_stopping

if TYPE_CHECKING:
    from collections.abc import Collection

    from clusterkit.runtime._compat.wire import Delivery

logger = get_logger(__name__)

#: Key in ``inspect stats``: `FastPath.stats`.
STATS: Final = "clusterkit_fast_path"
#: The events of a successful task: received, started and succeeded.
_EVENTS: Final = 3

#: A successful task's display name, its seconds from publish to start (if known), and its events as JSON.
Summary = tuple[str, float | None, str]


class Shared(NamedTuple):
    """What a pool process must know about the worker to `parse` the messages of one batch."""

    accept: Collection[str] | None
    with_events: Collection[str]
    """The names of the tasks that send events."""
    event_fields: str
    """The fields that all events have, as JSON without braces."""
    clock: int
    """The first of the values of the worker's logical clock that are reserved for this batch."""


class FastPath:
    """The main process's side of the fast path of a prefork ``consumer``."""

    def __init__(self, consumer: Lifecycle) -> None:
        self._consumer = consumer
        self._finished = 0

    def obstacle(self, task: Any) -> str:
        """Return why the main process must parse every message of ``task``, or "" if it need not."""
        consumer = self._consumer
        events = consumer.event_dispatcher
        obstacles = {
            "a custom Request": task.Request is not Request,
            "a custom Strategy": _resolved(task.Strategy) is not strategy.default,
            "a rate limit": consumer.task_buckets[task.name],
            "early acknowledgement": not task.acks_late,
            "a soft time limit": task.soft_time_limit or prefork.inner(consumer.pool).soft_timeout,
            "a receiver of task_received": signals.task_received.receivers or consumer.on_task_message,
            "a custom consumer": type(consumer).create_task_handler is not Lifecycle.create_task_handler,
            "custom events": events
            and (not isinstance(events, BufferedDispatcher) or events.serializer != "json"),
            "classic queues": consumer.qos_global,
            "the log level DEBUG": strategy.logger.isEnabledFor(logging.DEBUG),
        }
        return next((name for name, applies in obstacles.items() if applies), "")

    def stats(self) -> dict[str, Any]:
        """Return the number of tasks that `finished` on the fast path, and task name -> `obstacles`."""
        tasks = self._consumer.app.tasks.items()
        found = {name: why for name, task in tasks if (why := self.obstacle(task))}
        return {"finished": self._finished, "obstacles": found}

    def task_named(self, name: str) -> Any:
        """Return the task ``name`` if its messages can take the fast path now, or else None."""
        task = self._consumer.app.tasks.get(name)
        is_running = self._consumer.blueprint.state == bootsteps.RUN and not is_stopping()
        return task if task and is_running and not self.obstacle(task) else None

    def shared(self, batch: list[Any]) -> Shared:
        """Return the argument of `parse` for the messages in ``batch``."""
        consumer, events = self._consumer, self._consumer.event_dispatcher
        fields, clock = events.reserve(_EVENTS * len(batch)) if events else ("", 0)
        names = {each.type for each in batch if fields and each.task.send_events}
        return Shared(consumer.task_consumer.accept, names, fields, clock)

    def finish(self, delivery: Delivery, seconds: float, summary: Summary) -> bool:
        """Acknowledge and report a success. Return False if that needs a request, as during a shutdown."""
        if not self._consumer.defer_ack(delivery):
            return False
        name, waited, events = summary
        self._finished += 1
        state.total_count[name] += 1
        state.all_total_count[0] += 1
        counters.started(delivery.type, waited, redelivered=False)
        counters.succeeded(delivery.type, seconds)
        if events and self._consumer.event_dispatcher:
            self._consumer.event_dispatcher.send_encoded(events, _EVENTS)
        return True

    def request_of(self, delivery: Delivery) -> Request | None:
        """Return a reserved request for ``delivery``, or None if `parse` declines such a message.

        Celery's strategy cannot build the request, because the task may already have run.
        """
        consumer = self._consumer
        try:
            message = delivery.parse()
            _check(message, delivery.type)
            request = Request(
                message,
                on_ack=functools.partial(consumer.call_soon, message.ack_log_error),
                on_reject=functools.partial(consumer.call_soon, message.reject_log_error),
                app=consumer.app,
                hostname=consumer.hostname,
                eventer=consumer.event_dispatcher,
                task=delivery.task,
                connection_errors=consumer.connection_errors,
                utc=consumer.app.uses_utc_timezone(),
            )
        except Exception:  # noqa: BLE001 - the usual path reports it
            return None
        delivery.replace_with(message)
        request.defer_ack = consumer.defer_ack
        state.task_reserved(request)
        try:
            if not delivery.is_logged:
                task_log.received.log([message])
            arrived = time.time() - time.monotonic() + delivery.arrived
            request.send_event("task-received", timestamp=arrived, **_received_fields(message.headers))
        except Exception:
            logger.exception("cannot report the arrival of task %s[%s]", request.name, request.id)
        return request


class FastPathStep(bootsteps.StartStopStep):
    """Bootstep that adds `FastPath.stats` to ``inspect stats``."""

    def info(self, consumer: Lifecycle) -> dict[str, Any]:
        """Return the statistics, if the worker has a fast path."""
        return {STATS: consumer.fast_path.stats()} if consumer.batches else {}


_resolved: Final = functools.cache(symbol_by_name)


@dataclass(slots=True)
class Call:
    """A message that a pool process has parsed. The first three fields are those of kombu's message."""

    headers: dict[str, Any]
    payload: Any
    delivery_info: dict[str, Any]
    properties: dict[str, Any]
    events: tuple[str, str, str] | None = None
    """The JSON text of the task's events, around the values that are known only after it has run."""


def parse(shared: Shared, jobs: list[tuple[Any, ...]]) -> list[Any]:
    """Replace each unparsed message in ``jobs`` with a `Call`, and log its arrival. For a pool process.

    None stands for a declined message, which is invalid or needs the main process.
    """
    calls = [_parse(shared, *job[:4]) if isinstance(job[1], bytes) else job for job in jobs]
    offset, unlogged = time.time() - time.monotonic(), []
    for position, (job, call) in enumerate(zip(jobs, calls, strict=True)):
        if type(call) is Call:
            name, _, _, _, arrived, is_logged = job
            if not is_logged:
                unlogged.append(call)
            if name in shared.with_events:
                call.events = _events(shared, position, call.headers, arrived + offset)
    task_log.received.log(unlogged)
    return calls


def _parse(shared: Shared, name: str, header: bytes, body: bytes, route: dict[str, str]) -> Call | None:
    try:
        properties, text = wire.decode(header, body)
        payload = loads(
            text, properties.get("content_type"), properties.get("content_encoding"), shared.accept
        )
        delivery_info = {**route, "priority": properties.get("priority"), "redelivered": False}
        call = Call(properties["application_headers"], payload, delivery_info, properties)
        _check(call, name)
    except Exception:  # noqa: BLE001 - the usual path reports it
        return None
    return call


def _events(shared: Shared, position: int, headers: dict[str, Any], arrived: float) -> tuple[str, str, str]:
    common = f'{{{shared.event_fields},"uuid":{quoted(headers["id"])},"clock":'
    clock, fields = shared.clock + _EVENTS * position, json.dumps(_received_fields(headers))
    return (
        f'{common}{clock},"type":"task-received","timestamp":{arrived:.6f},{fields[1:]}',
        f'{common}{clock + 1},"type":"task-started","timestamp":',
        f'{common}{clock + 2},"type":"task-succeeded","timestamp":',
    )


def run(call: Call) -> tuple[Any, Summary | None]:
    """Run a task in a pool process. Return the result of Celery's tracer, and the summary of a success."""
    headers, properties = call.headers, call.properties
    request = {  # as in `Request.__init__`; the tracer adds the arguments and the host name
        **headers,
        "properties": properties,
        "reply_to": properties.get("reply_to"),
        "correlation_id": properties.get("correlation_id"),
        "delivery_info": call.delivery_info,
    }
    name, sent, started = headers.get("shadow") or headers["task"], headers.get(SENT), time.time()
    result = trace.fast_trace_task(headers["task"], headers["id"], request, call.payload, None, None)
    failed, text, seconds = result
    if failed or seconds is None:
        return result, None
    events = ""
    if call.events:
        received, start, success = call.events
        events = (
            f"{received},{start}{started:.6f}}},"
            f'{success}{time.time():.6f},"result":{quoted(text)},"runtime":{seconds}}}'
        )
    return result, (name, None if sent is None else max(started - sent, 0.0), events)


def _check(message: Any, name: str) -> None:
    """Raise unless ``message`` is what its bytes suggested: a valid, immediate call of task ``name``."""
    validation.check(message)
    get = message.headers.get
    is_special = get("eta") or get("expires") or get("compression") or any(get("timelimit") or ())
    if is_special or get("task") != name or isinstance(message.payload, dict):
        raise ValueError("the message needs the main process")


def _received_fields(headers: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of the event ``task-received``, as in `celery.worker.strategy.default`."""
    get = headers.get
    return {
        "name": get("shadow") or get("task"),
        "args": get("argsrepr", ""),
        "kwargs": get("kwargsrepr", ""),
        "root_id": get("root_id"),
        "parent_id": get("parent_id"),
        "retries": get("retries", 0),
        "eta": None,
        "expires": None,
    }
