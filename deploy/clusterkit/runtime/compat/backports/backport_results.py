"""Subclasses that make the Redis backend of Celery 5.5 and 5.6 safe for redeliveries and threads."""

from __future__ import annotations

import contextlib
import selectors
import threading
import time
from typing import TYPE_CHECKING, Any, Final

from celery import uuid
from celery.backends import redis as celery_redis
from celery.canvas import group, maybe_signature
from celery.exceptions import ChordError
from celery.result import allow_join_result
from celery.utils.log import get_logger

from clusterkit.runtime.compat.results import dependents

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

logger = get_logger(__name__)

#: Suffixes of a chord's keys: results, added parts, size, counted parts, saved group, claim. They hold the
#: same data as in Celery 5.7, because nodes of two versions share a chord during a release.
_KEYS: Final = (".j", ".t", ".s", ".d", "", ".c")
#: Counts a header task once, and lets one process claim a complete chord. `Backend.on_chord_part_return`
#: lists the arguments.
COUNT_PART: Final = """
if redis.call('GET', KEYS[6]) == 'done' then return {0, 0, 0, 0} end
local is_new = redis.call('SADD', KEYS[4], ARGV[1] .. ':' .. ARGV[4]) == 1
local finished
if ARGV[3] == '1' then
  if is_new then redis.call('ZADD', KEYS[1], ARGV[4], ARGV[2]) end
  finished = redis.call('ZCOUNT', KEYS[1], '-inf', '+inf')
else
  finished = is_new and redis.call('RPUSH', KEYS[1], ARGV[2]) or redis.call('LLEN', KEYS[1])
end
for key = 1, 5 do
  local seconds = ARGV[key < 5 and 5 or 6]
  if seconds ~= '0' then redis.call('EXPIRE', KEYS[key], seconds) end
end
local added, size = unpack(redis.call('MGET', KEYS[2], KEYS[3]))
local is_complete = size and finished == size + (added or 0)
return {finished, added, size, is_complete and redis.call('SET', KEYS[6], ARGV[8], 'NX', 'EX', ARGV[7]) and 1}
"""
#: Seconds for which a claim lasts, and for which a finished chord ignores duplicates. Both as in Celery 5.7.
_CLAIM_EXPIRES, _DONE_EXPIRES = 21, 300


class Backend(celery_redis.SentinelBackend):
    """A result backend that counts each header task of a chord once, even if the task runs again.

    Celery counts a task twice if a rerun has a different result, so the chord's body starts early or never.
    """

    count_chord_part: Callable[..., Any]

    def on_chord_part_return(self, request: Any, state: str, result: Any, *_: Any, **__: Any) -> None:
        """Count a finished header task. After the last one, send the chord's body or fail the chord."""
        if not (request.id and request.group):
            return
        keys = [self.get_key_for_group(request.group, suffix) for suffix in _KEYS]
        outcome = self.encode([1, request.id, state, self.encode_result(result, state)])
        index = "+inf" if request.group_index is None else request.group_index
        expires, ordered = self.expires or 0, int(bool(self._chord_zset))
        args = [request.id, outcome, ordered, index, expires, expires, _CLAIM_EXPIRES, uuid()]
        finished, *_counts, claimed = self.count_chord_part(keys, args)
        if not claimed:
            return
        body = maybe_signature(request.chord, app=self.app)
        try:
            if (values := self._header_values(request.group, finished)) is not None:
                body.delay(values)
        except Exception as error:
            logger.exception("Chord %r failed", request.group)
            failure = error if isinstance(error, ChordError) else ChordError(f"Join error: {error!r}")
            self.chord_error_from_stack(body, failure)
        with self.client.pipeline() as pipe:
            pipe.delete(*keys[:4]).set(keys[5], "done", ex=_DONE_EXPIRES).execute()

    def _header_values(self, group_id: str, count: int) -> Any:
        """Return the results of a chord's header, or None if another process has finished the chord."""
        nested = self.restore_group(group_id)  # saved only if the header contains groups
        if nested is not None:
            nested.on_ready()
            with allow_join_result():
                return nested.join_native(timeout=self.app.conf.result_chord_join_timeout)
        read = self.client.zrange if self._chord_zset else self.client.lrange
        stored = read(self.get_key_for_group(group_id, ".j"), 0, -1)
        return (
            [self._unpack_chord_result(encoded, self.decode) for encoded in stored]
            if len(stored) >= count
            else None
        )

    def chord_error_from_stack(self, callback: Any, exc: Any = None) -> None:
        """Fail a chord's body and the rest of its chain, whose callers would otherwise wait forever."""
        if isinstance(callback, group) and not hasattr(self, "_handle_group_chord_error"):
            for task in callback.tasks:
                Backend.chord_error_from_stack(self, maybe_signature(task, app=self.app), exc)
        else:
            if not (callback.id or isinstance(callback, group)):
                callback.set(task_id=uuid())
            super().chord_error_from_stack(callback, exc)
        dependents.fail_steps(self, callback.options.get("chain"), exc)


class ResultConsumer(celery_redis.ResultConsumer):
    """Lets one thread or greenlet at a time use the pub/sub connection."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._pending_unsubscribe: set[bytes] = set()
        self._lock, self._users = threading.RLock(), 0

    def on_after_fork(self) -> None:
        """Reset the pub/sub connection and its lock in a forked child, which may inherit the lock as held."""
        self._lock, self._users = threading.RLock(), 0
        super().on_after_fork()

    @contextlib.contextmanager
    def reconnect_on_error(self) -> Iterator[None]:
        """Reconnect to Redis if the ``with`` block raises a connection error, and suppress the error."""
        try:
            yield
        except self._connection_errors:
            self._reconnect()

    def cancel_for(self, task_id: str) -> None:
        """Unsubscribe from a result without blocking: the garbage collector may call this at any time."""
        self._pending_unsubscribe.add(self._get_key_for_task(task_id))
        if not self._users:
            with self._locked():
                pass

    def drain_events(self, timeout: float | None = None) -> None:
        """Handle one message, waiting up to ``timeout`` seconds (at most 1) without holding the lock."""
        if self._receive():
            return
        pubsub, seconds = self._pubsub, 1.0 if timeout is None else min(timeout, 1.0)
        if pubsub is None:
            time.sleep(seconds)
        elif not pubsub.subscribed:
            pubsub.subscribed_event.wait(seconds)
        else:  # another thread may close the connection meanwhile
            with (
                contextlib.suppress(AttributeError, OSError, ValueError),
                selectors.DefaultSelector() as waiter,
            ):
                waiter.register(pubsub.connection._sock, selectors.EVENT_READ)
                waiter.select(seconds)
        self._receive()

    def _receive(self) -> bool:
        with self._locked(), self.reconnect_on_error():
            if not (self._pubsub and self._pubsub.subscribed and self._pubsub.connection.can_read()):
                return False
            if message := self._pubsub.get_message():  # None for the reply to a subscription
                self.on_state_change(self._decode_result(message["data"]), message)
        return True

    def _unsubscribe(self, key: bytes) -> None:
        if key in self.subscribed_to:
            self.subscribed_to.remove(key)
            if self._pubsub:
                with self.reconnect_on_error():
                    self._pubsub.unsubscribe(key)

    def _consume_from(self, task_id: str) -> None:
        self._pending_unsubscribe.discard(self._get_key_for_task(task_id))
        super()._consume_from(task_id)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with self._lock:
            self._users += 1
            try:
                yield
                while self._users == 1 and self._pending_unsubscribe:
                    self._unsubscribe(self._pending_unsubscribe.pop())
            finally:
                self._users -= 1
