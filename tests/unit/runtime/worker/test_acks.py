"""Grouped acknowledgements: one frame covers several messages only if all earlier ones are settled."""

from __future__ import annotations

import struct
from collections.abc import Callable
from threading import Thread
from types import SimpleNamespace
from typing import Any

import pytest
from amqp.method_framing import frame_writer

from clusterkit.runtime.compat.amqp.wire import Acks

FRAME = struct.Struct(">BHIHHQBB")


class Loop:
    """A fake event loop, and a channel that records its writes."""

    def __init__(self) -> None:
        self.soon: list[Callable[[], None]] = []
        self.writes: list[bytes] = []
        self.acks = Acks(self.soon.append)
        self.channel = self.new_channel()

    def new_channel(self) -> Any:
        connection = SimpleNamespace(
            transport=SimpleNamespace(write=self.writes.append),
            connected=True,
            bytes_sent=0,
            frame_max=131_072,
        )
        connection.frame_writer = frame_writer(connection, connection.transport)
        return SimpleNamespace(channel_id=3, connection=connection)

    def deliver(self, *tags: int) -> list[Any]:
        messages = [
            SimpleNamespace(channel=self.channel, delivery_tag=tag, acknowledged=False) for tag in tags
        ]
        for message in messages:
            self.acks.track(message)
        return messages

    def done(self, *messages: Any) -> None:
        for message in messages:
            assert self.acks.add(message)
            message.acknowledged = True  # a property in kombu

    def run_once(self) -> list[list[tuple[int, bool]]]:
        """Run one iteration; return the ``(tag, multiple)`` of the frames in each write."""
        due, self.soon[:] = list(self.soon), []
        for callback in due:
            callback()
        written, self.writes[:] = list(self.writes), []
        return [[self._read(frame) for frame in FRAME.iter_unpack(data)] for data in written]

    def _read(self, frame: tuple[int, ...]) -> tuple[int, bool]:
        kind, channel, size, class_id, method, tag, multiple, end = frame
        assert (kind, channel, size, class_id, method, end) == (1, 3, 13, 60, 80, 0xCE)
        return tag, bool(multiple)


@pytest.fixture
def loop() -> Loop:
    return Loop()


def test_acknowledges_consecutive_messages_with_one_frame(loop: Loop) -> None:
    loop.done(*reversed(loop.deliver(1, 2, 3)))
    assert loop.run_once() == [[(3, True)]]
    assert loop.run_once() == []


def test_sends_nothing_before_the_next_loop_iteration(loop: Loop) -> None:
    loop.done(*loop.deliver(1))
    assert loop.writes == []


def test_a_multiple_ack_never_covers_an_unfinished_message(loop: Loop) -> None:
    first, two, three, four = loop.deliver(1, 2, 3, 4)
    loop.done(first, three, four)
    assert loop.run_once() == [[(1, True), (3, False), (4, False)]]
    loop.done(two)
    assert loop.run_once() == [[(2, True)]]


def test_a_multiple_ack_does_not_cover_a_delivery_that_has_since_been_parsed(loop: Loop) -> None:
    _, second, _parsed = loop.deliver(1, 2, 1)
    loop.done(second)
    assert loop.run_once() == [[(2, False)]]


def test_frees_acknowledged_messages_while_an_earlier_task_still_runs(loop: Loop) -> None:
    _, *others = loop.deliver(*range(1, 100))
    loop.done(*others)
    loop.run_once()
    assert len(loop.acks._open) == 1


def test_a_rejected_message_does_not_prevent_a_multiple_ack(loop: Loop) -> None:
    first, two, three = loop.deliver(1, 2, 3)
    first.acknowledged = True  # rejected
    loop.done(two, three)
    assert loop.run_once() == [[(3, True)]]


def test_acknowledges_one_by_one_after_a_gap_in_delivery_tags(loop: Loop) -> None:
    loop.done(*loop.deliver(1, 3, 4))
    assert loop.run_once() == [[(1, False), (3, False), (4, False)]]


def test_a_message_of_a_lost_connection_is_not_acknowledged_on_the_new_one(loop: Loop) -> None:
    (old,) = loop.deliver(1)
    loop.channel = loop.new_channel()
    new = loop.deliver(1, 2)
    assert not loop.acks.add(old)
    loop.done(*new)
    assert loop.run_once() == [[(2, True)]]


def test_an_ack_that_races_with_a_reconnect_is_not_sent_on_the_new_channel(loop: Loop) -> None:
    class Overtaken(SimpleNamespace):
        @property
        def acknowledged(self) -> bool:  # a pool thread reads this after it has checked the channel
            loop.channel = loop.new_channel()
            loop.deliver(1)
            return False

    old: Any = Overtaken(channel=loop.channel, delivery_tag=1)
    loop.acks.track(old)
    assert loop.acks.add(old)
    assert loop.run_once() == []


def test_sends_no_acks_on_a_closed_connection(loop: Loop) -> None:
    loop.done(*loop.deliver(1))
    loop.channel.connection.connected = False
    assert loop.run_once() == []
    loop.done(*loop.deliver(2))
    loop.channel.connection = None
    assert loop.run_once() == []


def test_an_ack_added_during_a_write_is_sent_in_the_next_iteration(loop: Loop) -> None:
    """This happens in a thread, or while a greenlet waits for the socket to become writable."""
    first, two, three = loop.deliver(1, 2, 3)
    write = loop.channel.connection.transport.write

    def write_slowly(data: bytes) -> None:
        loop.channel.connection.transport.write = write
        loop.done(two, three)
        write(data)

    loop.channel.connection.transport.write = write_slowly
    loop.done(first)
    assert loop.run_once() == [[(1, True)]]
    assert loop.run_once() == [[(3, True)]]


def test_acks_wait_while_py_amqp_is_writing(loop: Loop) -> None:
    loop.done(*loop.deliver(1))
    sent = Thread(target=loop.run_once)
    with loop.channel.connection.frame_writer.lock:
        sent.start()
        sent.join(0.05)
        assert sent.is_alive()
    sent.join(60)
    assert not sent.is_alive()


def test_py_amqp_waits_while_acks_are_being_written(loop: Loop) -> None:
    loop.deliver(1)
    heartbeat = Thread(target=loop.channel.connection.frame_writer, args=(8, 0, None, None, None))
    with loop.acks._lock:
        heartbeat.start()
        heartbeat.join(0.05)
        assert loop.writes == []
    heartbeat.join(60)
    assert len(loop.writes) == 1
