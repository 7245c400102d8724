"""What the status advises against a problem is what helps on the cluster at hand."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.config import topology
from clusterkit.ops.remote import problems
from clusterkit.ops.remote.management import Node
from clusterkit.ops.remote.models import NodeStatus, ServiceStatus
from clusterkit.ops.remote.probes import Probes
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.outbox.backlog import Backlog

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

HOSTS = """\
brokers: {hosts: {b1.example.org: , h1: , h2: }}
results: {hosts: {h1: }}
workers: {hosts: {h1: , h2: }}
schedulers: {hosts: {h1: }}
monitors: {hosts: {h1: }}
"""
SILENCE = ClusterUnreachableError("RabbitMQ's HTTP API does not answer")


def service(name: str, state: str) -> ServiceStatus:
    return ServiceStatus("h1", name, state, 0, 0)


def node(name: str, *, running: bool = True, partitioned_from: tuple[str, ...] = ()) -> Node:
    return Node(name, running, memory_alarm=False, disk_alarm=False, partitioned_from=partitioned_from)


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    inventory.hosts(HOSTS)
    return inventory.load()


@pytest.fixture
def names(cluster: Cluster) -> list[str]:
    """The Erlang names of the brokers b1.example.org, h1 and h2."""
    return [member["node"] for member in topology.members(cluster)]


@pytest.fixture
def containers(cluster: Cluster) -> Cluster:
    """The same as a Compose project: it knows none of the commands `make cluster-...`."""
    return cluster.model_copy(update={"service_backend": "compose", "outbox": "django"})


def test_a_lost_broker_is_started_or_replaced_by_its_name_in_the_inventory(
    cluster: Cluster, names: list[str]
) -> None:
    (found,) = problems.of_brokers(cluster, (node(names[0], running=False), *map(node, names[1:])))
    assert found.what == f"broker node {names[0]} is down, or cut off from the others"
    assert found.next_step == (
        "make cluster-up CLUSTER=test starts it;"
        " if its host is lost: make broker-replace CLUSTER=test HOST=b1.example.org"
    )


def test_a_broker_that_runs_and_is_cut_off_is_neither_started_nor_replaced(
    cluster: Cluster, names: list[str]
) -> None:
    brokers = (node(names[0]), node(names[1], running=False), node(names[2]))
    (found,) = problems.of_brokers(cluster, brokers, (service("rabbitmq", "running"),))
    assert found.what.startswith(f"broker node {names[1]} runs, but the others do not see it")
    assert "make" not in found.next_step
    assert "look at the network" in found.next_step


def test_a_broker_that_left_the_inventory_is_removed_by_the_name_it_had_there(
    cluster: Cluster, names: list[str]
) -> None:
    gone = names[0].replace("b1", "b0")
    (found,) = problems.of_brokers(cluster, tuple(map(node, [*names, gone])))
    assert found.what.startswith("the broker has 4 nodes")
    assert found.next_step == "make broker-remove CLUSTER=test HOST=b0.example.org"


def test_a_partition_is_no_reason_to_restart_anything(cluster: Cluster, names: list[str]) -> None:
    brokers = (node(names[0], partitioned_from=(names[1], names[2])), *map(node, names[1:]))
    (found,) = problems.of_brokers(cluster, brokers)
    assert f"saw a partition from {names[1]}, {names[2]}" in found.what
    assert "make" not in found.next_step
    assert "look at the network" in found.next_step


@pytest.mark.parametrize(
    "beside",
    [
        service("rabbitmq", "running"),
        service("flower", "fatal"),
        ServiceStatus("w9", "host", "unreachable", 0, 0),
    ],
)
def test_a_silent_broker_that_runs_is_restarted_whatever_else_is_down(
    cluster: Cluster, beside: ServiceStatus
) -> None:
    (hangs,) = problems.of_silence(cluster, (beside,), {"brokers": SILENCE})
    down = "make cluster-down CLUSTER=test, then make cluster-up CLUSTER=test"
    assert hangs.next_step == f"if it stays so for more than a minute: {down}; messages and results stay"


def test_silent_servers_that_are_down_are_started(cluster: Cluster) -> None:
    services = (service("rabbitmq", "fatal"), service("valkey-sentinel", "stopped"))
    found = problems.of_silence(cluster, services, {"brokers": SILENCE, "results": SILENCE})
    assert [one.next_step for one in found] == [
        f"make cluster-logs CLUSTER=test SERVICE={name} says why, make cluster-up CLUSTER=test starts it"
        for name in ("rabbitmq", "valkey-sentinel")
    ]
    (away,) = problems.of_silence(cluster, (service("host", "unreachable"),), {"results": SILENCE})
    assert away.next_step == "make cluster-preflight CLUSTER=test says why"


def test_a_service_that_ends_its_last_tasks_is_no_problem_and_a_host_that_is_away_is_looked_at(
    cluster: Cluster,
) -> None:
    found = problems.of_services(cluster, (service("worker-cpu", "retiring"), service("host", "unreachable")))
    assert [one.next_step for one in found] == ["make cluster-preflight CLUSTER=test says why"]


def test_of_worker_nodes_that_did_not_answer_each_is_named_once(cluster: Cluster) -> None:
    missing = {"default": ["io@h1", "io@h2"], "cpu": ["cpu@h2"]}
    assert problems.of_missing(cluster, Probes({}, missing)) == (
        "make cluster-logs CLUSTER=test SERVICE=worker-cpu says why,"
        " make cluster-restart CLUSTER=test SERVICE='worker-cpu worker-io' helps"
    )


def test_containers_are_mended_with_the_commands_that_they_have(containers: Cluster) -> None:
    lazy = NodeStatus("cpu@h1", "prefork", 1, (), 1, 0, 0, 0, "consumes nothing, the inventory says cpu")
    found = [
        *problems.of_services(containers, (service("flower", "exited"),)),
        *problems.of_silence(containers, (), {"brokers": SILENCE}),
        problems.of_node(containers, lazy),
        *problems.of_outbox(containers, Backlog(7, 130.0)),
        *problems.of_outbox(containers, None),
    ]
    assert len(found) == 5
    assert [str(one) for one in found if "make cluster-" in str(one)] == []
    assert found[0].next_step == "make compose-up"
    assert found[1].next_step.endswith("make compose-down, then make compose-up; messages and results stay")
    assert found[3].next_step.endswith("logs scheduler says why"), "there the relay runs in its container"


def test_a_clock_may_differ_as_much_as_before_a_deployment() -> None:
    (found,) = problems.of_clocks({"h1": 2, "h2": -95})
    assert found.what == "the clock of h2 is 95 s behind"
