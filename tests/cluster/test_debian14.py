"""Debian 14 hosts: RabbitMQ 4.3, Valkey 9, Python 3.14."""

from __future__ import annotations

import pytest

from clusterkit.ops.config import addresses, topology
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import session
from clusterkit.runtime.errors import DeadLetterError
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab import repairs
from tests.support.lab.labcluster import LabCluster, up_result

pytestmark = [pytest.mark.long, pytest.mark.debian14]
BROKERS = 3


def is_fully_replicated(cluster: LabCluster) -> bool:
    """Return whether every broker is running and has a member of every quorum queue."""
    broker = cluster.broker()
    nodes = [node.running for node in broker.nodes()]
    queues = [queue for queue in broker.queues().values() if queue.type == "quorum"]
    return nodes == [True] * BROKERS and all(len(queue.members) == BROKERS for queue in queues)


def test_second_run_changes_nothing(forky: LabCluster) -> None:
    assert up_result(forky.make("cluster-up", "FULL=1", "JSON=1"))["changes"] == 0
    forky.healthy()


def test_queue_policy_sets_consumer_timeout_and_delayed_retry(forky: LabCluster) -> None:
    broker = forky.broker()
    assert broker.version().startswith("4.3.")
    (policy,) = (policy["definition"] for policy in broker.declared()["policies"] if policy["name"] == "cpu")
    assert policy["consumer-timeout"] == topology.consumer_timeout_ms(forky.model, "cpu")
    assert policy["delayed-retry-type"] == "failed"


def test_caller_gets_an_error_when_its_task_is_dead_lettered(forky: LabCluster) -> None:
    with pytest.raises(DeadLetterError, match="NotRegistered"):
        forky.producer().send_task("tasks.nobody.knows", queue="default").get(timeout=WAIT_TIMEOUT)


def test_priorities_are_strict(forky: LabCluster) -> None:
    app, control = forky.producer(), session.operator_app(forky.model).control
    consumed = control.inspect(timeout=WAIT_TIMEOUT, limit=len(forky.model.expected_nodes())).active_queues()
    nodes = [node for node, queues in consumed.items() if any(queue["name"] == "cpu" for queue in queues)]
    control.cancel_consumer("cpu", destination=nodes, reply=True, timeout=WAIT_TIMEOUT)
    try:
        for priority in (1, 5, 9, 2, 8):
            app.send_task("tasks.probes.echo", queue="cpu", priority=priority)
        with transport.connected(forky.model) as connection, transport.Reader(connection, "cpu") as reader:
            found = [reader.next(WAIT_TIMEOUT) for _ in range(reader.ready)]
    finally:
        control.add_consumer("cpu", destination=nodes, reply=True, timeout=WAIT_TIMEOUT)
    assert [message and message.properties["priority"] for message in found] == [9, 8, 5, 2, 1]


def test_a_killed_broker_loses_no_task(forky: LabCluster) -> None:
    forky.healthy()
    forky.drill("broker-killed")


def test_broker_in_a_minority_refuses_clients_until_it_rejoins(forky: LabCluster) -> None:
    forky.healthy()
    forky.drill("broker-partition")
    forky.healthy()
    log = "journalctl --no-pager --quiet --boot --unit clusterkit-rabbitmq"
    logged = "\n".join(forky.on(host, log) for host in forky.model.group("brokers"))
    assert "This node has no majority: its clients are sent to the others" in logged
    assert "This node has a majority again, and takes clients" in logged


def test_one_repair_ends_a_power_cut_that_the_master_does_not_return_from(forky: LabCluster) -> None:
    """With Khepri, the brokers need only a majority."""

    def recover(survivors: list[str]) -> None:
        repairs.follow_status(forky, survivors, "store-master-lost")

    forky.healthy()
    repairs.lose_host(forky, session.store_master(addresses.resolved(forky.model)), recover)


def test_up_starts_a_stopped_broker(forky: LabCluster) -> None:
    forky.on("h2", "systemctl stop clusterkit-rabbitmq")
    forky.make("cluster-up")
    assert is_fully_replicated(forky)


def test_removed_broker_rejoins_without_data(forky: LabCluster) -> None:
    forky.make("broker-remove", "HOST=h3")
    forky.make("cluster-up")
    eventually(
        lambda: is_fully_replicated(forky), what="every queue has a member on each broker", cluster=forky
    )
