"""Hooks into private parts of Celery's consumer: its connections, its timer and its pool semaphore."""

from __future__ import annotations

import _socket
import contextlib
import heapq
import os
from collections import deque
from collections.abc import Callable
from typing import Any

import celery.worker.consumer
import celery.worker.pidbox
from amqp import spec
from celery import Celery
from celery.worker import WorkController
from kombu import Connection
from kombu.asynchronous import get_event_loop, set_event_loop

from clusterkit.runtime.compat import internals, versions
from clusterkit.runtime.compat.backports import backport_worker

_Consumer: Any = versions.base_class(celery.worker.consumer.Consumer, backport_worker.Consumer)
#: Seconds for reading data that has already arrived.
_LAST_READ = 0.1


class BaseConsumer(_Consumer):
    """Celery's consumer, with public methods that subclasses override instead of its private methods."""

    def __init__(self, *args: Any, app: Celery, **kwargs: Any) -> None:
        timeout = app.conf.broker_connection_timeout
        super().__init__(*args, app=app, **kwargs)
        # Celery 5.7 clears it for a defect that gevent has since fixed. Connecting could then take minutes.
        app.conf.broker_connection_timeout = timeout

    def flush_events(self) -> None:
        """Send the buffered task events."""
        self._flush_events()


class GreenPidbox(celery.worker.pidbox.gPidbox):
    """Celery's control command listener for gevent and eventlet workers."""

    @property
    def stop_event(self) -> Any:
        """The event to set to stop listening for control commands. It is replaced when listening restarts."""
        return self._node_shutdown


def intercept_jobs(worker: WorkController, pool: Any, process: Any, apply_async: Any) -> tuple[Any, Any]:
    """Replace ``worker._process_task`` and ``pool.apply_async``, and return the two original functions."""
    originals = worker._process_task, pool.apply_async
    worker._process_task, pool.apply_async = process, apply_async
    return originals


def slot_waiters(semaphore: Any) -> deque[Any]:
    """Return the deque of ``(callback, args, kwargs)`` entries that wait in ``semaphore`` for a process."""
    return getattr(semaphore, "_waiting", deque())


def run_timers(hub: Any) -> None:
    """Fire the due timers and send the acknowledgements of an event loop that is no longer running."""
    hub.fire_timers()
    for call in hub._pop_ready():
        if internals.settles_message(getattr(call, "fun", None)):
            call()  # logs its errors
        else:
            hub.call_soon(call)


def delegate_timers(pool: Any) -> bool:
    """Return True if ``pool`` will fire the worker's timers and send its acks while the pool shuts down.

    If the result is False, the caller must do both by calling `run_timers`. The result is True only for
    Celery 5.7's prefork pool, in a worker that has not reconnected.

    Celery 5.6's pool would fire the timers but delay all acks until its last task finished. To keep that pool
    from firing them, this function unsets kombu's current event loop on versions before 5.7.
    """
    if versions.NEEDS_BACKPORTS:
        set_event_loop(None)
    return bool(pool.uses_semaphore and get_event_loop())


def drop_cancelled_timers(timer: Any) -> None:
    """Remove the cancelled entries from kombu's ``timer``. Call this only from the timer's thread.

    kombu 5.7 keeps cancelled entries until they are due. At 1,000 tasks per second with a time limit of an
    hour, that is 3.6 million entries.
    """
    queue = timer._queue  # modified in place: the hub holds the same list
    queue[:] = [scheduled for scheduled in queue if not scheduled.entry.canceled]
    heapq.heapify(queue)


def on_connection_retry(
    connection: Connection, notify: Callable[[], None], on_error: Callable[[Exception], None]
) -> None:
    """While ``connection.ensure_connection`` waits to retry, call ``notify``. ``on_error`` gets the error."""
    ensure = connection.ensure_connection

    def ensure_connection(
        errback: Any = None, *args: Any, callback: Callable[[], Any] | None = None, **options: Any
    ) -> Any:
        def both() -> None:
            notify()
            if callback:
                callback()

        def failed(error: Exception, interval: float) -> None:
            on_error(error)
            if errback:
                errback(error, interval)

        return ensure(failed, *args, callback=both, **options)

    connection.ensure_connection = ensure_connection


def on_queue_declared(channel: Any, callback: Callable[[str, int, int], None]) -> None:
    """Call ``callback(queue, ready_messages, consumers)`` for each queue.declare-ok on ``channel``."""
    channel._callbacks[spec.Queue.DeclareOk] = callback


def limit_reply_wait(
    connection: Connection, seconds: Callable[[], float], on_timeout: Callable[[], None]
) -> None:
    """Call ``on_timeout`` when a broker reply takes longer than ``seconds()``. The callback must raise.

    py-amqp 5.4 waits forever, which blocks a prefork worker's main process. With TLS, py-amqp uses the
    connect timeout instead, which is too short for a busy broker.
    """
    amqp = connection.connection
    read, default = amqp.drain_events, amqp.sock.gettimeout()

    def drain_events(timeout: float | None = None) -> None:
        if timeout is not None or amqp.sock.gettimeout() != default:  # Celery shortens it before closing
            read(timeout)
            return
        with contextlib.suppress(TimeoutError):
            read(seconds())
            return
        try:
            read(_LAST_READ)  # the reply may have arrived while a task was blocking this process
        except TimeoutError:
            hang_up(amqp.sock)  # this may be a greenlet other than the one that reads the connection
            on_timeout()

    amqp.drain_events = drain_events


def hang_up(sock: Any) -> None:
    """Shut down ``sock``, so that any greenlet that is reading it fails at once."""
    with contextlib.suppress(OSError):
        raw = _socket.socket(fileno=os.dup(sock.fileno()))  # bypasses TLS, gevent and eventlet
        try:
            raw.shutdown(_socket.SHUT_RDWR)
        finally:
            raw.close()
