"""Rejection records are best effort, and never harm the worker."""

from __future__ import annotations

import contextlib
from typing import Any
from unittest.mock import Mock

import pytest
from celery import Celery
from kombu.message import Message

from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core import backoff
from clusterkit.runtime.core.store import rejections
from clusterkit.runtime.core.store.rejections import Recorder, fingerprint


def message(body: bytes | str = b"{", **headers: Any) -> Message:
    return Message(
        body=body,
        content_type="application/json",
        content_encoding="utf-8",
        headers={"task": "shop.ping", "id": "1", **headers},
        properties={"correlation_id": "1"},
    )


def recorder(result_url: str) -> Recorder:
    app = Celery("shop")
    app.conf.clusterkit_cluster_file = ClusterFile(
        cluster="test",
        role="worker",
        broker_url="amqp://",
        result_url=result_url,
        queues=("default",),
        default_queue="default",
        celery_app="shop:app",
    )
    return Recorder(app, "cpu@h1")


class Store:
    """A fake redis-py client and pipeline that records writes."""

    def __init__(self) -> None:
        self.written: list[str] = []

    def pipeline(self, **_: Any) -> contextlib.AbstractContextManager[Store]:
        return contextlib.nullcontext(self)

    def set(self, key: str, *_: Any, **__: Any) -> None:
        self.written.append(key)

    def execute(self) -> None:
        pass


def test_fingerprint_survives_dead_lettering() -> None:
    assert fingerprint(message("{ä")) == fingerprint(message("{ä".encode(), **{"x-death": [{}]}))
    assert fingerprint(message()) != fingerprint(message(id="2"))
    assert fingerprint(message()) != fingerprint(message(b"["))


def test_fingerprint_supports_an_unknown_encoding() -> None:
    named = {
        "content_type": "application/json",
        "content_encoding": "none such",
        "headers": {},
        "properties": {},
    }
    assert fingerprint(Message(body="{ä", **named)) == fingerprint(Message(body="{ä".encode(), **named))


def test_failed_write_is_retried_by_flush(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backoff, "_FIRST", 600.0)
    store, server = recorder("redis://127.0.0.1:1/0"), Store()
    store.write(message(), ValueError("no"))
    monkeypatch.setattr(store, "_store", server)
    store.flush()
    assert not server.written, "the store was unresponsive a moment ago"
    store._backoff = backoff.Backoff()
    store.flush()
    store.flush()
    assert server.written == [rejections.PREFIX + fingerprint(message())]


def test_store_outage_delays_the_worker_only_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backoff, "_FIRST", 600.0)
    store = recorder("redis://127.0.0.1:1/0")
    client = Mock(wraps=store._store)
    options = store._store.connection_pool.connection_kwargs
    monkeypatch.setattr(store, "_store", client)
    for _ in range(1_000):
        store.write(message(), ValueError("no"))
    assert client.pipeline.call_count == 1, "it is not queried again for a while"
    assert options["socket_connect_timeout"] == options["socket_timeout"] == rejections._TIMEOUT
    assert options["retry"].seconds == 0


def test_nothing_is_written_without_a_cluster() -> None:
    Recorder(Celery("shop"), "cpu@h1").write(message(), ValueError("no"))


def test_a_flood_of_bad_messages_does_not_fill_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    store, server = recorder("redis://127.0.0.1:1/0"), Store()
    monkeypatch.setattr(store, "_store", server)
    for number in range(rejections.MAX_PER_HOUR + 100):
        store.write(message(id=str(number)), ValueError("no"))
    assert len(server.written) == rejections.MAX_PER_HOUR
    assert all(key.startswith(rejections.PREFIX) for key in server.written)


def test_records_buffered_in_an_outage_are_written_with_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store, server = recorder("redis://127.0.0.1:1/0"), Store()
    store.write(message(id="1"), ValueError("no"))
    store.write(message(id="2"), ValueError("no"))
    monkeypatch.setattr(store, "_store", server)
    store._backoff = backoff.Backoff()
    store.write(message(id="3"), ValueError("no"))
    assert len(server.written) == 3
