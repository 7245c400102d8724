"""Dispatchers that send Celery's monitoring events in batches, without blocking a gevent or eventlet worker.

They avoid two defects of Celery 5.7:

- All greenlets share one lock for sending events. If a greenlet is killed or hangs while it holds the lock,
  the worker takes no more tasks.

- The worker's main loop reads from the connection on which greenlets send events. The loop can thus take a
  broker reply that a greenlet is waiting for. Each read also lasts 0.1 s, which limits the worker to ten
  tasks per second.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import celery.events.dispatcher
import kombu
from celery.events import event as celery_event
from celery.utils.log import get_logger
from celery.utils.time import utcoffset
from kombu.utils import json

from clusterkit.runtime.contract import attempts, size_limits
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.node_file import UNNAMED_RELEASE
from clusterkit.runtime.masking import masker

logger = get_logger(__name__)

#: Maximum number of unsent events. The oldest are dropped.
_MAX_WAITING = 10_000
#: Seconds after which a send counts as stuck, and later events use a new connection.
_STUCK_AFTER = 30.0
_RECONNECT_DELAY = 1.0
#: Seconds for which task events are collected into one message.
FLUSH_DELAY = 0.05
#: The most task events per message of `GreenDispatcher`, and of `BufferedDispatcher`.
_MAX_PER_MESSAGE, _MAX_BUFFERED = 100, 300
#: Characters of encoded events after which a new message starts: those of about one full batch.
_MAX_ENCODED = 100_000
#: The keyword arguments of Celery's ``send`` that are not fields of the event. Workers pass none of them.
_SEND_OPTIONS = frozenset({"blind", "utcoffset", "retry", "retry_policy", "Event"})
#: Seconds that a stopping worker waits for its last events to be sent.
_SHUTDOWN_TIMEOUT = 1.0


def without_confirms(connection: kombu.Connection) -> kombu.Connection:
    """Turn off publisher confirms on ``connection``, and return it.

    Losing an event, a heartbeat or a control reply is acceptable. Waiting for confirms would block the
    worker's main process for as long as the broker has a memory or disk alarm.
    """
    connection.transport_options = {**connection.transport_options, "confirm_publish": False}
    return connection


class _Dispatcher(celery.events.dispatcher.EventDispatcher):
    """An event dispatcher that stays within the broker's message size. The broker would close the channel."""

    #: The fields of `task-received` for the message that is arriving. Celery's strategy omits some.
    arriving: dict[str, Any] | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._update_common_fields()

    def _update_common_fields(self) -> None:
        self._common = {"hostname": self.hostname, "utcoffset": utcoffset(), "pid": self.pid}
        #: The fields that all events have, as JSON without braces.
        self.common_fields = str(json.dumps(self._common)[1:-1])

    def _completed(self, kind: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Return an event's ``fields`` with those that the task history needs."""
        if kind == "task-received" and self.arriving and attempts.FIELD not in fields:
            # Celery's texts are unmasked. They are needed for protocol 1, and if a custom strategy is late.
            own = self.arriving if self.arriving.get("uuid") == fields.get("uuid") else {}
            for name in fields.keys() & {"args", "kwargs"}:
                fields[name] = own.get(name) or masker.masked(str(fields[name] or ""))
            return self.arriving | fields
        if kind.startswith("worker-"):
            release = os.environ.get("CLUSTERKIT_RELEASE", UNNAMED_RELEASE)
            return fields if release == UNNAMED_RELEASE else fields | {"release": release}
        return fields

    def enable(self) -> None:
        super().enable()
        if (limit := size_limits.largest(self.app)) < MAX_MESSAGE_SIZE:
            in_parts = functools.partial(_publish_in_parts, self.producer._publish, limit)
            self.producer._publish = functools.wraps(_publish_in_parts)(in_parts)  # a retry reads its name

    def _publish_encoded(self, entries: list[Any], producer: Any, routing_key: str) -> None:
        try:
            producer.publish(
                f"[{','.join([each if type(each) is str else json.dumps(each) for each in entries])}]",
                content_type="application/json",
                content_encoding="utf-8",
                routing_key=routing_key,
                exchange=self.exchange.name,
                declare=[self.exchange],
                headers=self.headers,
                delivery_mode=self.delivery_mode,
            )
        except Exception:  # noqa: BLE001 - Celery's method keeps the events for the next connection
            groups = [json.loads(f"[{each}]") if type(each) is str else [each] for each in entries]
            super()._publish([event for group in groups for event in group], producer, routing_key)


def _publish_in_parts(publish: Callable[..., Any], limit: int, body: str, *args: Any) -> None:
    if len(body) <= limit:  # the JSON is ASCII
        publish(body, *args)
    elif isinstance(events := json.loads(body), list) and len(events) > 1:
        for part in (events[: len(events) // 2], events[len(events) // 2 :]):
            _publish_in_parts(publish, limit, json.dumps(part), *args)
    else:
        logger.warning("an event of %d bytes is dropped: it exceeds max_message_size", len(body))


class BufferedDispatcher(_Dispatcher):
    """An event dispatcher that saves CPU time by sending up to 300 task events per message (Celery: 24).

    It also avoids a hang in Celery 5.7, where a pool thread can send events while the main thread reads the
    same connection, although py-amqp is not thread-safe. This class lets pool threads only buffer events.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, buffer_limit=_MAX_BUFFERED, **kwargs)
        self._loop_thread = threading.get_ident()
        #: The unsent task events. An entry is one of Celery's dicts, or the events of a batch as JSON
        #: objects with commas between them. One list keeps them in order: Flower shows RETRY for a task whose
        #: retry event arrives after its success.
        self.task_events: list[dict[str, Any] | str] = self._group_buffer["task"]

    def send(self, type: str, *args: Any, **fields: Any) -> Any:  # noqa: A002 - Celery's name
        """Buffer a task event, with less CPU time than Celery needs. Send any other event at once."""
        fields = self._completed(type, fields)
        is_buffered = type.startswith("task-") and "task" in self.buffer_group
        if args or not is_buffered or not _SEND_OPTIONS.isdisjoint(fields):
            return super().send(type, *args, **fields)
        if self.enabled and (not self.groups or "task" in self.groups):
            self.task_events.append(
                {
                    **self._common,
                    "clock": self.clock.forward(),
                    "timestamp": time.time(),
                    "type": type,
                    **fields,
                }
            )
            if len(self.task_events) >= self.buffer_limit and threading.get_ident() == self._loop_thread:
                self.flush()
            elif self.on_send_buffered:
                self.on_send_buffered()
        return None

    def extend_buffer(self, other: Any) -> None:
        """Take over the unsent events of the previous connection's dispatcher."""
        super().extend_buffer(other)
        self.task_events += other._group_buffer["task"]

    def _publish(self, event: Any, producer: Any, routing_key: str, *args: Any, **options: Any) -> None:
        self._update_common_fields()  # daylight saving time changes the offset
        if not isinstance(event, list):
            super()._publish(event, producer, routing_key, *args, **options)
        elif str in map(type, event):
            for entries in _split_by_size(event):
                self._publish_encoded(entries, producer, routing_key)
        else:
            for start in range(0, len(event), _MAX_BUFFERED):
                super()._publish(event[start : start + _MAX_BUFFERED], producer, routing_key)


def _split_by_size(entries: list[Any]) -> Iterator[list[Any]]:
    start = size = 0
    for end, entry in enumerate(entries, 1):
        size += len(entry)
        if size > _MAX_ENCODED or end == len(entries):
            yield entries[start:end]
            start, size = end, 0


class GreenDispatcher(_Dispatcher):
    """An event dispatcher for gevent and eventlet, in which a single greenlet sends all events."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.waiting: deque[tuple[Any, str]] = deque(maxlen=_MAX_WAITING)
        self._wake = threading.Event()
        self._sending_since = 0.0
        self._sender: threading.Thread | None = None
        super().__init__(*args, **kwargs)
        # The worker's loop reads `connection`, so hide it: only the sender may use it.
        self.channel: kombu.Connection | None = self.connection
        self.connection: kombu.Connection | None = None

    def send(self, type: str, blind: bool = False, **fields: Any) -> None:  # noqa: A002, FBT001, FBT002
        """Queue an event and return at once."""
        if not self.enabled or (self.groups and celery_event.group_from(type) not in self.groups):
            return
        clock = None if blind else self.clock.forward()
        event = {**self._common, "clock": clock, "timestamp": time.time(), **self._completed(type, fields)}
        if _SEND_OPTIONS.isdisjoint(fields):
            event["type"] = type
        else:
            own = {name: value for name, value in event.items() if name not in _SEND_OPTIONS}
            event = fields.get("Event", celery_event.Event)(type, **own, utcoffset=utcoffset())
        self._queue(event, type.replace("-", "."))

    def send_encoded(self, event: str) -> None:
        """Queue a task event that is already encoded as JSON, and return at once."""
        if self.enabled:
            self._queue(event, "task.multi")

    def _queue(self, event: Any, key: str) -> None:
        self.waiting.append((event, key))
        if not self._wake.is_set():  # setting it takes a lock
            self._wake.set()
        if self._sender is None:
            self._start_sender()

    def flush(self, errors: bool = True, groups: bool = True) -> None:  # noqa: FBT001, FBT002 - Celery's signature
        """Do nothing, because the background sender already sends events as they are queued."""

    def extend_buffer(self, other: GreenDispatcher) -> None:
        """Take over the unsent events of the previous connection's dispatcher."""
        self.waiting.extend(other.waiting)
        if self.waiting and self.enabled:
            self._wake.set()
            self._start_sender()

    def reconnect_if_stuck(self) -> None:
        """Switch to a new connection if a send has been blocked for 30 seconds."""
        if self._sending_since and time.monotonic() - self._sending_since > _STUCK_AFTER:
            logger.warning("sending an event has blocked for %d s; reconnecting", _STUCK_AFTER)
            # Abandon the old connection: closing it could block just as long.
            self.channel = without_confirms(self.app.connection_for_write())
            self._sending_since = 0.0
            self.enable()
            self._start_sender()

    def disable(self) -> None:
        """Stop sending, after waiting up to a second for the queued events."""
        deadline = time.monotonic() + _SHUTDOWN_TIMEOUT
        while self.enabled and self.waiting and time.monotonic() < deadline:
            time.sleep(0.05)
        super().disable()
        self._wake.set()

    def close(self) -> None:
        """Stop sending. Before Celery 5.7, a stopping worker calls this method instead of `disable`."""
        if self.enabled:
            self.disable()
        super().close()

    def _start_sender(self) -> None:
        self._wake.set()
        self._sender = threading.Thread(
            target=self._run, args=(self.producer, self.channel), name="events", daemon=True
        )
        self._sender.start()

    def _run(self, producer: Any, connection: kombu.Connection) -> None:
        while self.producer is producer:
            self._wake.wait()
            time.sleep(FLUSH_DELAY)
            self._wake.clear()
            self._update_common_fields()  # daylight saving time changes the offset
            while self.waiting and self.producer is producer:
                self._send_next(producer, connection)
        with contextlib.suppress(Exception):
            connection.collect()

    def _next(self) -> tuple[Any, str]:
        event, key = self.waiting.popleft()
        if not _is_task_event(event, key):
            return event, key
        together = [event]
        while self.waiting and len(together) < _MAX_PER_MESSAGE and _is_task_event(*self.waiting[0]):
            together.append(self.waiting.popleft()[0])
        return (together, "task.multi") if len(together) > 1 or type(event) is str else (event, key)

    def _send_next(self, producer: Any, connection: kombu.Connection) -> None:
        event, key = self._next()
        self._sending_since = time.monotonic()
        if isinstance(event, list) and str in map(type, event):
            self._publish_encoded(event, producer, key)
        else:
            self._publish(event, producer, key)
        if self._outbound_buffer:  # the connection is down
            self.waiting.appendleft((event, key))
            self._outbound_buffer.clear()
            with contextlib.suppress(Exception):
                connection.collect()
                producer.revive(connection)
            time.sleep(_RECONNECT_DELAY)
        if self.producer is producer:
            self._sending_since = 0.0


def _is_task_event(event: Any, key: str) -> bool:
    return isinstance(event, dict | str) and key.startswith("task.")
