"""Captures the message that `apply_async` would send, and builds similar messages from it cheaply.

Celery takes 100 microseconds to route and build a message. If only its own code runs for a call
(`call_path`), and the options are plain data without a time, then the message depends on the call's id and
arguments only in the body and in the headers `_VARIABLE`. One message is then the template for the next.
The conditions are checked again before each message, because the caller's generator can change them.
"""

from __future__ import annotations

import contextlib
import marshal
import struct
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import amqp
import celery
import celery.local
import kombu
from amqp.serialization import dumps as amqp_dumps
from celery import Celery, uuid
from kombu.compression import compress
from kombu.serialization import dumps
from kombu.transport.pyamqp import Channel

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.amqp import confirms
from clusterkit.runtime.compat.amqp.publishing import BaseProducer
from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.app.call_path import CallPath, is_library
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.contract import message_size, size_limits
from clusterkit.runtime.contract.headers import ORIGIN, SENT
from clusterkit.runtime.core.publish import argsrepr, tracing
from clusterkit.runtime.core.publish.pipeline import Message, target
from clusterkit.runtime.core.publish.producer import CapturableAMQP, other_pool
from clusterkit.runtime.errors import BadInputError

#: The headers and the property that can differ between the messages of a template.
_VARIABLE: Final = frozenset({"id", "root_id", "argsrepr", "kwargsrepr", SENT, "correlation_id"})
#: Characters that always fit in AMQP's short string of 255 bytes.
_MAX_ID_LENGTH: Final = 63
_LENGTH, _DOUBLE = struct.Struct(">I").pack, struct.Struct(">d").pack


@dataclass(frozen=True)
class Captured:
    """A message that was captured instead of published."""

    content: Any
    exchange: str
    routing_key: str
    target: bytes
    declare: list[Any]
    serializer: str
    compression: str | None
    args_body: Any
    is_mandatory: bool
    is_immediate: bool

    @property
    def depends_on_clock(self) -> bool:
        """Whether the headers, the routing key or the expiration would differ in a later message."""
        return bool(self.content.headers.get("eta") or self.content.headers.get("expires"))

    def encoded(self, number: int) -> Message:
        """Return this message with its AMQP properties and body as bytes, ready to publish."""
        content = self.content
        return Message(
            number,
            content.properties.get("correlation_id", ""),  # a task-sent event has none
            self.target,
            confirms.encode_properties(content),
            _encoded(content.body, content.properties["content_encoding"]),
            content.properties.get("priority") or 0,
        )

    def to_message(self, app: Celery, number: int) -> Message:
        """Return this message of ``app`` for a pipeline, which also announces it.

        ``number`` is the task's position in a bulk submission. It identifies the task if publishing fails.
        """
        message, headers = self.encoded(number), self.content.headers
        message.notice = announcer.notice(
            headers, self.routing_key, apps.registered_tasks(app), self.args_body
        )
        message.source = (headers, self.routing_key, self.args_body)
        return message


def _encoded(body: Any, encoding: str) -> bytes:
    """Return what py-amqp would write. A serializer may return text, or a buffer that it uses again."""
    return body.encode(encoding) if isinstance(body, str) else bytes(body)


def check_size(message: Message, task: Any, largest: int) -> None:
    """Raise `MessageTooLargeError` if the broker would close the connection because of ``message``."""
    message_size.check(message.body, task, largest)
    confirms.check_headers(message.head)


class CapturingProducer(BaseProducer):
    """A producer that collects messages in ``captured`` instead of publishing them."""

    #: Whether something else announces the task, as a pipeline does after the confirm.
    is_announced = True

    def __init__(self, connection: kombu.Connection) -> None:
        super().__init__(None)
        self.__connection__ = connection
        self.captured: list[Captured] = []
        self._unserialized: tuple[Any, str, str | None] = (None, "", None)

    def publish(self, body: Any, *args: Any, **options: Any) -> None:
        """Serialize and capture a message."""
        options |= {"retry": False}
        self._unserialized = (body, options.get("serializer") or "json", options.get("compression"))
        super().publish(body, *args, **options)

    def send(  # noqa: PLR0913, PLR0917 - kombu's signature
        self,
        body: Any,
        priority: int,
        content_type: str,
        content_encoding: str,
        headers: Any,
        properties: Any,
        routing_key: str,
        mandatory: bool,  # noqa: FBT001
        immediate: bool,  # noqa: FBT001
        exchange: str,
        declare: list[Any],
        *_: Any,
    ) -> None:
        """Append a serialized message to ``captured``."""
        content = Channel.prepare_message(
            None, body, priority, content_type, content_encoding, headers, properties
        )
        where = target(exchange, routing_key, mandatory=mandatory, immediate=immediate)
        original, serializer, compression = self._unserialized
        self.captured.append(
            Captured(
                content,
                exchange,
                routing_key,
                where,
                declare,
                serializer,
                compression,
                original,
                mandatory,
                immediate,
            )
        )


class _OneProducer:
    def __init__(self, app: Celery) -> None:
        self.connections = app.pool
        self.producer = CapturingProducer(self.connections.connection)

    def acquire(self, **_: Any) -> CapturingProducer:
        return self.producer


@contextlib.contextmanager
def captured(app: Celery) -> Iterator[list[Captured]]:
    """Capture the messages that this thread or greenlet sends inside the block, instead of publishing.

    Yield the list to which the messages are appended.

    Raises:
        BadInputError: ``app`` has not been passed to `configure`.
    """
    if not isinstance(app.amqp, CapturableAMQP):
        raise BadInputError(
            f"the Celery app {app.main!r} is not configured for clusterkit",
            next_step="pass the app to clusterkit.runtime.configure()",
        )
    pool = _OneProducer(app)
    other_pool.push(pool)
    try:
        yield pool.producer.captured
    finally:
        other_pool.pop()


class _FirstOnly(CapturingProducer):
    """Captures one message. An app's ``apply_async`` may send more with it, which are published at once."""

    def __init__(self, app: Celery, connection: kombu.Connection) -> None:
        super().__init__(connection)
        self._app = app

    def publish(self, body: Any, *args: Any, **options: Any) -> None:
        if not self.captured:
            super().publish(body, *args, **options)
            return
        with self._app.producer_or_acquire() as producer:  # type: ignore[attr-defined, unused-ignore]
            producer.publish(body, *args, **options)


class Maker:
    """Builds messages for one task (or task name) and one set of ``apply_async`` options, in one thread.

    ``origin`` is the value of their header `ORIGIN`, if they need one.
    """

    def __init__(
        self, app: Celery, task: celery.Task | str, options: Mapping[str, Any], origin: float | None = None
    ) -> None:
        if app.conf.task_always_eager:
            raise BadInputError(
                "cannot send messages while task_always_eager is on",
                next_step="call the task directly, or turn task_always_eager off",
            )
        if isinstance(task, celery.local.Proxy):  # from @app.task or @shared_task
            task = app.tasks.get(task.name) or internals.unwrap_proxy(task)  # type: ignore[union-attr, unused-ignore]
        self._app = app
        self._task = task
        self._name = task if isinstance(task, str) else task.name
        self._options = dict(options)
        self._origin = origin
        self._connection = app.connection_for_write()
        self._largest = size_limits.largest(app)
        self._template: Template | None = None
        #: False once a call has been unfit for a template. Celery then builds all further messages.
        self._may_copy = True
        self.declare: list[Any] = []

    def message(self, number: int, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Message:
        """Return the message that ``apply_async(args, kwargs, task_id=task_id, ...)`` would send.

        Raises:
            TypeError: the arguments do not match the task's signature.
            kombu.exceptions.EncodeError: the arguments cannot be serialized.
            MessageTooLargeError: the message exceeds the broker's limit.
            BadInputError: the task's own ``apply_async`` has not used the producer that it was given.
        """
        message = self._message(number, task_id, args, dict(kwargs))
        check_size(message, self._name, self._largest)
        return message

    def _message(self, number: int, task_id: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Message:
        is_usual = type(args) in {tuple, list} and type(task_id) is str and 0 < len(task_id) <= _MAX_ID_LENGTH
        if not (is_usual and self._may_copy):
            return self._capture(task_id, args, kwargs).to_message(self._app, number)
        if self._template and self._template.conditions.hold():
            if check := internals.argument_check(self._task):
                check(*args, **kwargs)
            return self._template.message(number, task_id, args or (), kwargs)
        self._template = None
        conditions = Conditions(self._app, self._task, self._options)
        self._may_copy = conditions.allow_template()
        first = self._capture(task_id, args, kwargs)
        message = first.to_message(self._app, number)
        self._may_copy = self._may_copy and not first.depends_on_clock
        if self._may_copy:
            self._template = Template(self._app, first, self._options, conditions)
        return message

    def _capture(self, task_id: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Captured:
        producer = _FirstOnly(self._app, self._connection)
        options = {**self._options, "task_id": task_id, "producer": producer, "add_to_parent": False}
        if isinstance(self._task, str):
            self._app.send_task(self._task, args, kwargs, **options)
        else:
            self._task.apply_async(args, kwargs, **options)  # type: ignore[arg-type, unused-ignore]
        if not producer.captured:
            raise BadInputError(
                f"cannot send {self._name} in bulk: its apply_async has dropped or postponed a call, or has"
                " sent it with another producer",
                next_step="call apply_async for each item",
            )
        (first,) = producer.captured
        if self._origin is not None:  # as an option, it would replace the headers of the task's route
            first.content.headers[ORIGIN] = self._origin
        self.declare = first.declare
        return first


def has_custom_call(app: Celery, task: celery.Task | str) -> bool:
    """Return whether ``apply_async`` or ``send_task`` is overridden, wrapped or replaced for ``task``."""
    calls = (getattr(task, "apply_async", app.send_task), app.send_task, celery.Celery.send_task)
    return not all(map(is_library, calls))


class Conditions:
    """All that a message depends on, besides the call's id, its arguments and the clock."""

    def __init__(self, app: Celery, task: celery.Task | str, options: Mapping[str, Any]) -> None:
        self._app = app
        self._options: Any = options
        self._name: str = task if isinstance(task, str) else task.name
        self._path = CallPath(app, apps.registered_tasks(app).get(task) if isinstance(task, str) else task)
        self._encoded_options: bytes | None = None

    def allow_template(self) -> bool:
        """Return whether the next message can serve as a template."""
        conf = self._app.conf
        if (
            self._name.startswith("celery.")  # the headers of `celery.map` and others describe the arguments
            or conf.task_protocol != 2  # noqa: PLR2004 - protocol version
            or conf.task_send_sent_event
            or conf.task_always_eager
            or tracing.is_on()
            or not self._path.is_stock()
        ):
            return False
        self._encoded_options = self._encode_options()
        if self._encoded_options is None or "correlation_id" in self._options:
            return False
        defaults = [options or {} for options in self._path.defaults(self._name)]
        headers = [options.get("headers") or () for options in (*defaults, self._options)]
        return all(map(_VARIABLE.isdisjoint, [*defaults, *headers]))

    def hold(self) -> bool:
        """Return whether nothing has changed since `allow_template`."""
        return (
            self._path.is_unchanged()
            and self._encode_options() == self._encoded_options
            and not tracing.is_on()
        )

    def _encode_options(self) -> bytes | None:
        # `marshal` takes only exact built-in types, and tells 1 from True. Version 2 ignores identity.
        try:
            return marshal.dumps((self._options, self._path.defaults(self._name)), 2)
        except ValueError:
            return None


class Template:
    """The encoded properties and headers of a message, with a gap for each value that varies."""

    def __init__(
        self, app: Celery, first: Captured, options: Mapping[str, Any], conditions: Conditions
    ) -> None:
        self.conditions = conditions
        self._first, self._tasks = first, apps.registered_tasks(app)
        self._priority = first.content.properties.get("priority") or 0
        self._sizes = app.amqp.argsrepr_maxsize, app.amqp.kwargsrepr_maxsize
        self._levels = app.conf.get("task_repr_maxlevels", 3)
        self._headers = headers = first.content.headers
        is_own_root = not options.get("root_id") and headers["root_id"] == headers["id"]
        self._ids = ("id", "root_id") if is_own_root else ("id",)
        self._shown = [name for name in ("argsrepr", "kwargsrepr") if options.get(name) is None]
        gaps = [name for name in headers if name in {*self._ids, *self._shown, SENT}]
        marks = {name: uuid() for name in (*gaps, "correlation_id")}
        marked = {**headers, **{name: marks[name] for name in gaps}}
        properties = {"application_headers": marked, "correlation_id": marks["correlation_id"]}
        head = confirms.encode_properties(amqp.Message(**{**first.content.properties, **properties}))
        table = amqp_dumps("F", [marked])
        self._before, after = head.split(table)
        self._between, self._after = after.split(_short_string(marks["correlation_id"]))
        self._gaps = gaps
        self._table: bytes = table[4:].replace(b"%", b"%%")
        for name in gaps:
            self._table = self._table.replace(_field(marks[name]), b"%b")

    def message(self, number: int, task_id: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Message:
        """Return a message. The app's ``__repr__`` methods and its serializer run in Celery's order."""
        first, headers = self._first, self._headers.copy()
        for name in self._ids:
            headers[name] = task_id
        if "argsrepr" in self._shown:
            headers["argsrepr"] = argsrepr.text(args, self._sizes[0], self._levels)
        if "kwargsrepr" in self._shown:
            headers["kwargsrepr"] = argsrepr.text(kwargs, self._sizes[1], self._levels)
        if SENT in headers:
            headers[SENT] = time.time()
        content = (args, kwargs, first.args_body[2])
        _, encoding, body = dumps(content, serializer=first.serializer)
        if first.compression:
            body, _ = compress(body, first.compression)
        table = self._table % tuple([_field(headers[name]) for name in self._gaps])
        parts = (self._before, _LENGTH(len(table)), table, self._between, _short_string(task_id), self._after)
        notice = announcer.notice(headers, first.routing_key, self._tasks, content)
        return Message(
            number,
            task_id,
            first.target,
            b"".join(parts),
            _encoded(body, encoding),
            self._priority,
            notice=notice,
            headers=headers,
        )


def _field(value: str | float) -> bytes:
    if type(value) is float:
        return b"d" + _DOUBLE(value)
    data = str(value).encode("utf-8", "surrogatepass")
    return b"S" + _LENGTH(len(data)) + data


def _short_string(text: str) -> bytes:
    data = text.encode("utf-8", "surrogatepass")
    return b"%c%b" % (len(data), data)
