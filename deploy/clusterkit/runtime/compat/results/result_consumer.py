"""Waits for results across a failover of the result store."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import redis.client
import redis.exceptions
from celery import states
from celery.backends import asynchronous
from celery.backends import redis as celery_redis
from celery.backends.asynchronous import greenletDrainer
from celery.result import ResultSet
from celery.utils.log import get_logger
from kombu.utils.compat import detect_environment

from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.backports import backport_results
from clusterkit.runtime.compat.results.redis_client import CONNECTION_ERRORS

logger = get_logger(__name__)

#: Seconds between polls for awaited results, in case a pub/sub message was lost.
_POLL_INTERVAL = 10.0
#: The most results that are read in one go, and the most channels that are left with one command.
_BATCH: Final = 200
#: Seconds of CPU time that `on_interval` may use. Its next call waits for the excess, times the factor.
_CHEAP, _INTERVAL_PAUSE = 0.001, 20
#: Seconds for which a wait that has read more than `_BATCH` messages lets further ones accumulate.
_GATHER: Final = 0.01
_Consumer: Any = versions.base_class(celery_redis.ResultConsumer, backport_results.ResultConsumer)


def try_reading(backend: Any, read: Callable[[], object]) -> None:
    """Call ``read``, a check that a wait repeats. A producer skips it while the result store is down.

    The client's retries would ignore the caller's timeout. A worker keeps them: its waits must not fail.
    """
    consumer = getattr(backend, "result_consumer", None)
    if not isinstance(consumer, ResultConsumer) or backend.retry_timeout is None:
        read()
    elif consumer._lost_since is None:
        try:
            with backend.without_retries() as errors:
                read()
        except CONNECTION_ERRORS as error:
            if error not in errors or isinstance(error, redis.exceptions.AuthenticationError):
                raise
            consumer._mark_lost(error)


def patch_group_waits() -> None:
    """Make a wait for a chord check the header for failures in bulk, and a thread not sleep per result."""
    ResultSet.maybe_throw = _throw_first_failure
    asynchronous.sleep = _switch_greenlet


def _switch_greenlet(seconds: float) -> None:
    # In a thread, `sleep(0)` takes 60 microseconds.
    if seconds or detect_environment() != "default":
        time.sleep(seconds)


def _throw_first_failure(group: Any, callback: Any = None, propagate: bool = True) -> None:  # noqa: FBT001, FBT002
    unfinished: set[str] = set()
    # A callback is also called for unfinished tasks.
    if callback is None and (unknown := _unknown(group.results)):
        backend = unknown[0].backend
        if hasattr(backend, "unfinished_of"):
            unfinished = backend.unfinished_of([pending for pending in unknown if pending.backend is backend])
    for result in group.results:
        if getattr(result, "id", None) not in unfinished:
            result.maybe_throw(callback=callback, propagate=propagate)


def _ids_of(result: Any, *, with_parents: bool = True) -> Iterator[str]:
    """Yield the ids of the tasks that ``result`` stands for, and by default of those before them."""
    while result is not None:
        for member in getattr(result, "results", ()):
            yield from _ids_of(member, with_parents=with_parents)
        yield getattr(result, "id", "")
        result = getattr(result, "parent", None) if with_parents else None


def _unknown(results: list[Any]) -> list[Any]:
    return [result for result in results if getattr(result, "_cache", ...) is None]  # a group has no cache


def remember(result: Any, meta: dict[str, Any] | None) -> None:
    """Give the `AsyncResult` ``result`` the state ``meta``, if that state is final."""
    result._maybe_set_cache(meta)


class _PubSub(redis.client.PubSub):
    """Leaves channels in bulk. It never stays in more channels that it has left than in others."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self._left: set[bytes] = set()
        super().__init__(*args, **options)

    def subscribe(self, *keys: Any, **handlers: Any) -> Any:
        self._left.difference_update(keys)
        if len(keys) != 1 or not self.channels or not (self.connection and self.connection._sock):
            return super().subscribe(*keys, **handlers)  # type: ignore[no-untyped-call, unused-ignore]
        (key,) = keys  # redis-py takes twice as long
        self.channels[key] = None
        self.pending_unsubscribe_channels.discard(key)
        command = b"*2\r\n$9\r\nSUBSCRIBE\r\n$%d\r\n%b\r\n" % (len(key), key)
        return self.connection.send_packed_command([command], check_health=False)

    def has_message(self) -> bool:
        return bool(self.subscribed and self.connection and self.connection.can_read())

    def unsubscribe(self, *keys: Any) -> None:
        self._left.update(keys)
        others = len(self.channels) - len(self.pending_unsubscribe_channels) - len(self._left)
        if len(self._left) >= min(others, _BATCH):
            left, self._left = self._left, set()
            super().unsubscribe(*left)  # type: ignore[no-untyped-call, unused-ignore]


class ResultConsumer(_Consumer):
    """A result consumer that resubscribes after a lost connection, and also polls every 10 s.

    It connects at its first wait, so a process that only sends tasks has no subscriptions.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._lost_since: float | None = None
        self._polled_at = time.monotonic()
        #: On a shared backend: the task ids and the `on_message` of each wait that has one.
        self._listeners: dict[int, tuple[set[str], Callable[[Any], object]]] = {}
        #: For each wait: the errors of the undecodable results that it has yet to look at, by task id.
        self._undecodable: dict[int, dict[str, Exception]] = {}
        #: The keys that may have been stored before their subscription began, and have not been read since.
        self._unread: set[bytes] = set()
        self._decode_result = self._decode_or_error

    def _decode_or_error(self, stored: bytes) -> Any:
        """Return a result's fields, or the error. Any wait reads all results, so it must not raise here."""
        try:
            return self.backend.decode_result(stored)
        except Exception as error:  # noqa: BLE001 - raised in the waits for this result
            return error

    def _wait_for_pending(
        self, result: Any, *, on_interval: Any = None, on_message: Any = None, **options: Any
    ) -> Iterator[None]:
        errors: dict[str, Exception] = {}

        def check() -> None:
            own = set(_ids_of(result, with_parents=False)) if errors else ()
            while errors:
                task_id, error = errors.popitem()
                if task_id in own:
                    raise error
            if on_interval:
                on_interval()

        self._connect()
        if not on_message:  # `on_wait_for_pending` reads them, but reports nothing
            self._unread.difference_update(
                map(self._get_key_for_task, filter(None, _ids_of(result, with_parents=False)))
            )
        self._undecodable[id(errors)] = errors
        if on_message and self.app.conf.get("result_backend_thread_safe"):
            # Celery has one `on_message` for all threads and greenlets that share the backend.
            self._listeners[id(errors)], on_message = (set(_ids_of(result)), on_message), None
        try:
            yield from super()._wait_for_pending(result, on_interval=check, on_message=on_message, **options)
        finally:
            del self._undecodable[id(errors)]
            self._listeners.pop(id(errors), None)

    def on_state_change(self, meta: Any, message: Any) -> None:
        """Handle a task's new state, or the error of decoding the state on the channel of ``message``."""
        if isinstance(meta, Exception):
            for errors in [*self._undecodable.values()]:
                errors[self.backend._strip_prefix(message["channel"])] = meta
            return
        for ids, on_message in [*self._listeners.values()]:
            if meta.get("task_id") in ids:
                on_message(meta)
        super().on_state_change(meta, message)

    def start(self, initial_task_id: str, **_: Any) -> None:
        """Open the pub/sub connection, and subscribe to the result of the task ``initial_task_id``."""
        with self._locked():
            self._pubsub = self._new_pubsub()
            self._consume_from(initial_task_id)

    def consume_from(self, task_id: str) -> None:
        """Subscribe to a task's result. Before the first wait, or if the store is down, subscribe later."""
        key = self._get_key_for_task(task_id)
        with self._locked():
            if key not in self.subscribed_to:
                self._unread.add(key)
            # With gevent and eventlet, a greenlet calls the callbacks of `then` without a wait.
            if self._lost_since is None and (self._pubsub or isinstance(self.drainer, greenletDrainer)):
                super().consume_from(task_id)
                return
            self._pending_unsubscribe.discard(key)
            self.subscribed_to.add(key)

    def _connect(self) -> None:
        if self._pubsub is None:
            with self._locked(), self.reconnect_on_error():
                if self._pubsub is None and self._lost_since is None and self.subscribed_to:
                    self._pubsub = self._new_pubsub()
                    self._pubsub.subscribe(*self.subscribed_to)

    def cancel_for(self, task_id: str) -> None:
        """Unsubscribe from a task's result. Every `AsyncResult` calls this when it is garbage collected."""
        if self.subscribed_to:
            self._unread.discard(self._get_key_for_task(task_id))
            super().cancel_for(task_id)

    def on_wait_for_pending(self, result: Any, **options: Any) -> None:
        """Fetch the results that are already stored. If the store is down, they are fetched later."""
        if self._lost_since is None:
            try:
                if isinstance(result, ResultSet):
                    self._fetch(result.results)
                else:
                    try_reading(self.backend, partial(super().on_wait_for_pending, result, **options))
            except self._connection_errors as error:
                self._mark_lost(error)

    def _fetch(self, members: list[Any]) -> None:
        # Celery also fetches the known results again, and then sleeps for 0.5 s if any result is missing.
        for nested in members:
            if isinstance(nested, ResultSet):
                self._fetch(nested.results)
        wanted = [pending for pending in _unknown(members) if not pending.ignored]
        for start in range(0, len(wanted), _BATCH):
            batch = wanted[start : start + _BATCH]
            values = self.backend.mget([self._get_key_for_task(pending.id) for pending in batch])
            for pending, stored in zip(batch, values, strict=True):
                remember(pending, stored and self.backend.decode_result(stored))
                if pending._cache and (bucket := self.buckets.pop(pending, None)) is not None:
                    bucket.append(pending)
                # Another object with this id is still waiting, and the result's message may never come.
                if stored and pending._cache and self._get_key_for_task(pending.id) in self.subscribed_to:
                    self.on_state_change(self.backend.decode_result(stored), None)

    def drain_events_until(
        self, p: Any, timeout: float | None = None, on_interval: Callable[[], object] | None = None
    ) -> Iterator[None]:
        """Handle result messages until the promise ``p`` is fulfilled, and yield after each few.

        For a chord, ``on_interval`` checks the whole header for failures. Celery calls it after every
        message, which takes quadratic time.
        """
        call_at, total = 0.0, 0
        for _ in super().drain_events_until(p, timeout):
            count = self._read_arrived(p)
            yield
            total += count
            if count < _BATCH < total and not p.ready:
                time.sleep(_GATHER)  # waking up for each result costs more than reading it
            if on_interval and (p.ready or time.monotonic() >= call_at):
                start = time.thread_time()
                on_interval()
                call_at = time.monotonic() + (time.thread_time() - start - _CHEAP) * _INTERVAL_PAUSE

    def _read_arrived(self, p: Any) -> int:
        """Handle and count the messages that have arrived. Those after ``p``'s belong to other waits."""
        count = 0
        if p.ready or self.on_message or self._listeners or isinstance(self.drainer, greenletDrainer):
            return count
        with self._locked(), self.reconnect_on_error():
            pubsub = None if getattr(self, "_socket_waiter", False) else self._pubsub
            while count < _BATCH and not p.ready and pubsub and pubsub.has_message():
                count += 1
                message = pubsub.handle_message(pubsub.connection.read_response())
                if message and message["channel"] in self.subscribed_to:  # or the result is known
                    self.on_state_change(self._decode_result(message["data"]), message)
        return count

    def drain_events(self, timeout: float | None = None) -> None:
        """Wait up to ``timeout`` seconds for result messages. If the connection was lost, try to reconnect.

        Raises:
            redis.exceptions.ConnectionError: the outage has exceeded the backend's ``retry_timeout``.
        """
        if self._lost_since is not None and not self._resubscribe():
            time.sleep(min(timeout or 1.0, 1.0))
            return
        self._connect()
        if self._unread:
            with self._locked(), self.reconnect_on_error():
                unread, self._unread = self._unread, set()
                self._read(list(unread & self.subscribed_to))
            return  # the caller's result may have been among them
        super().drain_events(timeout)
        if time.monotonic() - self._polled_at >= _POLL_INTERVAL:
            with self._locked(), self.reconnect_on_error():
                self._poll()

    def _reconnect(self) -> None:
        self._mark_lost(None)

    def _mark_lost(self, error: Exception | None) -> None:
        with self._locked():
            if self._lost_since is None:
                self._lost_since = time.monotonic()
                logger.info("Lost the connection to the result store: %s", error or "connection closed")
            if self._pubsub is not None:
                with contextlib.suppress(*CONNECTION_ERRORS, redis.exceptions.RedisError):
                    self._pubsub.close()
            self._pubsub = None

    def _resubscribe(self) -> bool:
        with self._locked():
            if self._lost_since is None:  # another thread has resubscribed
                return True
            try:
                self.subscribed_to -= self._pending_unsubscribe
                self._pending_unsubscribe.clear()
                pubsub = self._new_pubsub()
                if self.subscribed_to:
                    pubsub.subscribe(*self.subscribed_to)
                self._pubsub = pubsub
                # Poll after subscribing, so that no result falls between the two.
                self._poll()
            except self._connection_errors as error:
                outage = time.monotonic() - self._lost_since
                self._mark_lost(error)
                limit = self.backend.retry_timeout
                # With gevent and eventlet one drainer serves all waits, and an error would stop it for good.
                is_shared = isinstance(self.drainer, greenletDrainer)
                if not is_shared and limit is not None and outage >= limit:
                    self._lost_since = time.monotonic()  # the next wait gets the full timeout
                    raise redis.exceptions.ConnectionError(
                        "cannot get the task's result: the result store has been unreachable for"
                        f" {outage:.0f} s ({error}). The task is not cancelled;"
                        " call get() again when the result store is back"
                    ) from error
                return False
            self._lost_since = None
            return True

    def _new_pubsub(self) -> Any:
        return _PubSub(self.backend.fail_fast_client.connection_pool, ignore_subscribe_messages=True)

    def _poll(self) -> None:
        self._polled_at = time.monotonic()
        self._unread.clear()
        self._read(list(self.subscribed_to))

    def _read(self, keys: list[bytes]) -> None:
        if not keys:
            return
        unfinished = {}
        for key, stored in zip(keys, self.backend.fail_fast_client.mget(keys), strict=True):
            meta = self._decode_result(stored) if stored else {"status": states.PENDING}
            if stored:
                self.on_state_change(meta, {"channel": key})
            if isinstance(meta, dict) and meta["status"] not in states.READY_STATES:
                unfinished[self.backend._strip_prefix(key)] = meta["status"]
        for meta in self.backend.revoked_of(unfinished):
            self.on_state_change(meta, None)
