"""A worker node without a broker: Celery's worker and pool, with Celery's or clusterkit's consumer."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any

import billiard.pool
from celery import Celery, _state, bootsteps
from celery.result import allow_join_result
from kombu.asynchronous import get_event_loop, set_event_loop
from kombu.message import Message
from kombu.serialization import prepare_accept_content

from tests.support.inputs.malformed_messages import Fuzzed


class Channel:
    """A fake channel that records how each message is settled: acknowledged, requeued or dead-lettered."""

    def __init__(self) -> None:
        self.no_ack_consumers: set[str] = set()
        self.settled: dict[int, str] = {}

    def basic_ack(self, tag: int, multiple: bool = False) -> None:
        assert not multiple
        self._settle(tag, "ack")

    def basic_reject(self, tag: int, requeue: bool = True) -> None:
        self._settle(tag, "requeue" if requeue else "dead")

    def _settle(self, tag: int, how: str) -> None:
        assert tag not in self.settled, "settled twice: the broker would close the channel"
        self.settled[tag] = how


class Node:
    """A worker node of the given ``pool`` and ``consumer`` classes. Register the tasks of ``app`` first."""

    def __init__(self, app: Celery, pool: Any, consumer: type, concurrency: int = 2) -> None:
        self.app = app
        self.app.finalize()
        self._cleanup = ExitStack()  # a worker changes the globals of its process
        self._cleanup.callback(set_event_loop, get_event_loop())
        self._cleanup.callback(setattr, billiard.pool, "Lock", billiard.pool.Lock)
        set_event_loop(None)
        with allow_join_result():  # restores the flag that would forbid `get()` in a test
            worker = app.WorkController(
                hostname="unit@localhost",
                pool_cls=pool,
                consumer_cls=consumer,
                concurrency=concurrency,
                use_eventloop=not pool.is_green,
            )
        self.pool, self.hub, self.consumer = worker.pool, worker.hub, worker.consumer
        self._cleanup.callback(self.hub.close if self.hub else worker.timer.clear)
        self.consumer.qos = SimpleNamespace(increment_eventually=int, decrement_eventually=int)
        self.channel = Channel()
        self.number = 0

    @contextmanager
    def activated(self) -> Iterator[None]:
        """Start the node and make its app the current app, as in a worker process; stop the pool on exit."""
        with self._cleanup:
            self._cleanup.callback(_state.set_default_app, _state.default_app)
            self._cleanup.callback(_state.get_current_app().set_current)
            self.app.set_current()
            self.app.set_default()
            self.start()
            self._cleanup.callback(self.pool.terminate if self.pool.uses_semaphore else self.pool.stop)
            self.consumer.blueprint.state = bootsteps.RUN
            self.consumer.update_strategies()
            yield

    def start(self) -> None:
        self.pool.start()

    def message(self, fuzzed: Fuzzed) -> Message:
        """Return ``fuzzed`` as a message delivered by the broker."""
        self.number += 1
        return Message(
            fuzzed.body,
            delivery_tag=self.number,
            content_type=fuzzed.content_type,
            content_encoding=fuzzed.content_encoding,
            delivery_info={"exchange": "celery", "routing_key": "default", "redelivered": False},
            properties=dict(fuzzed.properties),
            headers=dict(fuzzed.headers),
            channel=self.channel,
            accept=prepare_accept_content(self.app.conf.accept_content),
        )

    def receive(self, fuzzed: Fuzzed, *, again: bool = False) -> Message:
        """Pass a message to the consumer; ``again`` marks it as redelivered."""
        message = self.message(fuzzed)
        message.delivery_info["redelivered"] = again
        self.consumer.create_task_handler()(message)
        return message

    def outcome(self, number: int, within: float = 120) -> str:
        """Run the event loop until message ``number`` is settled; return how, or "nothing" on timeout."""
        deadline = time.monotonic() + within
        while number not in self.channel.settled and time.monotonic() < deadline:
            for callback in self.hub._pop_ready():
                callback()
            time.sleep(0.001)
        return self.channel.settled.get(number, "nothing")

    def is_scheduled(self, message: Message) -> bool:
        return any(
            getattr(arg, "message", None) is message
            for scheduled in self.hub.timer.queue
            for arg in scheduled.entry.args
        )
