"""Tells the task history what no worker node reports, above all that a task was sent (`task-sent`).

Celery's `task_send_sent_event` publishes each event on the task's channel, so that a call waits for a second
confirm and shares the event's errors. Here the caller only appends to a list. A thread publishes the list in
batches, unconfirmed and on its own connection.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import logging
import multiprocessing.util
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from types import BuiltinFunctionType
from typing import Any, Final

import amqp
from celery.exceptions import SoftTimeLimitExceeded
from celery.utils.nodenames import anon_nodename
from celery.utils.time import utcoffset

from clusterkit.runtime.contract import notices
from clusterkit.runtime.masking import masker

logger = logging.getLogger(__name__)

#: Seconds for which events are collected, and seconds without one after which the connection is closed.
_INTERVAL: Final = 0.2
_IDLE: Final = 30.0
#: Seconds that an exit or a fork waits for the last events, and that the thread waits for the broker.
_FINISH_TIMEOUT: Final = 2.0
_SOCKET_TIMEOUT: Final = 10.0
#: Seconds before each attempt to publish a batch, and for which events are dropped if that fails.
_DELAYS: Final = (0, 0, 1, 2, 4, 8)
_PAUSE: Final = 60.0
_MAX_WAITING: Final = 20_000
_MAX_PER_MESSAGE: Final = 100
#: The lowest `max_message_size` that an inventory can have.
_MAX_BYTES: Final = 2**16

_announcers: dict[tuple[Any, ...], _Announcer] = {}


def task_sent(  # noqa: PLR0913
    connection: Any,
    headers: Mapping[str, Any],
    routing_key: str | None,
    tasks: Mapping[str, Any],
    body: Any = None,
    *,
    is_received: bool = False,
) -> None:
    """Announce a message that the broker has confirmed, unless its task in ``tasks`` sends no events.

    ``is_received`` is whether ``body`` was decoded from a stored message.
    """
    if fields := notice(headers, routing_key, tasks, body, is_received=is_received):
        send(connection, "task-sent", headers["id"], fields)


def notice(
    headers: Mapping[str, Any],
    routing_key: str | None,
    tasks: Mapping[str, Any],
    body: Any,
    *,
    is_received: bool = False,
) -> dict[str, Any] | None:
    """Return the fields of the event that `task_sent` sends, if any."""
    name = str(headers.get("task"))
    if "id" not in headers or not getattr(tasks.get(name), "send_events", name != "clusterkit.probe"):
        return None
    fields = masker.described(headers, routing_key, body, is_received=is_received)
    return {"uuid": headers["id"], **fields, **notices.membership(headers, body)}


def announcing(publish: Callable[..., Any], tasks: Mapping[str, Any]) -> Callable[..., Any]:
    """Wrap Celery's ``send_task_message``, so that it calls `task_sent`."""

    def send_task_message(producer: Any, name: str, message: Any, **options: Any) -> Any:
        result = publish(producer, name, message, **options)
        if not getattr(producer, "is_announced", False):
            queue = options.get("queue") or options.get("routing_key")
            connection = getattr(producer, "connection", None)
            task_sent(connection, message.headers, getattr(queue, "name", queue), tasks, message.body)
        return result

    return send_task_message


def send(connection: Any, kind: str, task_id: str, fields: Mapping[str, Any]) -> None:
    """Queue a task event for the broker and the user of kombu's ``connection``, which is not itself used."""
    if notices.OPTION not in getattr(connection, "transport_options", ()):
        return
    try:
        brokers = frozenset(connection.alt) or (connection.hostname, connection.port)
        # With the process id, because uWSGI forks without Python's hooks.
        key = (os.getpid(), brokers, connection.virtual_host, connection.userid, connection.password)
        announcer = _announcers.get(key) or _announcers.setdefault(key, _Announcer(connection))
        announcer.add({**announcer.origin, "type": kind, "uuid": task_id, "timestamp": time.time(), **fields})
    except Exception as error:  # if this escaped, the caller would send its task again
        if isinstance(error, SoftTimeLimitExceeded):
            raise
        logger.warning("cannot report task %s to the task history: %r", task_id, error)


def finish(**_: Any) -> None:
    """Publish the queued events and end the thread, within 2 s. Call this before `os._exit`."""
    for announcer in list(_announcers.values()):
        announcer.finish()


class _Announcer:
    """The queued events of one process and login. It has a thread and a connection only while it is busy."""

    def __init__(self, connection: Any) -> None:
        self._pid = os.getpid()
        self.origin = {"hostname": anon_nodename(), "pid": self._pid, "utcoffset": utcoffset()}
        options = {**connection.transport_options, "confirm_publish": False}
        # kombu's `PooledConnection` cannot be cloned without `pool`. A plain connection ignores it.
        self._connection = connection.clone(heartbeat=0, pool=None, transport_options=options)
        self._exchange = options[notices.OPTION]
        self._events: deque[dict[str, Any]] = deque(maxlen=_MAX_WAITING)
        self._thread: threading.Thread | None = None
        self._lock = threading.RLock()
        self._finishing = threading.Event()
        self._paused_until = 0.0 if connection.transport.driver_type == "amqp" else float("inf")
        # A child of `multiprocessing` skips `atexit`.
        multiprocessing.util.Finalize(None, self.finish, exitpriority=0)

    def add(self, event: dict[str, Any]) -> None:
        if time.monotonic() >= self._paused_until:
            self._events.append(event)
            if self._thread is None:
                self._start()

    def finish(self) -> None:
        thread = self._thread
        # If an earlier call has timed out, do not delay each further fork.
        if thread and self._pid == os.getpid() and not self._finishing.is_set():
            self._finishing.set()
            with contextlib.suppress(RuntimeError):  # another thread is just starting it
                thread.join(_FINISH_TIMEOUT)

    def _start(self) -> None:
        with self._lock:
            if self._thread is None:
                self._finishing.clear()
                self._thread = threading.Thread(target=self._run, name="task-notices", daemon=True)
                try:
                    self._thread.start()
                except RuntimeError:  # Python is exiting, or the process may have no more threads
                    self._thread = None

    def _run(self) -> None:
        try:
            busy_at = time.monotonic()
            while time.monotonic() - busy_at < _IDLE:
                is_last = self._finishing.wait(_INTERVAL)
                if self._pid != os.getpid():  # a greenlet survives a fork
                    return
                if self._events:
                    self._flush()
                    busy_at = time.monotonic()
                if is_last:
                    break
            if self._connection.connected:
                with contextlib.suppress(OSError, amqp.ConnectionError):
                    # Any reply follows the last event, and its refusal. `close` would hide a refusal.
                    self._connection.default_channel.basic_qos(0, 0, a_global=False)
                    self._connection.connection.close()
        except Exception as error:  # noqa: BLE001 - must never affect tasks
            log = logger.info if self._paused_until else logger.warning
            self._paused_until = time.monotonic() + _PAUSE
            self._events.clear()
            log("tasks are unaffected, but the task history will not list them while they wait: %s", error)
        self._disconnect()
        self._thread = None
        if self._events:
            self._start()

    def _flush(self) -> None:
        events = [self._events.popleft() for _ in range(len(self._events))]
        for start in range(0, len(events), _MAX_PER_MESSAGE):
            self._publish_in_parts(events[start : start + _MAX_PER_MESSAGE])

    def _publish_in_parts(self, events: list[dict[str, Any]]) -> None:
        body = json.dumps(events, default=str)
        if len(body) <= _MAX_BYTES:
            self._publish(amqp.Message(body, content_type="application/json", content_encoding="utf-8"))
        elif half := len(events) // 2:
            self._publish_in_parts(events[:half])
            self._publish_in_parts(events[half:])

    def _publish(self, message: amqp.Message) -> None:
        connection = self._connection
        for delay in _DELAYS:
            if delay:
                self._finishing.wait(delay)
            try:
                if not connection.connected:
                    connection.ensure_connection(max_retries=0, reraise_as_library_errors=False)
                    connection.connection.sock.settimeout(_SOCKET_TIMEOUT)
                connection.default_channel.basic_publish(message, self._exchange, "task.multi")
            except connection.recoverable_connection_errors:
                if delay == _DELAYS[-1]:
                    raise
                self._disconnect()
                connection.maybe_switch_next()
            else:
                return

    def _disconnect(self) -> None:
        with contextlib.suppress(Exception):
            self._connection.collect()


def _before_fork() -> None:
    """End the thread, whose locks the child would inherit. gevent has none, and forks for each subprocess."""
    if isinstance(time.sleep, BuiltinFunctionType):
        finish()


atexit.register(finish)
if hasattr(os, "register_at_fork"):  # a producer may run on Windows
    os.register_at_fork(before=_before_fork)
