"""Subclasses that make the Redis backend of Celery 5.5 and 5.6 fail whole chords, and safe for threads."""

from __future__ import annotations

import contextlib
import selectors
import threading
import time
from collections.abc import Iterator
from typing import Any

from celery import uuid
from celery.backends import redis as celery_redis
from celery.canvas import group, maybe_signature

from clusterkit.runtime.compat.results import dependents


class Backend(celery_redis.SentinelBackend):
    """A result backend that fails all of a chord's body, as Celery 5.7 does."""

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
