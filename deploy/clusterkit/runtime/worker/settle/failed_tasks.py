"""Saves the message of a permanently failed task in the queue `celery.failed`.

The worker's main process publishes the copy, because only that process has the unmodified message body. A
background thread or greenlet waits until the broker confirms the copy, then acknowledges the original.

If the broker does not accept the copy, as when the queue is full, the original is dead-lettered, which works
even during an alarm. It is never requeued, so the task does not run again by itself.

The same thread publishes the copies of deferred tasks (`deferral`). It does not wait for room in a full
queue, which would delay the failures behind that copy: the original is requeued instead.

Dead-lettering every failure would lose its traceback, and the result store would hold every failure in
memory. Dropping the oldest copy of a full queue would lose the only message that can be retried. The wait for
a confirm is limited, because it would fill the prefetch count during a memory alarm.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import threading
import time
from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import amqp
from amqp.exceptions import MessageNacked
from celery import Celery
from celery.concurrency import solo
from celery.utils.log import get_logger
from celery.worker import state
from kombu import Connection, Message, Producer
from kombu.utils.encoding import safe_repr

from clusterkit.runtime.compat.amqp import confirms
from clusterkit.runtime.compat.worker.request import send_reject
from clusterkit.runtime.compute.calls import CALL
from clusterkit.runtime.contract.failure_record import FAILED, Failure
from clusterkit.runtime.contract.headers import FAILURE, PRIORITY
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.core.backoff import Backoff
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.core.publish import connecting, priorities
from clusterkit.runtime.core.store import rejections
from clusterkit.runtime.masking import masker
from clusterkit.runtime.util import forks
from clusterkit.runtime.worker.settle import republish

logger = get_logger(__name__)

#: Seconds for connecting, publishing one copy and getting its confirm, as for a producer's publish.
TIMEOUT: Final = 15.0
#: Seconds without a confirm after which another broker is tried. The third attempt then starts after the 7 to
#: 9 s in which a queue elects a new leader.
_BROKER_TIMEOUT: Final = 5.0
#: Seconds between attempts.
_RETRY_INTERVAL: Final = 0.5
#: The errors after which another broker, or a later attempt, may succeed.
_TEMPORARY: Final = (OSError, amqp.ConnectionError, MessageNacked)
#: Seconds without a failure after which the connection is closed: it has no heartbeats.
_IDLE: Final = 30.0
#: While failures follow each other within `_BURST_GAP` seconds, the thread collects copies for as long as one
#: arrives every `_BURST_WAIT` seconds, and publishes them together. The broker then syncs its disk once. The
#: limit is low, because a broker that fails meanwhile may store each of these copies twice.
_BURST_GAP, _BURST_WAIT, _BURST_SIZE = 0.05, 0.01, 16
#: Characters kept of an exception's ``repr``. All headers must fit in one frame of 128 KiB.
_LONGEST_ERROR: Final = 1_000
#: Nobody would receive the result of a second run of these tasks.
_NOT_KEPT: Final = frozenset({CALL, PROBE})


class BlockedError(Exception):
    """The broker is blocking publishers, or a recent publish timed out."""


def is_wanted(request: Any, error: BaseException | None) -> bool:
    """Return whether to keep the message of a task that has failed with ``error``."""
    is_expected = error is None or isinstance(error, request.task.throws or ()) or request.type in _NOT_KEPT
    has_queue = isinstance(request.message.channel, amqp.Channel) and request.app.conf.get(
        "clusterkit_cluster_file"
    )
    return bool(has_queue) and not is_expected


def keep(request: Any, error: BaseException, traceback: str, *, is_held: bool) -> None:
    """Copy a failed task's message to `celery.failed`. If it ``is_held``, then acknowledge it."""
    failure = describe(request, error, "\n".join(filter(None, (traceback, request.detail))))
    keeper(request.app, request.hostname).keep(
        _Entry(request, error, copy_of(request.message, failure), is_held)
    )


def describe(request: Any, error: BaseException, traceback: str) -> Failure:
    """Return the header that explains the failure of ``request``."""
    return Failure(
        # Celery wraps an exception that cannot be pickled.
        kind=str(getattr(error, "exc_cls_name", type(error).__name__)),
        error=request.masked(safe_repr(error))[:_LONGEST_ERROR],
        traceback=request.masked(traceback),
        node=request.hostname,
        queue=named(request.delivery_info) or "",
        time=datetime.now(UTC).isoformat(),
        release=os.environ.get("CLUSTERKIT_RELEASE", ""),
    )


@dataclass(frozen=True)
class _Entry:
    request: Any
    error: BaseException | None
    """The task's exception; None if it was deferred."""
    copy: republish.Copy
    is_held: bool
    """Whether the message is still unacknowledged. False for a task with ``acks_late=False``."""

    @property
    def is_deferred(self) -> bool:
        """Whether the task waits for another release, and has not run."""
        return self.error is None

    @property
    def is_requeued(self) -> bool:
        """Whether the broker will redeliver the message, because the worker has lost its connection."""
        return self.is_held and not self.request.message.channel.is_open


def copy_of(message: Message, failure: Failure) -> republish.Copy:
    """Return ``message`` as it was published, with ``failure`` in a header and the body unchanged."""
    headers = {**message.headers, FAILURE: failure.to_header() | masker.for_failure_record(message.headers)}
    if (priority := message.properties.get("priority")) is not None:
        headers[PRIORITY] = priority
    return republish.copy_of(message, headers, (FAILED, FAILED), priority=None)


class Keeper:
    """Copies the messages of a worker node's failed tasks to the queue `celery.failed`, in order.

    It publishes from a thread that starts at the first failure.
    """

    def __init__(self, app: Celery, node: str) -> None:
        self._app, self._node = app, node
        #: Whether `keep` returns only after the message is settled, because no event loop would send the ack.
        self._waits = False
        self._forks = self._is_finishing = False
        self._entries: deque[_Entry] = deque()
        self._changed = threading.Condition()
        self._working = threading.RLock()
        self._thread: threading.Thread | None = None
        self._connection: Connection | None = None
        self._burst: confirms.Burst | None = None
        self._confirmed_at = -math.inf
        self._is_blocked = False
        self._backoff = Backoff()

    def adapt_to(self, pool: Any) -> None:
        """Record whether ``pool`` is a solo or a prefork pool. Call this before the first task runs."""
        self._waits = isinstance(pool, solo.TaskPool)  # the next task would block the event loop
        self._forks = pool.uses_semaphore

    def keep(self, entry: _Entry) -> None:
        """Store a copy of a failed task's message, then acknowledge or dead-letter the original."""
        with self._changed:
            self._entries.append(entry)
            self._changed.notify_all()
            if self._thread is None:
                if self._forks:
                    forks.wait_for(self._working)
                self._thread = threading.Thread(target=self._run, name="failed-tasks", daemon=True)
                self._thread.start()
        if self._waits or state.should_terminate:
            self._wait()

    def resend(self, request: Any, headers: dict[str, Any], route: tuple[str, str]) -> None:
        """Publish a deferred task with ``headers``, then acknowledge or else requeue the original."""
        message = request.message
        priority = priorities.fitted(message.properties.get("priority"), message.channel.connection, route[1])
        copy = republish.copy_of(message, headers, route, priority=priority)
        self.keep(_Entry(request, None, copy, is_held=True))

    def finish(self) -> None:
        """Prepare for shutdown: wait until the messages of failed tasks are copied to `celery.failed`.

        If another task fails after this call, `keep` blocks while that task's message is copied.
        """
        self._waits = self._is_finishing = True
        self._wait()

    def _wait(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._entries, TIMEOUT + 1)

    def _run(self) -> None:
        while True:
            with self._changed:
                idle = _IDLE if self._connection and not self._is_blocked else None
                has_work = self._changed.wait_for(lambda: self._entries, idle)
            burst = self._collect() if has_work else []
            with self._working:
                if not has_work:
                    self._close()
                    continue
                is_stored = self._store_together(burst)
                entries = burst if is_stored else list(filter(None, [self._next()]))
                for entry in entries:
                    try:
                        (self._acknowledge if is_stored else self._settle)(entry)
                    except Exception:  # the connection is lost, so the broker redelivers the message
                        logger.exception("cannot settle the message of a failed task")
            with self._changed:
                for entry in entries:
                    self._entries.remove(entry)
                if entries:
                    self._changed.notify_all()
                else:
                    self._changed.wait(_RETRY_INTERVAL)

    def _collect(self) -> list[_Entry]:
        """Return the oldest failures, if the broker has only just confirmed a copy."""
        if self._waits or time.monotonic() - self._confirmed_at > _BURST_GAP:
            return []
        count = 0
        while count < len(self._entries) < _BURST_SIZE:
            count = len(self._entries)
            time.sleep(_BURST_WAIT)
        with self._changed:
            oldest = itertools.islice(self._entries, _BURST_SIZE)
            return list(
                itertools.takewhile(lambda entry: not (entry.is_deferred or entry.is_requeued), oldest)
            )

    def _store_together(self, entries: list[_Entry]) -> bool:
        """Return whether the broker has confirmed all copies. If not, `_settle` deals with the cause."""
        connection = self._connection
        if not (entries[1:] and connection and connection.connected) or self._is_blocked:
            return False
        try:
            with connecting.until(connection, time.monotonic() + _BROKER_TIMEOUT):
                if not (self._burst and self._burst.channel.connection is connection.connection):
                    self._burst = confirms.Burst(connection.connection)
                producer = Producer(self._burst.channel)
                for copy in (entry.copy for entry in entries):
                    producer.publish(copy.body, headers=copy.headers, timeout=TIMEOUT, **copy.options)
                self._burst.wait(TIMEOUT)
        except Exception as error:  # noqa: BLE001
            self._confirmed_at = -math.inf
            if not isinstance(error, BlockedError):
                self._leave_broker()
            return False
        self._confirmed_at = time.monotonic()
        return True

    def _next(self) -> _Entry | None:
        """Return the oldest entry that need not wait for the broker, if there is one.

        A deferred message waits during an alarm. Requeued, it would soon reach its delivery limit.
        """
        with self._changed:
            entries = list(self._entries)
        may_wait = entries[0].is_deferred and not self._is_finishing
        if may_wait and (not self._backoff.is_over() or self._is_still_blocked()):
            return next((entry for entry in entries if not entry.is_deferred or entry.is_requeued), None)
        return entries[0]

    def _settle(self, entry: _Entry) -> None:
        republish.move(
            entry.copy,
            functools.partial(self._acknowledge, entry),
            functools.partial(self._give_up, entry),
            lambda copy, report: report(republish.publish(copy, functools.partial(self._store, entry))),
        )

    def _acknowledge(self, entry: _Entry) -> None:
        if entry.is_held and not entry.is_requeued:
            entry.request.release()

    def _give_up(self, entry: _Entry, problem: str) -> None:
        """Dead-letter a failed task, or requeue a deferred task, because its copy was not confirmed."""
        request = entry.request
        if entry.is_requeued:
            return  # the task runs again
        task = f"{request.name}[{request.id}]"
        if entry.error is None:
            logger.error("Deferred task %s is requeued: cannot publish it: %s", task, problem)
            send_reject(request, requeue=True)
            return
        fate = "dead-lettered" if entry.is_held else "not kept"
        advice = "check clusterkit status"
        logger.error(
            "Failed task %s is %s: cannot copy it to %s: %s; %s", task, fate, FAILED, problem, advice
        )
        if entry.is_held:
            note = f"the task failed, and {FAILED} did not take it: {problem}"
            try:
                rejections.recorder(self._app, self._node).write(
                    request.message, entry.error, ran=True, note=note
                )
            finally:
                send_reject(request)

    def _store(self, entry: _Entry, copy: republish.Copy) -> None:
        if self._is_still_blocked():
            raise BlockedError("the broker has a memory or disk alarm")
        if not self._backoff.is_over():
            raise BlockedError("the broker has just refused a copy or timed out, so copying is paused")
        give_up_at = time.monotonic() + TIMEOUT
        while not entry.is_requeued:
            try:
                self._publish(copy, give_up_at)
            except BlockedError:
                raise  # the connection stays open to learn when the alarm clears
            except Exception as error:
                if isinstance(error, MessageNacked) and entry.is_deferred:
                    raise
                self._leave_broker()
                if not isinstance(error, _TEMPORARY):
                    raise
                if time.monotonic() + _RETRY_INTERVAL >= give_up_at:
                    self._backoff.start()
                    raise
                time.sleep(_RETRY_INTERVAL)
            else:
                self._backoff.reset()
                self._confirmed_at = time.monotonic()
                return
        raise ConnectionError("the channel of the original message is closed")

    def _publish(self, copy: republish.Copy, give_up_at: float) -> None:
        connection = self._connection = self._connection or self._app.connection_for_write(
            heartbeat=0, transport_options={"confirm_publish": True}
        )
        if not connection.connected:
            connecting.connect(connection, give_up_at - time.monotonic())
            connection.connection.on_blocked = self._on_blocked
            connection.connection.on_unblocked = self._on_unblocked
        # On hosts, one name stands for all brokers. A single broker that is slow would store each attempt.
        cluster = self._app.conf.clusterkit_cluster_file
        if connecting.has_other_nodes(connection, cluster) or cluster.broker_name:
            give_up_at = min(give_up_at, time.monotonic() + _BROKER_TIMEOUT)
        with connecting.until(connection, give_up_at):
            confirms.speed_up(connection.default_channel)
            Producer(connection.default_channel).publish(
                copy.body, headers=copy.headers, timeout=TIMEOUT, confirm_timeout=TIMEOUT, **copy.options
            )

    def _leave_broker(self) -> None:
        """Drop the connection without a handshake, so that the next one goes to another URL or address."""
        if self._connection:
            with contextlib.suppress(Exception):
                self._connection.collect()
                self._connection.maybe_switch_next()

    def _on_blocked(self, _reason: str) -> None:
        self._is_blocked = True
        raise BlockedError("the broker has a memory or disk alarm")

    def _on_unblocked(self) -> None:
        self._is_blocked = False

    def _is_still_blocked(self) -> bool:
        if not (self._is_blocked and self._connection):
            return False
        try:
            while self._is_blocked:
                self._connection.drain_events(timeout=0.01)
        except TimeoutError:
            return True
        except Exception:  # noqa: BLE001, S110 - a new connection shows whether there is an alarm
            pass
        self._close()  # its late confirm must not count for the next copy
        return False

    def _close(self) -> None:
        connection, self._connection, self._is_blocked = self._connection, None, False
        if connection is None:
            return
        with contextlib.suppress(Exception):
            if connection.connected:
                with connecting.until(connection, time.monotonic() + 1):
                    connection.connection.close()
        with contextlib.suppress(Exception):
            connection.collect()


@functools.cache
def keeper(app: Celery, node: str) -> Keeper:
    """Return the object that copies the failed tasks of worker ``node`` to `celery.failed` (cached)."""
    return Keeper(app, node)
