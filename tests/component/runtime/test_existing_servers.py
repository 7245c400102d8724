"""The runtime on a provider's servers: one address, idle timeouts, a moving primary and lower limits."""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, states

from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.compat.monitoring.events import BufferedDispatcher
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.core.publish import deadline, pipeline
from clusterkit.runtime.core.store import backend
from clusterkit.runtime.core.store.confirmation import NotConfirmedError
from clusterkit.runtime.errors import MessageTooLargeError
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.servers import provider
from tests.support.servers.freezing_proxy import Relay
from tests.support.servers.resultstore import cluster_file, error_count


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[provider.Store]:
    with provider.store(tmp_path_factory.mktemp("provider"), idle=3) as running:
        yield running


def results(store: provider.Store, role: str = "worker", replicas: int = 1) -> Any:
    keys = store.settings()
    app = Celery("unit", broker="memory://", set_as_current=False)
    known = {"result_url": keys["result_url"], "store_ca_file": keys["result_ca_file"]}
    backend.attach(app, cluster_file(role, **known, store_replicas=replicas))
    found: Any = app.backend
    found.client.ping()
    return found


def is_stored(store: provider.Store, task_id: str, *, replica: bool = False) -> bool:
    with store.admin(replica=replica) as client:
        return bool(client.exists(f"celery-task-meta-{task_id}"))


def test_a_failover_loses_a_result_that_waited_for_no_replica(store: provider.Store) -> None:
    worker = results(store, replicas=0)
    with store.split():
        worker.mark_as_done("unconfirmed", 1)
    assert not is_stored(store, "unconfirmed")


def test_a_write_leaves_a_primary_that_has_not_heard_of_its_successor(store: provider.Store) -> None:
    worker = results(store)
    with ThreadPoolExecutor(1) as thread:
        with store.split() as move_address:
            writing = thread.submit(worker.mark_as_done, "moved", 1)
            eventually(lambda: is_stored(store, "moved"), what="the old primary has the result")
            move_address()
            eventually(lambda: is_stored(store, "moved"), what="the new primary has the result")
            assert not writing.done(), "the new primary has no replica yet"
        writing.result(WAIT_TIMEOUT)
    assert is_stored(store, "moved", replica=True)


def test_a_write_follows_the_address_after_readonly(store: provider.Store) -> None:
    worker = results(store)
    with store.admin() as old:
        before = error_count(old, "READONLY")

        def was_refused() -> bool:  # on a busy machine, the idle timeout may close the connection first
            worker.client.ping()
            store.fail_over()
            worker.store_result("failed", ValueError(), states.FAILURE)
            return error_count(old, "READONLY") > before

        eventually(was_refused, what="the old primary has refused a write")
    assert is_stored(store, "failed")


@pytest.mark.parametrize("size", [10, 2_000, 100_000])
def test_a_result_is_stored_and_published_through_a_load_balancer(store: provider.Store, size: int) -> None:
    with store.admin() as client, client.pubsub() as listener:
        listener.subscribe(f"celery-task-meta-large{size}")
        listener.get_message(timeout=WAIT_TIMEOUT)
        results(store).mark_as_done(f"large{size}", "x" * size)
        assert json.loads(listener.get_message(timeout=WAIT_TIMEOUT)["data"])["result"] == "x" * size
    assert is_stored(store, f"large{size}", replica=True)


def test_no_long_request_has_a_command_after_wait(
    store: provider.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, requests = results(store), list[bytes]()
    send = ssl.SSLSocket.sendall

    def record(sock: ssl.SSLSocket, data: bytes) -> None:
        requests.append(bytes(data))
        send(sock, data)

    monkeypatch.setattr(ssl.SSLSocket, "sendall", record)
    for size in (2_000, 100_000):
        worker.mark_as_done("long", "x" * size)
    waits = [request for request in requests if b"WAIT" in request]
    assert len(waits) >= 2
    assert [wait for wait in waits if not wait.endswith(b"WAIT\r\n$1\r\n1\r\n$4\r\n2000\r\n")] == []


def test_a_producer_gets_an_error_while_the_store_has_no_replica(store: provider.Store) -> None:
    producer = results(store, "revoker")
    producer.retry_timeout = 0
    with store.without_replica(), pytest.raises(NotConfirmedError):
        producer.record_revokes(["any"])


def test_a_caller_gets_its_result_after_an_idle_timeout_and_a_failover(store: provider.Store) -> None:
    caller = results(store, "producer")

    def subscribers() -> set[str]:
        with store.admin() as client:
            return {connection["id"] for connection in client.client_list() if connection["sub"] != "0"}

    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(lambda: caller.app.AsyncResult("awaited").get(WAIT_TIMEOUT))
        first = eventually(subscribers, what="the caller has subscribed")
        eventually(lambda: subscribers() - first, what="the caller has subscribed again")
        store.fail_over()
        results(store).mark_as_done("awaited", 42)
        assert waiting.result() == 42


def through(live: LiveCluster, port: int, role: str = "producer", **changes: Any) -> Celery:
    """Return an app that knows the live cluster's broker as an existing one at ``port``."""
    file = live.file(role)
    url = file.broker_url.replace(f"127.0.0.1:{live.model.ports.amqp}", f"localhost:{port}")
    file = replace(file, broker_url=url, existing_broker=True, store_ca_file="", **changes)
    app = join(configure(Celery("unit", set_as_current=False)), file)
    app.conf.clusterkit_publish_deadline = WAIT_TIMEOUT
    return app


def test_a_publish_without_retries_succeeds_after_an_idle_timeout(live: LiveCluster, tmp_path: Path) -> None:
    with provider.shared_broker(tmp_path, idle=3) as broker:
        app = through(live, broker.port, ca_file=str(broker.ca_file))
        with app.producer_or_acquire() as producer:
            app.send_task("first", producer=producer)
            raw: Any = producer.connection.connection
            with socket.fromfd(raw.sock.fileno(), socket.AF_INET, socket.SOCK_STREAM) as peek:
                peek.settimeout(WAIT_TIMEOUT)
                peek.recv(1, socket.MSG_PEEK)  # the load balancer's goodbye
            app.send_task("second", producer=producer, retry=False)
    assert {message.headers["task"] for message in live.take("default", 2)} == {"first", "second"}


def test_publishers_leave_a_silent_node_behind_one_address(
    live: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deadline, "MAX_NODE_TIMEOUT", 2)
    monkeypatch.setattr(pipeline, "NODE_TIMEOUT", 2)
    with Relay(live.model.ports.amqp) as relay:
        app = through(live, relay.server_address[1])
        app.send_task("single", [0])
        relay.frozen.add(relay.accepted)
        app.send_task("single", [1])

        def calls() -> Iterator[tuple[int]]:
            yield from ((0,), (1,))
            relay.frozen.add(relay.accepted)
            yield (2,)

        submit_many("bulk", calls(), app=app, queue="default", ignore_result=True, timeout=WAIT_TIMEOUT)
        assert len(relay.frozen) == 2
    sent = {(message.headers["task"], *json.loads(message.body)[0]) for message in live.take("default", 5)}
    assert sent == {("single", 0), ("single", 1), ("bulk", 0), ("bulk", 1), ("bulk", 2)}


def test_a_message_above_the_limit_raises_before_it_is_sent(live: LiveCluster) -> None:
    app = through(live, live.model.ports.amqp, max_message_size=100_000)
    with pytest.raises(MessageTooLargeError, match="the limit is 100,000"):
        app.send_task("any", ["x" * 100_000])
    with pytest.raises(MessageTooLargeError, match="the limit is 100,000"):
        submit_many("any", [("x" * 100_000,)], app=app, queue="default")
    assert not live.waiting("default")


def test_events_are_split_to_fit_the_limit(live: LiveCluster, caplog: pytest.LogCaptureFixture) -> None:
    app = through(live, live.model.ports.amqp, "operator", max_message_size=100_000)
    arrived: list[Any] = []
    with app.connection_for_write() as connection:
        channel: Any = connection.channel()
        events = BufferedDispatcher(connection, app=app, buffer_group=["task"], buffer_while_offline=False)
        events.send("worker-online", retry=True)  # as Celery does; this declares the exchange
        channel.queue_declare("events", exclusive=True)
        channel.queue_bind("events", events.exchange.name, "task.#")
        channel.basic_consume("events", no_ack=True, callback=arrived.append)
        for number, size in enumerate([16_000] * 10 + [100_000] + [16_000] * 10):
            events.send("task-failed", uuid=number, traceback="x" * size)
        events.flush()
        while sum(len(json.loads(message.body)) for message in arrived) < 20:
            connection.drain_events(timeout=WAIT_TIMEOUT)
    assert max(len(message.body) for message in arrived) <= 100_000
    assert [event["uuid"] for message in arrived for event in json.loads(message.body)] == [
        *range(10),
        *range(11, 21),
    ]
    assert "exceeds max_message_size" in caplog.text
