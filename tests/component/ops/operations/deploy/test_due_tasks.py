"""A queue that cannot take its due tasks keeps them all, and delays no other queue."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import amqp
import pytest

from clusterkit.ops.config import topology
from clusterkit.ops.config.topology import DELAY_ENTRY, DELAY_EXCHANGE, EXCHANGE
from clusterkit.ops.health import facts, status
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.operations.repair import delays
from clusterkit.ops.queues import removal
from clusterkit.ops.queues.transport import connected
from clusterkit.ops.remote import definitions, management, session
from clusterkit.runtime.compat.amqp.delays import delayed_key
from clusterkit.runtime.contract.queues import due_queue
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor import observe, queue_watch
from clusterkit.runtime.monitor.catalogue.model import Facts, diagnose, flatten
from clusterkit.runtime.monitor.queues import statistics
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually

#: More than the 32 messages that a queue forwards at a time (`dead_letter_worker_consumer_prefetch`).
DUE = 60
LIMIT = 2 * DUE
NAMES = [f"due {number:02}" for number in range(DUE)]
LIVE = {"queues": {"default": {}, "cpu": {"max_length": LIMIT}, "io": {}}}


@pytest.fixture(autouse=True)
def patient_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(management, "_TIMEOUT", WAIT_TIMEOUT)


def publish(channel: Any, name: str, exchange: str, key: str) -> None:
    channel.basic_publish_confirm(amqp.Message(b"", application_headers={"id": name}), exchange, key)


def ids(live: LiveCluster, queue: str, count: int) -> list[str]:
    return sorted(message.headers["id"] for message in live.take(queue, count))


def send_countdowns(channel: Any, queue: str) -> None:
    for name in NAMES:
        publish(channel, name, DELAY_ENTRY, delayed_key(2, queue))


def wait_for_finding(live: LiveCluster, text: str) -> None:
    """Wait until the part of the status that judges the queues reports ``text``."""

    def is_reported() -> bool:
        broker = live.administrator()
        queues = statistics.with_samples(broker.queues(), broker.get, broker.vhost)
        state = {"version": broker.version(), "declared": broker.declared()}
        snapshot = facts.ClusterState(live.model, 0, Hosts(()), queues=queues, **state)
        return any(text in finding.what for finding in flatten(status.judge(snapshot).findings))

    eventually(is_reported, what=f"the status says: {text}", every=1)


@contextlib.contextmanager
def full(live: LiveCluster, channel: Any) -> Iterator[str]:
    with contextlib.suppress(amqp.exceptions.MessageNacked):
        while True:
            publish(channel, "backlog", EXCHANGE, "cpu")
    yield "cpu"
    wait_for_finding(live, f"publishers are refused; {DUE} due tasks wait for room")
    channel.queue_purge("cpu")


@contextlib.contextmanager
def deleted(live: LiveCluster, channel: Any) -> Iterator[str]:
    channel.queue_delete("cpu")
    yield "cpu"
    wait_for_finding(live, f"the missing queue cpu is holding up {DUE} due tasks")
    live.declare()


@contextlib.contextmanager
def unknown(live: LiveCluster, channel: Any) -> Iterator[str]:
    yield "stray"
    wait_for_finding(live, f"{DUE} due tasks cannot leave celery_delayed_other")
    channel.queue_bind("cpu", EXCHANGE, "#.stray")


@contextlib.contextmanager
def without_leader(live: LiveCluster, channel: Any) -> Iterator[str]:
    name = f'rabbit_misc:r(<<"{live.name}">>, queue, <<"cpu">>)'
    member = f"amqqueue:get_pid(element(2, rabbit_amqqueue:lookup({name})))"
    live.evaluate(f"ok = ra:stop_server(quorum_queues, {member}).")
    try:
        yield "cpu"
    finally:
        live.evaluate(f"ok = ra:restart_server(quorum_queues, {member}).")


@pytest.mark.parametrize("fault", [full, deleted, unknown, without_leader])
def test_a_queue_that_refuses_its_due_tasks_delays_no_other_queue(
    live: LiveCluster, fault: Callable[[LiveCluster, Any], contextlib.AbstractContextManager[str]]
) -> None:
    with connected(live.model) as connection, connection.channel() as channel, fault(live, channel) as queue:
        send_countdowns(channel, queue)
        # Both wait in the same delay queue as those tasks, behind them.
        others = [live.producer().send_task("any.task", countdown=seconds).id for seconds in (2, 3)]
        assert ids(live, "default", len(others)) == sorted(others)
    assert ids(live, "cpu", DUE) == NAMES


def test_removing_a_direct_binding_frees_the_tasks_that_it_has_blocked(live: LiveCluster) -> None:
    with connected(live.model) as connection, connection.channel() as channel, full(live, channel):
        channel.exchange_bind(EXCHANGE, DELAY_EXCHANGE, "#.cpu")  # as a stock worker does
        send_countdowns(channel, "cpu")
        publish(channel, "other", DELAY_ENTRY, delayed_key(2, "default"))
        eventually(
            lambda: live.broker().queues()["celery_delayed_1"].held > DUE, what="all are stuck", every=1
        )
        wait_for_finding(live, "if queue cpu fills up, the delayed tasks of all queues stop")
        broker = session.administrator(live.model)
        for binding in definitions.due_bypasses(
            broker.declared(), topology.declared(live.model, broker.vhost)
        ):
            broker.request("DELETE", definitions.binding_path(binding))
        assert ids(live, "default", 1) == ["other"]
    assert ids(live, "cpu", DUE) == NAMES


def test_removing_a_deleted_queue_redirects_its_due_tasks(live: LiveCluster) -> None:
    without_io = live.model.model_copy(update={"queues": {"default": live.model.queues["default"]}})
    with connected(live.model) as connection, connection.channel() as channel:
        channel.queue_delete("io")
        send_countdowns(channel, "io")
        eventually(lambda: live.broker().queues()[due_queue("io")].held == DUE, what="all are due", every=1)
        removal.remove(without_io, "io", "default", print)
        assert ids(live, "default", DUE) == NAMES
        for key in ("io", "#.io"):
            channel.queue_unbind("default", EXCHANGE, key)
    live.declare()


def test_names_and_releases_the_tasks_of_an_overdue_delay_queue(
    live: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_watch, "_MARGIN", 0)
    name, broker, app = "celery_delayed_1", live.administrator(), live.producer()
    routes = [
        each for each in broker.declared()["bindings"] if each["destination"] == name and each["source"]
    ]

    def findings() -> list[str]:
        watch.check()
        return [finding.id for finding in diagnose(Facts(*observe.of_store(store)))]

    with (
        store_client(live.file("flower"), retry_for=0) as store,
        connected(live.model) as connection,
        connection.channel() as channel,
    ):
        watch = queue_watch.QueueWatch(store, live.exporters_broker())
        # A longer TTL gives a message the expiry time that a clock which is an hour ahead would give it.
        channel.queue_delete(name)
        arguments = {"x-queue-type": "quorum", "x-message-ttl": 3_600_000}
        channel.queue_declare(name, durable=True, auto_delete=False, arguments=arguments)
        for route in routes:
            channel.queue_bind(name, route["source"], route["routing_key"])
        late = sorted(app.send_task("any.task", countdown=2).id for _ in range(3))
        assert eventually(findings, what="the queue is overdue", every=1) == ["delays-overdue"]
        (step,) = delays.plan(live.model)
        assert step.act
        assert step.cause.endswith(f"3 tasks wait in {name}")
        step.act()
        assert delays.plan(live.model) == []
        assert ids(live, "default", 3) == late
        channel.queue_delete(name)
    live.declare()
