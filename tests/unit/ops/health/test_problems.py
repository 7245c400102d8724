"""The next step of each problem fits the cluster that it is reported for."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.config import topology
from clusterkit.ops.health import problems
from clusterkit.ops.health.models import NodeStatus, ServiceStatus
from clusterkit.ops.health.probes import Probes
from clusterkit.ops.remote.management import Node
from clusterkit.ops.state import audit
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.errors import ClusterUnreachableError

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
API_ERROR = ClusterUnreachableError("RabbitMQ's HTTP API does not answer")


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
    """The same cluster as a Compose project, which has few `clusterkit cluster` commands."""
    return cluster.model_copy(update={"service_backend": "compose"})


def test_advises_starting_or_replacing_a_stopped_broker(cluster: Cluster, names: list[str]) -> None:
    (found,) = problems.of_brokers(cluster, (node(names[0], running=False), *map(node, names[1:])))
    assert found.what == f"broker node {names[0]} is down, or cut off from the others"
    assert found.fix == (
        "start it with `clusterkit cluster up --cluster test`;"
        " if its host is lost, run `clusterkit broker remove b1.example.org --cluster test`"
    )


def test_advises_checking_the_network_for_an_isolated_broker(cluster: Cluster, names: list[str]) -> None:
    brokers = (node(names[0]), node(names[1], running=False), node(names[2]))
    (found,) = problems.of_brokers(cluster, brokers, (service("rabbitmq", "running"),))
    assert found.what.startswith(f"broker node {names[1]} is running, but its peers cannot see it")
    assert "make" not in found.fix
    assert "check the network" in found.fix


def test_advises_removing_a_broker_that_left_the_inventory(cluster: Cluster, names: list[str]) -> None:
    gone = names[0].replace("b1", "b0")
    (found,) = problems.of_brokers(cluster, tuple(map(node, [*names, gone])))
    assert found.what.startswith("the broker has 4 nodes")
    assert found.fix == "clusterkit broker remove b0.example.org --cluster test"


def test_does_not_advise_a_restart_for_a_partition(cluster: Cluster, names: list[str]) -> None:
    brokers = (node(names[0], partitioned_from=(names[1], names[2])), *map(node, names[1:]))
    (found,) = problems.of_brokers(cluster, brokers)
    assert f"reports a partition from {names[1]}, {names[2]}" in found.what
    assert "make" not in found.fix
    assert "check the network" in found.fix


@pytest.mark.parametrize(
    "beside",
    [
        service("rabbitmq", "running"),
        service("flower", "fatal"),
        ServiceStatus("w9", "host", "unreachable", 0, 0),
    ],
)
def test_advises_no_outage_for_a_running_broker_that_does_not_answer(
    cluster: Cluster, beside: ServiceStatus
) -> None:
    (hangs,) = problems.of_unreachable(cluster, (beside,), {"brokers": API_ERROR})
    assert hangs.fix == (
        "check this machine's network and load, and the log with"
        " `clusterkit cluster logs --service rabbitmq --cluster test`,"
        " then run `clusterkit cluster status --timeout 300 --cluster test`"
    )


def test_advises_starting_stopped_servers(cluster: Cluster) -> None:
    services = (service("rabbitmq", "fatal"), service("valkey-sentinel", "stopped"))
    found = problems.of_unreachable(cluster, services, {"brokers": API_ERROR, "results": API_ERROR})
    assert [problem.fix for problem in found] == [
        f"check the log with `clusterkit cluster logs --service {name} --cluster test`,"
        " then start the service with `clusterkit cluster up --cluster test`"
        for name in ("rabbitmq", "valkey-sentinel")
    ]
    (away,) = problems.of_unreachable(cluster, (service("host", "unreachable"),), {"results": API_ERROR})
    assert away.fix == "run `clusterkit cluster preflight --cluster test` to find the cause"


def test_ignores_retiring_service_and_advises_preflight_for_unreachable_host(
    cluster: Cluster,
) -> None:
    found = problems.of_services(cluster, (service("worker-cpu", "retiring"), service("host", "unreachable")))
    assert [problem.fix for problem in found] == [
        "run `clusterkit cluster preflight --cluster test` to find the cause"
    ]


def test_does_not_advise_starting_an_old_node_whose_replacement_runs(cluster: Cluster) -> None:
    states = {"worker-cpu": "stopped", "worker-cpu.b": "running", "worker-io": "stopped"}
    services = tuple(service(name, state) for name, state in states.items())
    (stopped,), (handover,) = (
        problems.of_services(cluster, services),
        problems.of_handovers(cluster, services),
    )
    assert stopped.what == "service worker-io on h1: stopped"
    assert handover.what.endswith("left the replacement of these workers unfinished: cpu@h1")


def test_names_each_unresponsive_worker_service_once(cluster: Cluster) -> None:
    missing = {"default": ["io@h1", "io@h2"], "cpu": ["cpu@h2"]}
    assert problems.probe_advice(cluster, Probes({}, missing)) == (
        "check the log with `clusterkit cluster logs --service worker-cpu --cluster test`,"
        " then restart with `clusterkit cluster restart worker-cpu worker-io --cluster test`"
    )


def test_advises_compose_commands_for_a_compose_cluster(containers: Cluster) -> None:
    lazy = NodeStatus("cpu@h1", "prefork", 1, (), 1, 0, 0, 0, "consumes nothing")
    found = [
        *problems.of_services(containers, (service("flower", "exited"),)),
        *problems.of_unreachable(containers, (), {"brokers": API_ERROR}),
        problems.of_node(containers, lazy),
    ]
    assert len(found) == 3
    assert re.findall(r"clusterkit cluster (\w+)", " ".join(map(str, found))) == ["status"]
    assert found[0].fix == "clusterkit compose up"
    assert found[1].fix.endswith("then run `clusterkit cluster status --timeout 300 --cluster test`")
    assert found[2].fix.endswith("compose.env restart worker-cpu`")


def test_reports_only_clocks_outside_the_tolerance() -> None:
    (found,) = problems.of_clocks({"h1": 2, "h2": -95})
    assert found.what == "the clock of h2 is 95 s behind"


@pytest.mark.parametrize(
    ("endings", "is_problem"),
    [
        ([("interrupted", 130)], True),
        ([("killed", None)], True),
        ([("failed", 5), ("failed", 4)], True),
        ([("failed", 8)], False),
        ([("interrupted", 130), ("ok", 0)], False),
    ],
    ids=["interrupted", "killed", "failed, then refused", "release stopped", "finished later"],
)
def test_reports_a_deployment_that_did_not_finish(
    inventory: Inventory, endings: list[tuple[audit.Result, int | None]], is_problem: bool
) -> None:
    inventory.settings()
    cluster = inventory.load()
    cluster.state_dir.mkdir(parents=True, exist_ok=True)
    for outcome, code in endings:
        audit.write(cluster, audit.AuditEntry("noon", "alice@control", 1, "cluster up --json", outcome, code))
    found = problems.of_deployment(cluster)
    assert ["by alice@control at noon did not finish" in problem.what for problem in found] == [
        True
    ] * is_problem
    (cluster.state_dir / snapshot.BASELINE).touch()
    assert problems.of_deployment(cluster) == [], "the deployment had changed nothing"
