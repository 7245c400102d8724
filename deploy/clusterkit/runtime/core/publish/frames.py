"""Captures the message that `apply_async` would send, and builds similar messages from it cheaply.

Celery takes 200 microseconds to route and build a message. Calls of one task with the same options differ
only in their ids and arguments, so one captured message serves as the template for the others.
"""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Final

import celery
import celery.local
import kombu
from amqp.serialization import dumps as amqp_dumps
from celery import signals, uuid
from celery.app.routes import MapRoute
from kombu.compression import compress
from kombu.serialization import dumps
from kombu.transport.pyamqp import Channel
from kombu.utils.encoding import str_to_bytes
from kombu.utils.functional import maybe_evaluate

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.amqp import confirms
from clusterkit.runtime.compat.amqp.publishing import BaseProducer
from clusterkit.runtime.contract import message_size, size_limits
from clusterkit.runtime.contract.headers import ORIGIN
from clusterkit.runtime.core.publish import argsrepr
from clusterkit.runtime.core.publish.pipeline import Message, target
from clusterkit.runtime.core.publish.producer import CapturableAMQP, other_pool
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from celery import Celery

#: Seconds for which a template is reused, which bounds the error of its publish time, ETA and expiry.
_MAX_AGE: Final = 0.05
#: A template fits only ids that are as long as a UUID.
_ID_LENGTH: Final = 36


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

    def to_message(self, number: int) -> Message:
        """Return this task message with its AMQP properties and body encoded as bytes, ready to publish.

        ``number`` is the task's position in a bulk submission. It identifies the task if publishing fails.
        """
        return Message(
            number,
            self.content.properties.get("correlation_id", ""),  # a task-sent event has none
            self.target,
            confirms.encode_properties(self.content),
            str_to_bytes(self.content.body),
            self.priority,
            notice=(self.content.headers, self.routing_key, self.args_body),
        )

    @property
    def priority(self) -> int:
        """The requested priority, or 0."""
        return self.content.properties.get("priority") or 0


class CapturingProducer(BaseProducer):
    """A producer that collects messages in ``captured`` instead of publishing them."""

    #: Stops the result backend from subscribing to the result when the task is sent.
    subscribes = False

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
            Captured(content, exchange, routing_key, where, declare, serializer, compression, original)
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
    token = other_pool.set(pool)
    try:
        yield pool.producer.captured
    finally:
        other_pool.reset(token)


class Maker:
    """Builds messages for one task (or task name) and one set of ``apply_async`` options.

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
        self._options = dict(options)
        self._origin = origin
        self._connection = app.connection_for_write()
        self._largest = size_limits.largest(app)
        self._check = internals.argument_check(task)
        self._can_use_template = can_use_template(app, task)
        self._template: _Template | None = None
        self._made_at = 0.0
        self.declare: list[Any] = []

    def message(
        self,
        number: int,
        task_id: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        group_index: int | None = None,
    ) -> Message:
        """Return the message that ``apply_async(args, kwargs, task_id=task_id, ...)`` would send.

        Pass ``group_index`` in every call or in none.

        Raises:
            TypeError: the arguments do not match the task's signature.
            kombu.exceptions.EncodeError: the arguments cannot be serialized.
            MessageTooLargeError: the message exceeds the broker's limit.
        """
        if group_index is not None:
            self._options["group_index"] = group_index
        message = self._message(number, task_id, args, kwargs)
        message_size.check(message.body, getattr(self._task, "name", self._task), self._largest)
        return message

    def _message(self, number: int, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Message:
        if not self._can_use_template or len(task_id) != _ID_LENGTH or not task_id.isascii():
            return self._capture(task_id, args, kwargs).to_message(number)
        if self._check is not None:
            self._check(*args, **kwargs)
        template = self._template
        now = time.monotonic()
        if template is None or now - self._made_at > _MAX_AGE:
            self._made_at = now
            self._template = template = _Template(
                self._app, self._capture(uuid(), args, kwargs), self._options
            )
        return template.message(number, task_id, args, kwargs, self._options.get("group_index"))

    def _capture(self, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Captured:
        producer = CapturingProducer(self._connection)
        options = {**self._options, "task_id": task_id, "producer": producer, "add_to_parent": False}
        if isinstance(self._task, str):
            self._app.send_task(self._task, args, dict(kwargs), **options)
        else:
            self._task.apply_async(args, dict(kwargs), **options)  # type: ignore[arg-type, unused-ignore]
        # A task-sent event, if enabled, is the second message.
        captured = producer.captured[0]
        if self._origin is not None:  # as an option, it would replace the headers of the task's route
            captured.content.headers[ORIGIN] = self._origin
        self.declare = captured.declare
        return captured


def can_use_template(app: Celery, task: celery.Task | str) -> bool:
    """Return whether the messages of ``task`` can be built by copying one template message.

    Copying is not possible if code must run for each call, such as a signal receiver or a router function.
    """
    watched = any(
        signal.receivers
        for signal in (signals.before_task_publish, signals.after_task_publish, signals.task_sent)
    )
    if watched or app.conf.task_send_sent_event or app.conf.task_protocol != 2:  # noqa: PLR2004 - protocol version
        return False
    if not all(isinstance(maybe_evaluate(route), MapRoute) for route in app.amqp.routes):
        return False
    steps = [app.amqp.create_task_message, app.amqp.send_task_message, kombu.Producer.publish]
    if not isinstance(task, str):
        steps.append(task.shadow_name)
    return not (
        has_custom_call(app, task) or any(map(_is_custom, steps)) or internals.converts_arguments(task)
    )


def has_custom_call(app: Celery, task: celery.Task | str) -> bool:
    """Return whether ``apply_async`` or ``send_task`` is overridden, wrapped or replaced for ``task``."""
    calls = (getattr(task, "apply_async", app.send_task), app.send_task, celery.Celery.send_task)
    return any(map(_is_custom, calls))


def _is_custom(method: Any) -> bool:
    # A wrapper can copy `__module__`, and a proxy can pass `isinstance`.
    function = method.__func__ if type(method) is MethodType else method
    module = function.__globals__.get("__name__", "") if type(function) is FunctionType else ""
    return not module.startswith(("celery.", "kombu.", "clusterkit."))


class _Template:
    def __init__(self, app: Celery, captured: Captured, options: Mapping[str, Any]) -> None:
        content = captured.content
        headers = dict(content.properties["application_headers"])
        self._target, self._priority = captured.target, captured.priority
        self._serializer, self._compression = captured.serializer, captured.compression
        self._headers = headers
        self._routing_key = captured.routing_key
        self._embed = captured.args_body[2]
        self._args_text, self._kwargs_text = options.get("argsrepr"), options.get("kwargsrepr")
        self._text_sizes = app.amqp.argsrepr_maxsize, app.amqp.kwargsrepr_maxsize
        self._levels = app.conf.get("task_repr_maxlevels", 3)
        self._id: bytes = content.properties["correlation_id"].encode()
        whole = confirms.encode_properties(content)
        table = amqp_dumps("F", [headers])
        self._before, self._after = whole.split(table)
        marks = {"argsrepr": uuid(), "kwargsrepr": uuid()}
        marked = amqp_dumps("F", [{**headers, **marks}])[4:]
        self._first, rest = marked.split(_long_string(marks["argsrepr"]))
        self._second, self._third = rest.split(_long_string(marks["kwargsrepr"]))
        self._index: Any = options.get("group_index")

    def message(
        self, number: int, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any], index: Any
    ) -> Message:
        first = self._first
        if index != self._index:
            first = first.replace(_index_field(self._index), _index_field(index), 1)
        _, _, body = dumps((args, kwargs, self._embed), serializer=self._serializer)
        if self._compression:
            body, _ = compress(body, self._compression)
        args_text = self._args_text or self._text(args, self._text_sizes[0])
        kwargs_text = self._kwargs_text or self._text(kwargs, self._text_sizes[1])
        table = b"".join(
            (
                first,
                _long_string(args_text),
                self._second,
                _long_string(kwargs_text),
                self._third,
            )
        )
        head = b"".join((self._before, len(table).to_bytes(4, "big"), table, self._after))
        head = head.replace(self._id, task_id.encode())
        headers = {**self._headers, "id": task_id, "argsrepr": args_text, "kwargsrepr": kwargs_text}
        if headers["root_id"] == self._headers["id"]:
            headers["root_id"] = task_id
        notice = (headers, self._routing_key, (args, kwargs, self._embed))
        return Message(number, task_id, self._target, head, str_to_bytes(body), self._priority, notice=notice)

    def _text(self, value: Any, longest: int) -> str:
        return argsrepr.text(value, longest, self._levels)


def _index_field(index: int) -> bytes:
    return b"\x0bgroup_indexI" + index.to_bytes(4, "big")


def _long_string(text: str) -> bytes:
    data = text.encode("utf-8", "surrogatepass")
    return b"S" + len(data).to_bytes(4, "big") + data
