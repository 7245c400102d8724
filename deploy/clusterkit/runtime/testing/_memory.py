"""The kombu transport and the result backend behind the `task_queue` fixture."""

from __future__ import annotations

import copy
import datetime as dt
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import kombu
from amqp import serialization
from celery import Celery, states
from celery.backends.base import KeyValueStoreBackend
from celery.utils.saferepr import saferepr
from celery.worker.strategy import hybrid_to_proto2
from kombu.transport import memory, virtual

from clusterkit.runtime.contract import message_size, size_limits
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE


@dataclass(frozen=True, eq=False)
class SentTask:
    """A task message, as a worker would decode it. With JSON, a tuple argument has become a list."""

    name: str
    """The task's name."""
    id: str
    """The task ID. A retry has the ID of the first attempt."""
    args: list[Any]
    """The positional arguments."""
    kwargs: dict[str, Any]
    """The keyword arguments."""
    queue: str
    """The queue that the app's routing chose, or the routing key if no queue has exactly that binding."""
    eta: dt.datetime | None
    """The earliest start, from `countdown` or `eta`."""
    headers: dict[str, Any] = field(repr=False)
    """All message headers, such as `retries`, `expires` and your own."""

    def __str__(self) -> str:
        named = (f"{name}={saferepr(value, 200)}" for name, value in self.kwargs.items())
        arguments = ", ".join([*(saferepr(value, 200) for value in self.args), *named])
        return f"{self.name}({arguments}) to queue {self.queue!r}"


@dataclass(frozen=True)
class Message:
    """A serialized task message, and the app that sent it."""

    app: Celery
    content: dict[str, Any]

    def request(self) -> dict[str, Any]:
        """Decode the message into the fields of `Task.request`. Each call returns new objects."""
        message = kombu.Message(**copy.deepcopy(self.content), accept={self.content["content_type"]})
        body, headers = message.decode(), message.headers
        if "task" not in headers:  # task_protocol = 1
            body, headers, *_ = hybrid_to_proto2(message, body)
        args, kwargs, canvas = body
        return {
            **headers,
            **(canvas or {}),
            "args": args,
            "kwargs": kwargs,
            "properties": message.properties,
            "reply_to": message.properties.get("reply_to"),
            "correlation_id": message.properties.get("correlation_id"),
            "delivery_info": message.delivery_info,
        }

    def describe(self) -> SentTask:
        """Decode the message into a `SentTask`, for a test's assertions."""
        request = self.request()
        return SentTask(
            name=request["task"],
            id=request["id"],
            args=list(request["args"]),
            kwargs=request["kwargs"],
            queue=self._queue(**request["delivery_info"]),
            eta=dt.datetime.fromisoformat(request["eta"]) if request["eta"] else None,
            headers=copy.deepcopy(self.content["headers"]),
        )

    def _queue(self, exchange: str, routing_key: str, **_: Any) -> str:
        for queue in self.app.amqp.queues.values() if exchange else ():
            if queue.exchange and (queue.exchange.name, queue.routing_key) == (exchange, routing_key):
                return str(queue.name)
        return routing_key


class _Channel(memory.Channel):
    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **_: Any) -> None:
        properties = message["properties"]
        if "correlation_id" not in properties:  # an event or a control command
            return
        message_size.check(message["body"], message["headers"].get("task"), MAX_MESSAGE_SIZE)
        # AMQP allows fewer types in a header than JSON does in the body.
        (headers,), _end = serialization.loads("F", serialization.dumps("F", [message["headers"]]), 0)
        route = {"exchange": exchange, "routing_key": routing_key, "priority": properties.get("priority")}
        self.connection.client.transport_options["record"](
            {
                "body": message["body"],
                "content_type": message["content-type"],
                "content_encoding": message["content-encoding"],
                "headers": headers,
                "properties": properties,
                "delivery_info": route,
            }
        )


class Transport(virtual.Transport):
    """A kombu transport that passes task messages to its ``record`` option, and drops all other messages."""

    Channel = _Channel
    driver_type = driver_name = "memory"
    connection_errors = channel_errors = ()  # or kombu would retry a message that cannot be encoded


def connection(app: Celery, record: Callable[[Message], None]) -> kombu.Connection:
    """Return a connection that passes each task message of ``app`` to ``record``."""
    options = {"record": lambda content: record(Message(app, content))}
    return kombu.Connection(transport=f"{__name__}:Transport", transport_options=options)


class Backend(KeyValueStoreBackend):
    """A result backend that keeps serialized results in the dict ``stored``."""

    implements_incr = True

    def __init__(self, app: Celery, stored: dict[Any, Any]) -> None:
        super().__init__(app=app)
        self._stored = stored

    def get(self, key: bytes) -> Any:
        return self._stored.get(key)

    def mget(self, keys: Iterable[bytes]) -> list[Any]:
        return [self.get(key) for key in keys]

    def set(self, key: bytes, value: Any) -> None:
        size_limits.check_result(value)
        self._stored[key] = value

    def delete(self, key: bytes) -> None:
        self._stored.pop(key, None)

    def incr(self, key: bytes) -> int:
        count: int = self._stored.get(key, 0) + 1
        self._stored[key] = count
        return count

    def on_chord_part_return(self, request: Any, state: str, result: Any, **options: Any) -> None:
        """Count a chord's finished header task.

        As on a real cluster, the chord's body receives the result even if the task has `ignore_result` set.
        """
        if state == states.SUCCESS:
            self.store_result(request.id, result, state, request=request)
        super().on_chord_part_return(request, state, result, **options)

    def wait_for(self, task_id: str, *_: Any, **__: Any) -> Any:
        """Return a stored result, or fail at once: no worker runs in the background."""
        __tracebackhide__ = True
        meta = self.get_task_meta(task_id)
        if meta["status"] not in states.READY_STATES:
            raise AssertionError(
                f"task {task_id} has no result (state {meta['status']}): call task_queue.drain() before get()"
            )
        return meta
