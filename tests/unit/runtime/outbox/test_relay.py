"""The relay's lease, the order in which it sends messages, and which rows it deletes."""

from __future__ import annotations

import threading

import faults
import pytest
from harness import WAIT_TIMEOUT, eventually
from livecluster import LiveCluster
from sqlalchemy import Engine

from clusterkit.runtime import outbox
from clusterkit.runtime.contract.queues import EXCHANGE
from clusterkit.runtime.outbox import relay
from clusterkit.runtime.outbox.database import MESSAGES, run
from clusterkit.runtime.outbox.relay import Lease, Relay, Row, _one_of_each_key


def test_one_relay_holds_the_lease_until_it_is_released_or_expires(engine: Engine) -> None:
    first, second, third = (Lease(engine) for _ in range(3))
    assert not first.hold()  # adds the row
    assert first.hold()
    assert not second.hold()
    first.release()
    assert second.hold()
    assert not third.hold()
    third._seen_at -= 60  # the second relay has not renewed for a minute
    assert third.hold()
    second._seen_at -= 60
    assert not second.hold()
    assert third.hold()


def test_messages_with_the_same_key_and_queue_are_sent_in_sequence() -> None:
    places = [
        ("a", "cpu"),
        (None, "cpu"),
        ("a", "cpu"),
        ("a", "io"),
        (None, "cpu"),
        ("b", "cpu"),
        ("a", "cpu"),
    ]
    rows = [
        Row(number, str(number), "task", key, "celery", queue, 0, b"", b"", 0.0)
        for number, (key, queue) in enumerate(places)
    ]
    groups = [[row.id for row in group] for group in _one_of_each_key(rows)]
    assert groups == [[0, 1, 3, 4, 5], [2], [6]]


def test_a_row_stays_until_the_broker_has_accepted_its_message(
    live: LiveCluster, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr(relay, "_SKIP_SECONDS", 0)
    app = live.producer()
    with engine.begin() as connection:
        task_id = outbox.add(app.signature("any.task", queue="io"), using=connection).id
    sender = Relay(app, engine, threading.Event())
    eventually(sender._lease.hold, what="the relay is active")
    try:
        with faults.of(live) as broker, broker.full_queue(EXCHANGE):
            assert sender._send_batch()
        assert len(run(engine, f"SELECT id FROM {MESSAGES}")) == 1
        assert sender._send_batch()
        assert not run(engine, f"SELECT id FROM {MESSAGES}")
    finally:
        sender._disconnect()
    assert task_id in [message.headers["id"] for message in live.take("io", 1)]
