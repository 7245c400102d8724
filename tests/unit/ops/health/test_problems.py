"""The next step of each problem fits the cluster that it is reported for."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.config import topology
from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.health import deployments, problems
from clusterkit.ops.health.models import NodeStatus, ServiceStatus
from clusterkit.ops.health.probes import Probes
from clusterkit.ops.remote.management import Node
from clusterkit.ops.state import audit
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.monitor.catalogue import Facts, Finding, diagnose
from clusterkit.runtime.monitor.catalogue.hosts import Clocks, Suspended
from clusterkit.runtime.monitor.catalogue.observations import (
    UNRESPONSIVE,
    Brokers,
    Deployments,
    Services,
    Unreachable,
    Workers,
)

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
NO_BROKER = Unreachable({"brokers": "RabbitMQ's HTTP API does not answer"})


def find(cluster: Cluster, *facts: object) -> list[Finding]:
    return diagnose(Facts(setup_of(cluster), Deployments(), *facts))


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
    (found,) = find(cluster, Brokers((node(names[0], running=False), *map(node, names[1:]))))
    assert found.what == f"broker node {names[0]} is down, or cut off from the others"
    assert found.fix == (
        "start it with `clusterkit up --cluster test`;"
        " if its host is lost, run `clusterkit broker remove b1.example.org --cluster test`"
    )


def test_advises_checking_the_network_for_an_isolated_broker(cluster: Cluster, names: list[str]) -> None:
    brokers = (node(names[0]), node(names[1], running=False), node(names[2]))
    (found,) = find(cluster, Brokers(brokers), Services((service("rabbitmq", "running"),)))
    assert found.what.startswith(f"broker node {names[1]} is running, but its peers cannot see it")
    assert "make" not in found.fix
    assert "check the network" in found.fix


def test_advises_removing_a_broker_that_left_the_inventory(cluster: Cluster, names: list[str]) -> None:
    gone = names[0].replace("b1", "b0")
    (found,) = find(cluster, Brokers(tuple(map(node, [*names, gone]))))
    assert found.what.startswith("the broker has 4 nodes")
    assert found.fix == "clusterkit broker remove b0.example.org --cluster test"


def test_does_not_advise_a_restart_for_a_partition(cluster: Cluster, names: list[str]) -> None:
    brokers = (node(names[0], partitioned_from=(names[1], names[2])), *map(node, names[1:]))
    (found,) = find(cluster, Brokers(brokers))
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
    (hangs,) = (each for each in find(cluster, Services((beside,)), NO_BROKER) if each.subject == "brokers")
    assert hangs.fix == (
        "cause unknown; check this machine's network and load, and the log with"
        " `clusterkit logs --service rabbitmq --cluster test`,"
        " then run `clusterkit status --timeout 300 --cluster test`"
    )


def outline(findings: list[Finding]) -> list[tuple[str, list[str]]]:
    return [(f"{each.id} {each.subject}", [symptom.id for symptom in each.symptoms]) for each in findings]


@pytest.mark.parametrize(("stopped", "is_explained"), [(["h1"], False), (["h1", "h2"], True)])
def test_only_a_stopped_majority_explains_an_unreachable_broker(
    cluster: Cluster, stopped: list[str], is_explained: bool
) -> None:
    services = tuple(ServiceStatus(host, "rabbitmq", "fatal", 0, 0) for host in stopped)
    first, *_ = find(cluster, Services(services), NO_BROKER)
    assert outline([first]) == [
        ("service-down rabbitmq@h1", ["broker-unreachable"])
        if is_explained
        else ("broker-unreachable brokers", [])
    ]


def test_a_dead_host_is_one_cause_and_hides_no_other_fault(cluster: Cluster, names: list[str]) -> None:
    silent = (
        NodeStatus(name, "prefork", 0, ("cpu",), 0, 0, 0, 0, UNRESPONSIVE) for name in ("cpu@h1", "cpu@h2")
    )
    found = find(
        cluster,
        Services((service("host", "unreachable"), ServiceStatus("h2", "worker-io", "retiring", 0, 0))),
        Brokers((node(names[0]), node(names[1], running=False), node(names[2]))),
        Unreachable({"results": "timed out"}),
        Workers(tuple(silent)),
    )
    assert outline(found) == [
        ("host-unreachable h1", ["broker-down", "store-unreachable", "node-silent"]),
        ("node-silent cpu@h2", []),
    ]
    assert "`clusterkit cluster preflight --cluster test`" in found[0].fix


def test_a_cluster_that_is_down_is_one_problem(cluster: Cluster) -> None:
    services = [ServiceStatus(host, "rabbitmq", "stopped", 0, 0) for host in cluster.group("brokers")]
    services += [service("valkey", "stopped"), service("worker-cpu", "fatal")]
    silent = Unreachable({"brokers": "refused", "results": "refused"})
    found = find(cluster, Services(tuple(services)), silent)
    assert outline(found) == [("service-down cluster", ["broker-unreachable", "store-unreachable"])]
    assert found[0].remedy.to_json()["arguments"] == setup_of(cluster).up.arguments
    one_runs = Services((*services, service("flower", "running")))
    assert len(find(cluster, one_runs, silent)) == len(services)


@pytest.mark.parametrize(
    ("process", "cause"), [(("h1", 7), "server-suspended"), (("h2", 7), ""), (("h1", 8), "")]
)
def test_only_its_own_suspended_process_explains_a_silent_store(
    cluster: Cluster, process: tuple[str, int], cause: str
) -> None:
    services = Services((ServiceStatus("h1", "valkey", "running", 7, 60),))
    (found,) = find(cluster, services, Suspended((process,)), Unreachable({"results": "timed out"}))
    assert found.id == (cause or "store-unreachable")
    assert ("run `sudo kill -CONT 7` on h1" in found.fix) == bool(cause)


def test_a_stopped_service_explains_only_its_own_node(cluster: Cluster) -> None:
    silent = (NodeStatus(name, "prefork", 0, (), 0, 0, 0, 0, UNRESPONSIVE) for name in ("cpu@h1", "io@h1"))
    found = find(cluster, Services((service("worker-cpu.b", "fatal"),)), Workers(tuple(silent)))
    assert outline(found) == [("service-down worker-cpu.b@h1", ["node-silent"]), ("node-silent io@h1", [])]


def test_does_not_advise_starting_an_old_node_whose_replacement_runs(cluster: Cluster) -> None:
    states = {"worker-cpu": "stopped", "worker-cpu.b": "running", "worker-io": "stopped"}
    services = tuple(service(name, state) for name, state in states.items())
    handover, stopped = find(cluster, Services(services))
    assert stopped.what == "service worker-io on h1: stopped"
    assert handover.what.endswith("left the replacement of these workers unfinished: cpu@h1")


def test_names_each_unresponsive_worker_service_once(cluster: Cluster) -> None:
    missing = {"default": ["io@h1", "io@h2"], "cpu": ["cpu@h2"]}
    assert problems.probe_advice(cluster, Probes({}, missing)) == (
        "check the log with `clusterkit logs --service worker-cpu --cluster test`,"
        " then restart with `clusterkit cluster restart worker-cpu worker-io --cluster test`"
    )


def test_advises_compose_commands_for_a_compose_cluster(containers: Cluster) -> None:
    lazy = NodeStatus("cpu@h1", "prefork", 1, (), 1, 0, 0, 0, "consumes nothing")
    found = [
        *find(containers, Services((service("flower", "exited"),))),
        *find(containers, NO_BROKER),
        *find(containers, Workers((lazy,))),
    ]
    assert len(found) == 3
    assert re.findall(r"clusterkit (?!compose)(\w+)", " ".join(map(str, found))) == ["status"]
    assert found[0].fix == "clusterkit compose up"
    assert found[1].fix.endswith("then run `clusterkit status --timeout 300 --cluster test`")
    assert found[2].fix.endswith("compose.env restart worker-cpu`")


def test_reports_only_clocks_outside_the_tolerance() -> None:
    (found,) = diagnose(Facts(Clocks({"h1": 2, "h2": -95})))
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
    found = find(cluster, deployments.observe(cluster))
    assert ("by alice@control at noon did not finish" in "".join(map(str, found))) == is_problem
    (cluster.state_dir / snapshot.BASELINE).touch()
    assert find(cluster, deployments.observe(cluster)) == [], "the deployment had changed nothing"
