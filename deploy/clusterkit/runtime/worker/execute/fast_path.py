"""Implements the fast path, on which a prefork worker's main process does not parse the message.

The main process reads only the task's name, and passes the raw message to a pool process, which parses it and
runs the task. If the task succeeds, the main process just acknowledges the message, sends the task's events
and updates its counters. The main process builds Celery's ``Request`` only when it needs one, for example
because the task fails, runs for a long time or is the subject of a control command.

On gevent and eventlet, `worker.lazy_requests` uses the same parts within one process.
"""

from __future__ import annotations

import functools
import json
import logging
import time
from dataclasses import dataclass, field
from json.encoder import encode_basestring_ascii as quoted
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from celery import bootsteps, signals
from celery.app import app_or_default
from celery.app.trace import fast_trace_task
from celery.utils.imports import symbol_by_name
from celery.utils.log import get_logger
from celery.worker import state, strategy
from kombu.serialization import loads

from clusterkit.runtime.compat.amqp import wire
from clusterkit.runtime.compat.monitoring.events import BufferedDispatcher, GreenDispatcher
from clusterkit.runtime.compat.worker import prefork, task_log, tracer
from clusterkit.runtime.contract import custom_properties, priority_order
from clusterkit.runtime.contract.attempts import FIELD, Attempt, Link, State
from clusterkit.runtime.contract.counters import Histogram
from clusterkit.runtime.contract.headers import ENTRY
from clusterkit.runtime.contract.queues import DELAY, hide_delay
from clusterkit.runtime.core.task_counters import sender_of
from clusterkit.runtime.masking import masker
from clusterkit.runtime.worker.execute import hand_over, runs
from clusterkit.runtime.worker.protocols import Connected, PoolOwner
from clusterkit.runtime.worker.receive import validation
from clusterkit.runtime.worker.records import Outcome, ParsedJob, Summary
from clusterkit.runtime.worker.settle import deferral, ending

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from clusterkit.runtime.contract.replies import FastPathUse, Stats

logger = get_logger(__name__)

#: Seconds until the fast path notices a change that the app makes by itself, such as a new signal receiver.
_RECHECK_INTERVAL: Final = 1.0
_resolved: Final = functools.cache(symbol_by_name)
#: The events of a successful task: received, started and succeeded.
_EVENTS: Final = 3


class _Consumer(Connected, PoolOwner, Protocol):
    event_dispatcher: Any
    on_task_message: set[Any]
    qos_global: bool
    admission: Any
    fast_path: FastPath
    fast_path_count: int
    batches: Any
    lazy_requests: Any

    def has_custom_handler(self) -> bool: ...

    def defer_ack(self, message: Any) -> bool: ...

    def request_options(self, message: Any) -> dict[str, Any]: ...


class FastPath(dict[str, Any]):
    """A cache of the tasks whose messages the worker's main process can pass to the pool unparsed.

    Maps a task's name to the task if it qualifies, and otherwise to None. Call ``clear`` before changing a
    task option that can disqualify a task, such as its rate limit. Tasks whose ``Request`` is not
    ``request_class`` do not qualify.
    """

    def __init__(self, consumer: _Consumer, request_class: type) -> None:
        self._consumer, self._request_class = consumer, request_class
        if consumer.hub or consumer.pool.is_green:
            consumer.timer.call_repeatedly(_RECHECK_INTERVAL, self.clear)

    def __missing__(self, name: str) -> Any:
        task = self._consumer.app.tasks.get(name)
        self[name] = task if task and not self.obstacle(task) else None
        return self[name]

    def obstacle(self, task: Any) -> str:
        """Return the feature, such as "a rate limit", that excludes ``task`` from the fast path, or "".

        On the fast path, the worker's main process passes messages to a pool process without parsing them.
        """
        consumer = self._consumer
        events = consumer.event_dispatcher
        node_limit = not consumer.pool.is_green and prefork.inner(consumer.pool).soft_timeout
        obstacles = {
            "a custom Request": task.Request is not self._request_class,
            "a custom Strategy": _resolved(task.Strategy) is not strategy.default,
            "early acknowledgement": not task.acks_late,
            "a soft time limit": task.soft_time_limit or node_limit,
            "a receiver of task_received": signals.task_received.receivers or consumer.on_task_message,
            "a custom consumer": consumer.has_custom_handler(),
            "custom events": events
            and (not isinstance(events, BufferedDispatcher | GreenDispatcher) or events.serializer != "json"),
            "classic queues": consumer.qos_global,
            "the log level DEBUG": strategy.logger.isEnabledFor(logging.DEBUG),
        }
        reason = next((name for name, applies in obstacles.items() if applies), "")
        return consumer.admission.obstacle(task.name) or reason

    def stats(self) -> FastPathUse:
        """Return statistics on the fast path, on which a pool process parses the messages."""
        tasks = self._consumer.app.tasks.items()
        obstacles = {name: why for name, task in tasks if (why := self.obstacle(task))}
        return {"finished": self._consumer.fast_path_count, "obstacles": obstacles}

    def request_of(self, delivery: wire.Delivery) -> Any:
        """Build a Celery ``Request`` from the unparsed message ``delivery``, and report it as received.

        The task is added to the worker's reserved tasks, but is not run. Return None if the message is
        invalid or cannot run immediately, for example because it has an ETA.
        """
        request: Any = object.__new__(self._request_class)
        try:
            message = delivery.parse()
            validation.check(message)
            check_immediate(message, delivery.type)
            self.initialize(request, delivery, message)
        except Exception:  # noqa: BLE001 - the usual path reports it
            return None
        state.task_reserved(request)
        try:
            if not delivery.is_logged:
                task_log.received.log([message])
            arrived = time.time() - time.monotonic() + delivery.arrived
            request.send_event("task-received", timestamp=arrived)
        except Exception:
            logger.exception("cannot report the arrival of task %s[%s]", request.name, request.id)
        return request

    def initialize(self, request: Any, delivery: wire.Delivery, message: Any) -> None:
        """Initialize the new ``request`` with ``message``, which takes the place of ``delivery``."""
        consumer = self._consumer
        options = consumer.request_options(message)
        request.__init__(message, task=delivery.task, utc=consumer.app.uses_utc_timezone(), **options)
        delivery.replace_with(message)
        request.defer_ack = consumer.defer_ack


class FastPathStep(bootsteps.StartStopStep):
    """Bootstep that makes ``inspect stats`` show how many messages bypassed parsing in the main process."""

    def info(self, consumer: _Consumer) -> Stats:
        """Return the ``inspect stats`` entries on the fast path and on the results stored in groups.

        Return {} if this worker's pool or profile has no fast path.
        """
        if not (consumer.batches or consumer.lazy_requests):
            return {}
        stats: Stats = {"clusterkit_fast_path": consumer.fast_path.stats()}
        if commits := consumer.batches and consumer.batches.commits:
            tasks = consumer.app.tasks.items()
            obstacles = {name: why for name, task in tasks if (why := hand_over.obstacle(task))}
            stats["clusterkit_group_commit"] = {"finished": commits.count, "obstacles": obstacles}
        return stats


# What `batches` sends to a pool process, what runs there, and what comes back.


class Shared(NamedTuple):
    """The settings that a pool process needs to decode a batch of messages and build their task events."""

    accept: Collection[str] | None
    with_events: Collection[str]
    """The names of the tasks that send events."""
    event_fields: str
    """The fields that all events have, as JSON without braces."""
    clock: int
    """The first of the values of the worker's logical clock that are reserved for this batch."""


def shared_state(
    accept: Collection[str] | None, events: Any, deliveries: Sequence[wire.Delivery], size: int
) -> Shared:
    """Return the settings that are sent to a pool process with a batch of ``size`` tasks.

    The process uses them to decode the batch's unparsed ``deliveries``, and to create their events.
    ``accept`` lists the accepted content types. ``events`` is the worker's event dispatcher, whose logical
    clock is advanced for those events.
    """
    if not (events and events.enabled and (not events.groups or "task" in events.groups)):
        return Shared(accept, (), "", 0)
    count = _EVENTS * size
    clock = events.clock.adjust(events.clock.value + count) - count
    with_events = {delivery.type for delivery in deliveries if delivery.task.send_events}
    return Shared(accept, with_events, events.common_fields, clock)


def job_of(delivery: wire.Delivery) -> tuple[Any, ...]:
    """Return the first fields of the `Call` for ``delivery``. Only its first job logs its arrival."""
    is_logged, delivery.is_logged = delivery.is_logged, True
    return delivery.type, delivery.header, delivery.body, delivery.route, delivery.arrived, is_logged


@dataclass(slots=True)
class Call:
    """A task message on the fast path. The first fields are those of `job_of`, and `parse` sets the others.

    ``headers``, ``payload``, ``delivery_info`` and ``properties`` are as in kombu's ``Message``.
    """

    name: str
    header: bytes
    body: Any
    """Bytes, and later their text if they have an encoding."""
    route: dict[str, str]
    arrived: float
    is_logged: bool
    clock: int
    """The logical clock of its first event."""
    headers: dict[str, Any] = field(init=False)
    payload: Any = field(init=False)
    delivery_info: dict[str, Any] = field(init=False)
    properties: dict[str, Any] = field(init=False)
    attempt: Attempt = field(init=False)
    request: dict[Any, Any] = field(init=False)
    """The fields from which Celery's tracer creates ``task.request``."""
    described: dict[str, Any] | None = None
    """The fields of `task-received`, if the task sends events."""
    received_event: str = ""
    """The event `task-received` as JSON, or "" if the task sends no events."""
    started_prefix: str = ""
    """The JSON text of `task-started`, up to the values that are known only after the task has started."""
    succeeded_prefix: str = ""
    """The same for `task-succeeded`."""
    secrets: masker.Secrets = masker.NO_SECRETS
    """The secrets in the arguments, which are collected before the task can change them."""

    def start(self, now: float) -> None:
        """Record that the task starts at the Unix time ``now``."""
        attempt = self.attempt
        attempt.started = now
        attempt.waited = None if attempt.sent is None else max(now - attempt.sent, 0.0)

    def summary(self, result: runs.Result, secrets: masker.Secrets) -> Summary:
        """Return the summary of a task that has just succeeded, with ``secrets`` masked in its result."""
        _, text, runtime = result
        headers, attempt, usage = self.headers, self.attempt, result.usage
        metrics = self.name, headers.get("shadow") or self.name, sender_of(headers), attempt.waited, runtime
        if not self.received_event:
            return Summary(*metrics)
        return Summary(
            *metrics,
            self.received_event,
            self.started_prefix,
            self.succeeded_prefix,
            attempt.started or 0.0,
            time.time(),
            usage.cpu,
            usage.memory,
            masker.masked(text, secrets),
        )


def started_event(prefix: str, started: float) -> str:
    """Return the event `task-started` as JSON. ``prefix`` is `Call.started_prefix`."""
    return f"{prefix}{started:.6f}}}"


def succeeded_event(summary: Summary) -> str:
    """Return the event `task-succeeded` as JSON."""
    waited = "" if summary.waited is None else f',"waited":{summary.waited:.6f}'
    used = "" if summary.cpu is None else f',"cpu":{summary.cpu:.6f},"memory":{summary.memory}'
    return (
        f'{summary.succeeded_prefix},"started":{summary.started:.6f}{waited}{used}}},'
        f'"timestamp":{summary.ended:.6f},"result":{quoted(summary.result)},"runtime":{summary.runtime}}}'
    )


def parse(shared: Shared, jobs: list[tuple[Any, ...]]) -> list[Any]:
    """Decode the task messages that a pool process was sent, and log them as received.

    Return one item per job, in order: a `Call`, or None if the main process must handle the message, for
    example because it is invalid or has an ETA. A `ParsedJob` is returned unchanged.
    """
    calls: list[Any] = [
        job if type(job) is ParsedJob else Call(*job, shared.clock + _EVENTS * position)  # type: ignore[call-arg]
        for position, job in enumerate(jobs)
    ]
    # Applying each step to all messages before the next step measured a quarter faster.
    for step in (_decode, _load, _validate, _check, _prepare, _describe, _encode):
        for position, call in enumerate(calls):
            try:
                if type(call) is Call:
                    step(call, shared)
            except Exception:  # noqa: BLE001 - the usual path reports it
                calls[position] = None
    task_log.received.log([call for call in calls if type(call) is Call and not call.is_logged])
    return calls


def _decode(call: Call, _: Shared) -> None:
    call.properties, call.body = wire.decode(call.header, call.body)
    call.headers = call.properties["application_headers"]


def _load(call: Call, shared: Shared) -> None:
    get = call.properties.get
    call.payload = loads(call.body, get("content_type"), get("content_encoding"), shared.accept)
    call.delivery_info = {**call.route, "priority": get("priority"), "redelivered": False}
    if DELAY.match(call.route.get("routing_key") or ""):
        hide_delay(call.delivery_info)  # a deferred message has no ETA


def _validate(call: Call, _: Shared) -> None:
    validation.check(call)


def _check(call: Call, _: Shared) -> None:
    check_immediate(call, call.name)


def _prepare(call: Call, _: Shared) -> None:
    headers, properties = call.headers, call.properties
    call.attempt = ending.received(headers, call.payload, tracer.node_name(), redelivered=False)
    call.request = request = {  # as in `Request.__init__`; the tracer adds the arguments and the host name
        **headers,
        "properties": properties,
        "reply_to": properties.get("reply_to"),
        "correlation_id": properties.get("correlation_id"),
        "delivery_info": call.delivery_info,
    }
    if custom_properties.HEADER in headers:
        custom_properties.unpack(request, headers)
    if priority_order.HEADER in headers:
        priority_order.restore(request, headers)


def _describe(call: Call, shared: Shared) -> None:
    call.secrets = masker.secrets(call.headers, call.payload)
    if call.name in shared.with_events:
        routing_key = call.delivery_info.get("routing_key")
        call.described = masker.described(call.headers, routing_key, call.payload, call.secrets)


def _encode(call: Call, shared: Shared) -> None:
    if not (described := call.described):
        return
    published = described.pop("published") or "null"
    common = f'{{{shared.event_fields},"uuid":{quoted(call.headers["id"])},"published":{published},"clock":'
    attempt, arrived = call.attempt, time.time() - time.monotonic() + call.arrived
    own = _attempt_fields(attempt.node, attempt.release, attempt.retries, attempt.links)
    fields = f'"timestamp":{arrived:.6f},{json.dumps(described)[1:]}'
    call.received_event = f'{common}{call.clock},"type":"task-received",{own}"{State.RECEIVED}"}},{fields}'
    call.started_prefix = f'{common}{call.clock + 1},"type":"task-started","timestamp":'
    call.succeeded_prefix = f'{common}{call.clock + 2},"type":"task-succeeded",{own}"{State.SUCCESS}"'


@functools.lru_cache
def _attempt_fields(node: str, release: str, retries: int, links: tuple[Link, ...]) -> str:
    """Return the JSON text of an event's attempt, up to the value of its state."""
    own = Attempt(State.RECEIVED, node, release, retries, links=links).to_event()[FIELD]
    del own["state"]
    return f'"{FIELD}":{json.dumps(own)[:-1]},"state":'


def execute(call: Call) -> Outcome:
    """Run a task in a pool process, and return its outcome, which has a summary if the task has succeeded.

    Work between two tasks takes up to three times as long as in a loop of its own, so `parse` and `total`
    do as much of it as they can.
    """
    call.request[masker.Secrets] = call.secrets  # `wrappers` removes it; no header can have this key
    call.start(time.time())
    result = runs.in_pool_process(
        fast_trace_task, call.name, call.headers["id"], call.request, call.payload, None, None
    )
    if result.runtime is None:
        return Outcome(result)
    return Outcome(runs.packed(result), call.summary(result, masker.running.get()))


class Totals(NamedTuple):
    """The metrics and events of a batch's successful tasks, summed up for the main process to report."""

    names: dict[str, int]
    """The number of tasks by display name."""
    durations: dict[str, tuple[Histogram, Histogram]]
    """The waits and the run times by task name."""
    events: str
    """The events of all tasks, as JSON objects with commas between them."""
    senders: dict[tuple[str, str], int]
    """The number of tasks by `sender_of` and task name."""


def total(summaries: list[Summary]) -> Totals:
    """Combine the counts, durations and events of a batch's successful tasks, one `Summary` per task."""
    names: dict[str, int] = {}
    durations: dict[str, tuple[Histogram, Histogram]] = {}
    senders: dict[tuple[str, str], int] = {}
    events: list[str] = []
    for summary in summaries:
        task = summary.name
        if summary.received_event:
            started = started_event(summary.started_prefix, summary.started)
            events += summary.received_event, started, succeeded_event(summary)
        if summary.sender is not None:
            senders[summary.sender, task] = senders.get((summary.sender, task), 0) + 1
        names[summary.display_name] = names.get(summary.display_name, 0) + 1
        waits, run_times = durations.get(task) or durations.setdefault(task, (Histogram(), Histogram()))
        run_times.add(summary.runtime)
        if summary.waited is not None:
            waits.add(summary.waited)
    return Totals(names, durations, ",".join(events), senders)


def check_immediate(message: Any, name: str) -> None:
    """Raise unless the validated ``message`` is a call of task ``name`` that needs no special handling.

    An ETA, an expiry, compression, a time limit, a periodic task and a dict as the body all need special
    handling. Such a message must be decoded by the worker's main process, not by a pool process.
    """
    get = message.headers.get
    is_special = get("eta") or get("expires") or get("compression") or any(get("timelimit") or ())
    if is_special or get(ENTRY) or get("task") != name or isinstance(message.payload, dict):
        raise ValueError(
            "no action is needed: the worker decodes this message in its main process, because the message"
            " has an ETA, an expiry, compression, a time limit, a schedule entry, a dict body or an"
            " unexpected task name"
        )
    if deferral.obstacle(app_or_default(), name, message):
        raise ValueError("no action is needed: the worker's main process may defer this message")
