"""`Pipeline` against a scripted fake broker."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from amqp import Connection
from amqp.exceptions import AccessRefused, InternalError

from clusterkit.runtime.core.publish import pipeline
from clusterkit.runtime.core.publish.pipeline import Message, Pipeline
from clusterkit.runtime.errors import NotAllowedError, PublishTimeoutError


class Clock:
    """A fake clock that advances only during waits."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 1_000.0
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self.wait)
        monkeypatch.setattr(pipeline, "time", clock)

    def wait(self, seconds: float) -> None:
        self.now += seconds


class Broker:
    """A fake connection with scripted replies, which records writes and the current node."""

    recoverable_connection_errors = Connection.recoverable_connection_errors
    connect_timeout = 4.0

    def __init__(self, clock: Clock, nodes: int) -> None:
        self.clock = clock
        self.conf: dict[str, Any] = {}
        self.alt = [f"node{number}" for number in range(nodes)] if nodes > 1 else []
        self.node = 0
        self.connects = 0
        self.answers: list[Any] = []
        self.written: list[bytes] = []
        self.timeouts: list[tuple[str, float | None]] = []
        self.timeout: float | None = None
        self.stuck: list[int] = []

    def connection_for_write(self) -> Broker:
        return self

    def ensure_connection(self, **_: Any) -> None:
        self.connects += 1
        self.timeout = None
        transport = SimpleNamespace(
            sock=SimpleNamespace(settimeout=self._set), write=self._write, having_timeout=None
        )
        self.connection = SimpleNamespace(transport=transport, frame_max=131_072, drain_events=self._drain)

    def channel(self) -> Any:
        self._wait_for("channel")
        events: dict[str, set[Any]] = {"basic_ack": set(), "basic_nack": set(), "basic_return": set()}
        self.opened = SimpleNamespace(
            channel_id=1, events=events, confirm_select=lambda: self._wait_for("confirms")
        )
        return self.opened

    def collect(self) -> None:
        """Forget the connection."""

    def maybe_switch_next(self) -> None:
        self.node += 1

    def reply(self, event: str, *args: Any) -> Any:
        """Queue a reply for the next read."""

        def deliver() -> None:
            [callback] = self.opened.events[event]
            callback(*args)

        self.answers.append(deliver)

    def _set(self, seconds: float | None) -> None:
        self.timeout = seconds

    def _wait_for(self, what: str) -> None:
        self.timeouts.append((what, self.timeout))

    def _write(self, data: bytes) -> None:
        self._wait_for("write")
        if self.node in self.stuck:
            self.clock.wait(self.timeout or 0)
            raise TimeoutError
        self.written.append(data)

    def _drain(self, timeout: float) -> None:
        if not self.answers:
            self.clock.wait(timeout)
            raise TimeoutError
        self.answers.pop(0)()


class Reported:
    """Records each message's number, and the reason if it was refused."""

    def __init__(self) -> None:
        self.outcomes: list[tuple[int, str | None]] = []
        self.raises: BaseException | None = None

    def confirmed(self, message: Message) -> None:
        self._record(message, None)

    def refused(self, message: Message, reason: str) -> None:
        self._record(message, reason)

    def _record(self, message: Message, reason: str | None) -> None:
        self.outcomes.append((message.number, reason))
        if self.raises is not None:
            raise self.raises


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
def reported() -> Reported:
    return Reported()


def opened(
    clock: Clock, reported: Reported, *, nodes: int = 1, timeout: float | None = 15.0
) -> tuple[Broker, Pipeline]:
    """A pipeline that has sent messages 1, 2 and 3."""
    broker = Broker(clock, nodes)
    pipe = Pipeline(broker, reported, window=100, timeout=timeout)
    for number in (1, 2, 3):
        pipe.send(message(number))
    pipe.poll()  # connects
    return broker, pipe


def message(number: int, body: bytes = b"body") -> Message:
    return Message(number, f"id{number}", b"target", b"head", body)


def poll_now_and_then(clock: Clock, pipe: Pipeline, times: int, between: Any = None) -> None:
    for _ in range(times):
        clock.wait(0.6)
        pipe.poll()
        if between:
            between()


def test_polling_times_out_without_confirms(clock: Clock, reported: Reported) -> None:
    _, pipe = opened(clock, reported)
    started = clock.now
    with pytest.raises(PublishTimeoutError):
        poll_now_and_then(clock, pipe, 100)
    assert clock.now - started == pytest.approx(15, abs=1)


def test_polling_leaves_a_node_that_confirms_nothing(clock: Clock, reported: Reported) -> None:
    broker, pipe = opened(clock, reported, nodes=3)
    poll_now_and_then(clock, pipe, 8)
    assert (broker.node, broker.connects) == (1, 2)


def test_sending_between_polls_does_not_reset_the_timeout(clock: Clock, reported: Reported) -> None:
    _, pipe = opened(clock, reported)
    with pytest.raises(PublishTimeoutError):
        poll_now_and_then(clock, pipe, 100, between=lambda: pipe.send(message(4)))


def test_time_spent_in_the_caller_does_not_count(clock: Clock, reported: Reported) -> None:
    broker, pipe = opened(clock, reported)
    for number in (4, 5, 6):
        clock.wait(60)
        pipe.send(message(number))
    broker.reply("basic_ack", 6, True)
    pipe.finish()
    assert reported.outcomes == [(number, None) for number in range(1, 7)]


@pytest.mark.parametrize("trouble", [BrokenPipeError("standard output"), KeyboardInterrupt()], ids=repr)
def test_failing_callback_does_not_drop_other_outcomes(
    trouble: BaseException, clock: Clock, reported: Reported
) -> None:
    """A broken pipe is no lost connection: nothing is sent again, and no outcome disappears."""
    broker, pipe = opened(clock, reported)
    reported.raises = trouble
    broker.reply(
        "basic_return", None, "exchange", "nowhere", SimpleNamespace(properties={"correlation_id": "id2"})
    )
    broker.reply("basic_ack", 3, True)
    with pytest.raises(type(trouble)):
        pipe.poll()
    assert reported.outcomes == [
        (1, None),
        (2, "no queue takes the routing key 'nowhere' of exchange 'exchange'"),
        (3, None),
    ]
    assert not pipe.unconfirmed
    reported.raises = None
    pipe.send(message(4))
    broker.reply("basic_ack", 4, False)
    pipe.finish()
    assert (reported.outcomes[3:], broker.connects, len(broker.written)) == ([(4, None)], 1, 4)


def test_confirms_before_a_lost_connection_are_reported(clock: Clock, reported: Reported) -> None:
    broker, pipe = opened(clock, reported)
    broker.reply("basic_ack", 2, True)
    broker.answers.append(lost)
    pipe.poll()
    assert reported.outcomes == [(1, None), (2, None)]
    assert [message.number for message in pipe.unconfirmed] == [3]


def test_confirms_before_an_error_are_reported(clock: Clock, reported: Reported) -> None:
    broker, pipe = opened(clock, reported)
    broker.reply("basic_ack", 2, True)
    broker.answers.append(no_right)
    with pytest.raises(NotAllowedError):
        pipe.poll()
    assert reported.outcomes == [(1, None), (2, None)]


def test_nacked_message_is_resent_until_the_timeout(clock: Clock, reported: Reported) -> None:
    broker, pipe = opened(clock, reported, timeout=2.0)
    broker.reply("basic_nack", 3, True)
    pipe.poll()
    assert not reported.outcomes
    broker.answers.append(lambda: clock.wait(2))
    broker.reply("basic_nack", 6, True)
    pipe.finish()
    assert [number for number, _ in reported.outcomes] == [1, 2, 3]
    assert {reason for _, reason in reported.outcomes} == {
        "the broker refused it (queue full, or not available)"
    }


@pytest.mark.parametrize(
    ("nodes", "timeout", "expected"),
    [(1, 15.0, 15.0), (1, None, None), (3, 15.0, 4.0), (3, 2.0, 2.0), (3, None, 4.0)],
)
def test_socket_waits_are_bounded_by_both_timeouts(
    nodes: int, timeout: float | None, expected: float | None, clock: Clock, reported: Reported
) -> None:
    broker, _ = opened(clock, reported, nodes=nodes, timeout=timeout)
    assert broker.timeouts == [(what, expected) for what in ("channel", "confirms", *["write"] * 3)]


def test_messages_are_resent_to_another_node_if_one_stops_reading(clock: Clock, reported: Reported) -> None:
    broker, pipe = opened(clock, reported, nodes=3)
    broker.written.clear()
    broker.stuck = [0]
    started = clock.now
    pipe.send(message(4))
    assert clock.now - started == pytest.approx(4, abs=1)
    assert broker.node == 1
    broker.reply("basic_ack", 4, True)
    pipe.finish()
    assert [number for number, _ in reported.outcomes] == [1, 2, 3, 4]
    assert len(broker.written) == 4
    assert broker.timeout == 6.0


def test_messages_are_resent_to_another_node_after_an_internal_error(
    clock: Clock, reported: Reported
) -> None:
    def fail() -> None:
        raise InternalError

    broker, pipe = opened(clock, reported, nodes=3)
    broker.answers.append(fail)
    broker.reply("basic_ack", 3, True)
    pipe.finish()
    assert (broker.node, len(broker.written)) == (1, 6)
    assert reported.outcomes == [(1, None), (2, None), (3, None)]


def test_node_timeout_is_capped(clock: Clock, reported: Reported) -> None:
    broker, pipe = opened(clock, reported, nodes=3, timeout=None)
    broker.stuck = list(range(10_000))
    for _ in range(3_000):
        pipe.poll(1.0)
    broker.stuck.clear()
    pipe.poll(1.0)
    assert broker.timeout == 60.0


def test_large_message_gets_a_timeout_per_write(clock: Clock, reported: Reported) -> None:
    broker, pipe = opened(clock, reported)
    broker.written.clear()
    large = message(4, b"x" * 5 * 2**19)
    pipe.send(large)
    assert [len(piece) > 2**18 for piece in broker.written] == [True] * 3
    assert b"".join(broker.written) == pipeline.frames(large, 1, 131_072)


def lost() -> None:
    raise ConnectionResetError


def no_right() -> None:
    raise AccessRefused
