"""Counts finished chord tasks correctly after a failover or crash, and in nested or resent chords."""

from __future__ import annotations

import hashlib
import time
from contextvars import ContextVar
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final

from celery import states
from celery.canvas import chord, group, maybe_signature

from clusterkit.runtime.compat.internals import Chain, without_errbacks
from clusterkit.runtime.compat.results import dependents
from clusterkit.runtime.compat.results.result_backend import COUNT_CHORD_PART
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.store.connection import RETRY_INTERVAL
from clusterkit.runtime.core.store.replication import SMALL_VALUE, ReplicatedBackend
from clusterkit.runtime.util.watchdog import watchdog

if TYPE_CHECKING:
    from collections.abc import Iterator

#: The suffixes that Celery adds to a group's key for the chord's counters.
_COUNTER_SUFFIXES: Final = (".j", ".t", ".s", ".d", ".c")
#: Replaces the outcome ARGV[1] with ARGV[2]. Atomic, because another process may be reading the outcomes.
_REPLACE_OUTCOME: Final = """
if ARGV[3] == '1' then
  if redis.call('ZREM', KEYS[1], ARGV[1]) == 1 then redis.call('ZADD', KEYS[1], ARGV[4], ARGV[2]) end
elseif redis.call('LREM', KEYS[1], 1, ARGV[1]) == 1 then redis.call('RPUSH', KEYS[1], ARGV[2]) end
"""
#: Celery's script. With a ninth argument, it returns 1 if it has counted a new task that is not the last,
#: and otherwise 0; the caller then repeats the call without that argument.
_COUNT: Final = f"""
local function count() {COUNT_CHORD_PART}
end
if not ARGV[9] then return count() end
if redis.call('SISMEMBER', KEYS[4], ARGV[1] .. ':' .. ARGV[4]) == 1 then return 0 end
local ready, more, size = unpack(count(), 1, 3)
return size and ready == size + (more or 0) and 0 or 1
"""
_COUNT_DIGEST: Final = hashlib.sha1(_COUNT.encode(), usedforsecurity=False).hexdigest()
#: While a header task finishes: its result (key, value), unless that is stored already.
_unstored: Final[ContextVar[list[tuple[bytes, Any]] | None]] = ContextVar("unstored", default=None)
#: While a header task is counted: the id of its group.
_counting: Final[ContextVar[str | None]] = ContextVar("counting", default=None)


def _final_tasks(signature: Any) -> Iterator[Any]:
    if isinstance(signature, group):
        for task in signature.tasks:
            yield from _final_tasks(maybe_signature(task))
    elif isinstance(signature, Chain):
        yield from _final_tasks(maybe_signature(signature.tasks[-1]))
    elif isinstance(signature, chord):
        yield from _final_tasks(signature.body)
    else:
        yield signature


def _errbacks(body: Any) -> Any:
    """Return the error callbacks of a chord's ``body``. Celery overlooks those inside a chain or chord."""
    if errbacks := body.options.get("link_error"):
        return errbacks
    if isinstance(body, Chain) and body.tasks:
        return _errbacks(maybe_signature(body.tasks[0]))
    if isinstance(body, chord):
        return _errbacks(maybe_signature(body.body))
    return []


class ChordBackend(ReplicatedBackend):
    """The part of the result backend that counts the header tasks of chords."""

    def apply_chord(self, header_result_args: Any, body: Any, **options: Any) -> None:
        """Start a chord, after resetting its count of finished header tasks in Redis.

        A chord that is sent again with the same ids (after ``freeze()``) must not start with the old count.
        Celery's own reset comes just before the last header task is sent, when other header tasks may already
        have been counted. Celery also keeps the count of a failed chord, so a rerun would fail too.

        For a nested chord, also remove the error callbacks that Celery copies from the enclosing chord. They
        would otherwise run twice, because a failure of the nested chord also fails the enclosing chord.
        """
        for part in _final_tasks(body):
            outer = maybe_signature(part.options.get("chord"))
            if outer and (callbacks := part.options.get("link_error")):
                others = [
                    errback for end in _final_tasks(outer) for errback in end.options.get("link_error") or ()
                ]
                part.options["link_error"] = without_errbacks(callbacks, others)
        group_id = header_result_args[0]
        self.client.delete(*(self.get_key_for_group(group_id, kind) for kind in _COUNTER_SUFFIXES))
        super().apply_chord(header_result_args, body, **options)

    def mark_as_done(
        self, task_id: str, result: Any, request: Any = None, *args: Any, **options: Any
    ) -> None:
        """Store a task's success. A header task's result goes to Redis together with the chord's count."""
        if not (request and request.chord):
            super().mark_as_done(task_id, result, request, *args, **options)
            return
        token = _unstored.set([])
        try:
            super().mark_as_done(task_id, result, request, *args, **options)
            self._store_unstored()
        finally:
            _unstored.reset(token)

    def store_success(self, key: bytes, value: Any) -> None:
        """Store and publish a successful task's encoded result."""
        if (unstored := _unstored.get()) == [] and len(value) <= SMALL_VALUE:
            unstored.append((key, value))
        elif not self.try_write(key, value):
            self.set(key, value)

    def _store_unstored(self) -> None:
        unstored = _unstored.get() or []
        _unstored.set(None)
        for key, value in unstored:
            self.store_success(key, value)

    def on_chord_part_return(self, request: Any, *args: Any, **options: Any) -> Any:
        """Count a finished header task. After the last one, send the chord's body or fail the chord."""
        token = _counting.set(request.group)
        try:
            return super().on_chord_part_return(request, *args, **options)
        finally:
            _counting.reset(token)

    def restore_group(self, group_id: str, *args: Any, **options: Any) -> Any:
        """Return a saved group, but not to a chord that would wait for it forever.

        Celery saves a header that contains groups, and waits for their results without a timeout. A task that
        has raised `Ignore` stores none. Without the saved group, Celery uses the counted outcomes instead.
        """
        saved = super().restore_group(group_id, *args, **options)
        if saved is not None and group_id == _counting.get():
            read = self.client.zrange if self.are_chords_ordered else self.client.lrange
            for outcome in read(self.get_key_for_group(group_id, ".j"), 0, -1):
                _, task_id, state, _ = self.decode(outcome)
                if state != states.SUCCESS and self.get_state(task_id) not in states.READY_STATES:
                    return None
        return saved

    def chord_error_from_stack(self, callback: Any, exc: Exception | None = None) -> Any:
        """Fail a chord. Unlike Celery, also fail each task of its body, and the chord that encloses it."""
        if errbacks := _errbacks(callback):
            callback.options["link_error"] = errbacks
        try:
            return super().chord_error_from_stack(callback, exc)
        finally:
            dependents.fail_steps(self, [callback], exc, overwrite=False)

    def write_chord_key(self, key: Any, value: Any) -> None:
        """Store a chord's size or header results under ``key``, and wait for a replica to confirm."""
        self.ensure(self.replicated, (lambda pipe: pipe.set(key, value, ex=self.chord_expires or None),))

    def count_chord_part(self, keys: list[Any], args: list[Any], **_: Any) -> list[Any]:
        """Count a chord's finished header task by running Celery's Lua script in Redis, and return the reply.

        The last item of the reply is 1 if the caller must send the chord's body.

        Once all header tasks have finished, the script grants a lock to one process, which then sends the
        body. That process may crash, so any other caller waits here until the body is sent or the lock
        expires (6 to 21 s in Celery 5.7). A call that is retried after a Redis failover does not wait for its
        own lock.
        """

        def count(pipe: Any) -> None:
            # EVAL, not EVALSHA: a new master does not have the script yet.
            pipe.eval(_COUNT, len(keys), *keys, *args)

        words = ("EVALSHA", _COUNT_DIGEST, len(keys), *keys, *args, "once")
        command = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        result = next(iter(_unstored.get() or ()), None)
        reply = self.try_together(result, command) if len(args[1]) <= SMALL_VALUE else None
        if reply:
            _unstored.set(None)
        if reply == b":1":
            return [0, 0, 0, 0]
        self._store_unstored()
        self._replace_failure(keys, args)
        with server_waits.request():
            while True:
                ready, more, size, claimed = self.ensure(self.replicated, (count,))
                complete = size and ready == int(size) + int(more or 0)
                if not complete or claimed or self.client.get(keys[5]) == str(args[7]).encode():
                    return [ready, more, size, int(bool(complete))]
                watchdog.beat()  # this may be a worker's main process
                time.sleep(RETRY_INTERVAL)

    def _replace_failure(self, keys: list[Any], args: list[Any]) -> None:
        """Replace a header task's counted failure with its success, as with ``acks_on_timeout=False``.

        Celery's script keeps the first outcome of each header task.
        """
        task_id, outcome, is_ordered, index = args[:4]
        is_counted = self.client.sismember(keys[3], f"{task_id}:{index}")
        if not is_counted or self.decode(outcome)[2] != states.SUCCESS:
            return
        if is_ordered:
            counted = self.client.zrange(keys[0], index, index, byscore=True)
        else:
            counted = self.client.lrange(keys[0], 0, -1)
        for earlier in counted:
            _, earlier_id, state, _ = self.decode(earlier)
            if earlier_id == task_id and state != states.SUCCESS:
                replace = methodcaller("eval", _REPLACE_OUTCOME, 1, keys[0], earlier, *args[1:4])
                self.ensure(self.replicated, (replace,))
