"""A publish has one deadline, however many broker nodes it tries."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import kombu
import pytest
from amqp.exceptions import InternalError
from celery import Celery
from celery.app.trace import build_tracer
from kombu.transport import memory

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.core.publish import connecting, deadline
from clusterkit.runtime.core.publish import producer as publish
from clusterkit.runtime.errors import PublishTimeoutError

LOST, NO_CONFIRM = ConnectionResetError("lost"), TimeoutError("no confirm")


class Publishes:
    """Scripts the outcome of each attempt on a fake clock, and records its timeout."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *outcomes: tuple[float, Exception | None]) -> None:
        self.now, self.outcomes, self.given = 0.0, list(outcomes), list[float]()
        clock = SimpleNamespace(monotonic=lambda: self.now, time=lambda: self.now, sleep=self._wait)
        monkeypatch.setattr(deadline, "time", clock)
        monkeypatch.setattr(connecting, "connect", lambda *_: None)
        monkeypatch.setattr(connecting, "until", self._until)
        monkeypatch.setattr(kombu.Producer, "publish", self._try)
        monkeypatch.setattr(memory.Transport, "recoverable_connection_errors", (OSError,), raising=False)

    def _wait(self, seconds: float) -> None:
        self.now += seconds

    @contextlib.contextmanager
    def _until(self, _: Any, give_up_at: float, node_timeout: float) -> Iterator[None]:
        self.given.append(round(min(give_up_at - self.now, node_timeout), 1))
        yield

    def _try(self, *_: Any, timeout: float, confirm_timeout: float, **__: Any) -> str:
        assert timeout == confirm_timeout >= self.given[-1]
        seconds, error = self.outcomes.pop(0)
        self._wait(min(seconds, self.given[-1]))
        if error:
            raise error
        return "confirmed"


def producer(nodes: int, seconds: float | None = 15) -> publish.Producer:
    urls = ";".join(["memory://"] * nodes)
    return publish.Producer(kombu.Connection(urls), deadline=seconds)


def test_first_attempt_gets_the_whole_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    tries = Publishes(monkeypatch, (60, NO_CONFIRM))
    with pytest.raises(PublishTimeoutError):
        producer(3).publish("", retry=True)
    assert tries.given == [15]


@pytest.mark.parametrize(
    ("headers", "end"), [({"task": "add"}, "the task may still run"), ({"clock": 1}, "cannot be reached")]
)
def test_timeout_error_mentions_a_task_only_for_task_messages(
    monkeypatch: pytest.MonkeyPatch, headers: dict[str, object], end: str
) -> None:
    Publishes(monkeypatch, (60, NO_CONFIRM))
    with pytest.raises(PublishTimeoutError, match=f"did not confirm.*{end}\nnext"):
        producer(1).publish("", headers=headers)


@pytest.mark.parametrize(
    ("first", "cause"),
    [
        (OSError("[SSL: CERTIFICATE_VERIFY_FAILED]"), "a TLS certificate"),
        (TimeoutError("timed out"), "a firewall"),
    ],
)
def test_an_error_says_why_the_producer_never_connected(
    monkeypatch: pytest.MonkeyPatch, first: OSError, cause: str
) -> None:
    Publishes(monkeypatch)
    monkeypatch.setattr(connecting, "connect", Mock(side_effect=[first, *[TimeoutError("timed out")] * 99]))
    with pytest.raises(PublishTimeoutError, match=f"cannot be reached: .*cause: {cause}"):
        producer(1).publish("", retry=True)


def test_a_publish_without_a_deadline_logs_why_it_waits(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    Publishes(monkeypatch, (0, None))
    monkeypatch.setattr(connecting, "connect", Mock(side_effect=[*[TimeoutError("timed out")] * 30, None]))
    assert producer(1, None).publish("", retry=True) == "confirmed"
    assert caplog.text.count("cause: a firewall") == 1


def test_other_nodes_are_tried_after_a_lost_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    tries = Publishes(monkeypatch, (5, LOST), (60, NO_CONFIRM), (0, None))
    assert producer(3).publish("", retry=True) == "confirmed"
    assert tries.given == [15, 4, 5]


def test_an_internal_error_moves_the_publish_to_the_next_node(monkeypatch: pytest.MonkeyPatch) -> None:
    Publishes(monkeypatch, (0, InternalError()), (0, None))
    sender = producer(3)
    monkeypatch.setattr(sender.connection, "maybe_switch_next", switch := Mock())
    assert sender.publish("", retry=True) == "confirmed"
    switch.assert_called_once()


@pytest.mark.parametrize("error", [LOST, InternalError()], ids=["lost", "541"])
def test_a_worker_sends_the_next_step_of_a_chain_after_an_outage(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    tries = Publishes(monkeypatch, *[(5, error)] * 10, (0, None))
    app = protect(Celery("unit", broker="memory://", set_as_current=False))
    app.conf.task_queues = [kombu.Queue("celery")]

    def first() -> None:
        pass

    trace = build_tracer("first", app.task(name="first")(first), app=app, propagate=True)
    trace("id", (), {}, {"id": "id", "chain": [app.signature("second")]})
    assert tries.outcomes == []


def test_single_node_gets_all_the_remaining_time(monkeypatch: pytest.MonkeyPatch) -> None:
    tries = Publishes(monkeypatch, (5, LOST), (0, None))
    assert producer(1).publish("", retry=True) == "confirmed"
    assert tries.given == [15, 9.5]


@pytest.mark.parametrize(("nodes", "waits"), [(1, 86_400), (3, 60)])
def test_publish_without_deadline_outlasts_the_connect_timeout(
    monkeypatch: pytest.MonkeyPatch, nodes: int, waits: int
) -> None:
    tries = Publishes(monkeypatch, (5, LOST), (50, None))
    assert producer(nodes, None).publish("", retry=True) == "confirmed"
    assert tries.given == [waits, waits]


def test_blocked_node_is_not_left_for_another(monkeypatch: pytest.MonkeyPatch) -> None:
    now, waits = 0.0, list[float | None]()
    monkeypatch.setattr(connecting, "time", SimpleNamespace(monotonic=lambda: now))
    amqp = SimpleNamespace(transport=SimpleNamespace(sock=object(), having_timeout=waits.append))
    with connecting.until(SimpleNamespace(connection=amqp), give_up_at=15, node_timeout=4):
        amqp.transport.having_timeout(15)
        now = 1.0
        amqp.on_blocked("low on memory")
        amqp.transport.having_timeout(15)
    assert waits == [4, 14]
