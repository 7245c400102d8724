"""`Splitter` yields the same messages as py-amqp, however the bytes arrive, and leaves the rest to it."""

from __future__ import annotations

import contextlib
import itertools
from types import SimpleNamespace
from typing import Any

import amqp
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from kombu.transport import pyamqp

from clusterkit.runtime.compat import registry
from clusterkit.runtime.compat.amqp import wire
from clusterkit.runtime.contract.headers import REDELIVERED
from clusterkit.runtime.worker.execute import fast_path
from clusterkit.runtime.worker.receive import validation
from tests.support.fakes.amqpsocket import connected, frames
from tests.support.inputs.malformed_messages import Fuzzed, messages

HEARTBEAT = b"\x08\0\0\0\0\0\0\xce"


def call(body: bytes = b"[[], {}, {}]", **headers: Any) -> Fuzzed:
    return Fuzzed({"task": "short", "id": "1", "timelimit": [None, None], **headers}, body)


def read(data: bytes, chunk: int = 50_000, *, split: bool = True, closed: bool = False) -> list[Any]:
    """Read ``data``, which arrives ``chunk`` bytes at a time. Return the deliveries and parsed messages."""
    registry.apply(registry.Role.DEAD_LETTER_READER)
    found: list[Any] = []
    with connected() as (broker, channel):
        channel.callbacks = {"tasks": found.append, "other": lambda message: found.extend([message])}
        if split:
            consumer = SimpleNamespace(channel=channel, _receive_callback=found.append, accept=None)
            wire.Splitter(
                consumer, wire.Acks(print), {"short": "task"}.get, lambda *new: found.extend(new), {"revoked"}
            )
        for at in range(0, len(data), chunk):
            broker.sendall(data[at : at + chunk])
            if closed:
                broker.close()
            wire.read_messages(channel.connection, None)
    return found


def content(found: Any) -> str:
    message = found.parse() if isinstance(found, wire.Delivery) else pyamqp.Message(found)
    return repr((message.delivery_info, message.properties, message.body))


@settings(max_examples=100, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(messages("short"), min_size=1, max_size=3), st.integers(5, 2_000))
def test_yields_the_same_messages_as_py_amqp(sent: list[Fuzzed], chunk: int) -> None:
    data = HEARTBEAT.join(map(frames, sent, itertools.count(1)))
    assert list(map(content, read(data, chunk))) == list(map(content, read(data, split=False)))


@settings(max_examples=200, deadline=None, suppress_health_check=list(HealthCheck))
@given(messages("short"))
def test_a_pool_process_runs_no_message_that_the_main_process_would_refuse_or_hold(sent: Fuzzed) -> None:
    (found,) = read(frames(sent))
    if not isinstance(found, wire.Delivery):
        return
    shared = fast_path.Shared({"application/json"}, {"short"}, '"pid":1', 1)
    if fast_path.parse(shared, [(found.type, found.header, found.body, found.route, 0.0, True)]) != [None]:
        validation.check(message := found.parse())
        assert not any(map(message.headers.get, ("eta", "expires")))
        assert not any(message.headers.get("timelimit") or ())


def test_dispatches_split_and_parsed_messages_in_order() -> None:
    data = b"".join(frames(call(id=str(tag)), tag, again=tag == 2) for tag in range(1, 5))
    found: list[Any] = []
    with connected() as (broker, channel):
        channel.callbacks = {"tasks": found.append}
        consumer = SimpleNamespace(channel=channel, _receive_callback=found.append)
        wire.Splitter(consumer, wire.Acks(print), {"short": "task"}.get, wire.dispatch, ())
        broker.sendall(data)
        wire.read_messages(channel.connection, None)
    assert list(map(content, found)) == list(map(content, read(data, split=False)))


@pytest.mark.parametrize("chunk", [7, 150, 400, 50_000])
def test_the_loop_of_a_green_pool_gets_every_message_in_order(chunk: int) -> None:
    data = b"".join(HEARTBEAT[: 8 * (tag == 6)] + frames(call(), tag, again=tag == 3) for tag in range(1, 9))
    found: list[Any] = []
    with connected() as (broker, channel):
        channel.callbacks = {"tasks": found.append}
        consumer = SimpleNamespace(channel=channel, _receive_callback=found.append, accept=None)
        wire.Splitter(consumer, wire.Acks(print), {"short": "task"}.get, lambda *new: found.extend(new), ())
        for at in range(0, len(data), chunk):
            broker.sendall(data[at : at + chunk])
            with contextlib.suppress(TimeoutError):
                while True:
                    wire._drain_events(channel.connection, 0.001)
    assert list(map(content, found)) == list(map(content, read(data, split=False)))
    assert type(found[0]) is wire.Delivery


def test_takes_a_message_that_arrives_in_two_parts() -> None:
    data = frames(call())
    assert {type(read(data, chunk)[0]) for chunk in range(1, len(data))} == {wire.Delivery}


SPECIAL = {
    "redelivered": frames(call(), again=True),
    "other consumer": frames(call(), consumer="other"),
    "other task": frames(call(task="long")),
    "eta": frames(call(eta="2030-01-01T00:00:00")),
    "expires": frames(call(expires="2030-01-01T00:00:00")),
    "time limit": frames(call(timelimit=[5, None])),
    "compressed": frames(call(compression="application/x-gzip")),
    "redelivered before a pause": frames(call(b"[[], {}, {}]", **{REDELIVERED: True})),
    "revoked": frames(call(id="revoked")),
    "no body": frames(call(b"")),
    "several frames": frames(call(b" " * 10_000)),
    "large": frames(call(b" " * 40_000)),
}


@pytest.mark.parametrize("kind", SPECIAL)
def test_leaves_a_special_message_to_py_amqp(kind: str) -> None:
    assert list(map(type, read(SPECIAL[kind] + frames(call(), 2)))) == [amqp.Message, wire.Delivery]


def test_a_connection_that_closes_within_a_message_is_lost() -> None:
    with pytest.raises(ConnectionResetError):
        read(frames(call())[:-3], closed=True)


def test_no_cumulative_ack_covers_an_unfinished_delivery_or_its_parsed_form() -> None:
    first, second, third, fourth = read(b"".join(frames(call(), tag) for tag in range(1, 5)))
    acks = first.splitter.acks

    def sent_for(*done: Any) -> list[tuple[int, ...]]:
        assert all(map(acks.add, done))
        return [wire._ACK_FRAME.unpack(frame)[5:7] for frame in acks._frames()]

    assert sent_for(second) == [(2, False)]
    first.replace_with(message := first.parse())
    assert sent_for(third) == [(3, False)]
    assert sent_for(message, fourth) == [(4, True)]
