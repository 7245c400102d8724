"""External nodes in the inventory, and the users, firewall rules, alerts and status that follow from them."""

from __future__ import annotations

import io
import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from rich.console import Console

from clusterkit.extras.drills.context import loaded_queues, pool_queues
from clusterkit.ops.config import alerts, cluster_files, network, result_acl, topology
from clusterkit.ops.health import status
from clusterkit.ops.health.facts import ClusterState
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.operations.access import external
from clusterkit.ops.operations.deploy.options import Options
from clusterkit.ops.operations.release import commands
from clusterkit.ops.operations.scaling import scale
from clusterkit.ops.remote.management import Node, Queue
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

HOSTED = "name: cpu, queues: [cpu, default]"
WEB = "name: web, queues: [io], external: true"
SERVERS = "".join(f"{group}: {{hosts: {{h1: }}}}\n" for group in ("brokers", "results", "monitors"))
ALONE = """\
celery_app: shop:app
external_scheduler: true
worker_nodes: [{name: web, external: true}]
"""
QUEUES = "queues: {default: {}}\n"


def mixed(inventory: Inventory, more: str = "") -> Cluster:
    inventory.nodes(HOSTED, WEB + more)
    return inventory.load()


def test_external_node_runs_on_no_host(inventory: Inventory) -> None:
    cluster = mixed(inventory, ", grace_period: 10")
    assert [name for name, _ in cluster.expected_nodes(["web@pod-1", "old@h1"])] == [
        "cpu@h1",
        "cpu@h2",
        "web@pod-1",
    ]
    assert cluster.nodes_everywhere == ("cpu",)
    assert cluster.stop_timeout_of(cluster.external["web"]) == 10


@pytest.mark.parametrize(
    "key",
    ["hosts: [h1]", "memory_max: 1G", "cpu_quota: 50%", "writable: [/srv/a]", "secrets: {A: {variable: A}}"],
)
def test_refuses_a_key_that_cannot_apply_to_an_external_node(inventory: Inventory, key: str) -> None:
    inventory.nodes(HOSTED, f"{WEB}, {key}")
    [problem] = inventory.problems
    assert f":6: worker_nodes[1].{key.partition(':')[0]}: does not apply to an external node" in problem


def test_refuses_an_external_node_with_stock_settings(inventory: Inventory) -> None:
    inventory.write(f"{ALONE}{QUEUES}drills: true\ncelery_settings: stock\n")
    assert [
        problem
        for problem in inventory.problems
        if problem.endswith("does not work with celery_settings: stock")
    ]


@pytest.mark.parametrize("key", ["scale_to_zero: true", "grace_period: 10"])
def test_refuses_an_external_key_on_a_host(inventory: Inventory, key: str) -> None:
    inventory.nodes(f"{HOSTED}, {key}", WEB)
    [problem] = inventory.problems
    assert problem.endswith("requires `external: true`")


def test_image_as_app_source_points_to_external_nodes(inventory: Inventory) -> None:
    inventory.settings(app_source="app_source: docker://shop:1")
    [problem] = inventory.problems
    assert "is a container image" in problem
    assert "`external: true`" in problem


def test_servers_alone_need_no_app_and_have_no_releases(inventory: Inventory) -> None:
    inventory.hosts(SERVERS)
    inventory.write(ALONE + QUEUES)
    cluster = inventory.load()
    assert (cluster.servers_only, cluster.app.location, cluster.exported) == (True, "", ["web", "scheduler"])
    for command in (commands.release, partial(commands.rollback, options=Options(), confirm=pytest.fail)):
        with pytest.raises(BadInputError, match="all of its nodes are external"):
            command(cluster, Console(file=io.StringIO()))


def test_the_guides_inventory_is_valid(inventory: Inventory) -> None:
    guide = (Path(__file__).parents[4] / "docs/howto/external-workers.md").read_text()
    inventory.hosts(SERVERS)
    inventory.write(guide.partition("```yaml\n")[2].partition("```")[0])
    assert inventory.load().exported == ["main", "reports", "scheduler"]


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        (ALONE, "queues: is required if all worker nodes are external"),
        (f"{ALONE}{QUEUES}app_source: .", "app_source: has no effect, because no host runs the app"),
        (f"{ALONE}{QUEUES}hooks: {{before_release: [a]}}", "hooks: need a worker host"),
        (ALONE.replace("external_scheduler: true\n", QUEUES), "the group schedulers is missing"),
        (ALONE.replace(", external: true", "") + QUEUES, "the group workers is missing"),
        (ALONE.replace("web", "scheduler") + QUEUES, "'scheduler' is reserved"),
    ],
)
def test_refuses_what_servers_alone_cannot_do(inventory: Inventory, settings: str, problem: str) -> None:
    inventory.hosts(SERVERS)
    inventory.write(settings)
    [found] = inventory.problems
    assert problem in found


def test_commands_name_the_kind_of_node_that_they_need(inventory: Inventory) -> None:
    cluster = mixed(inventory)
    with pytest.raises(BadInputError, match=r"no external node 'cpu'\. It has: web"):
        external.export(cluster, "cpu", inventory.root / "out")
    with pytest.raises(BadInputError, match="'web' is external"):
        scale.scale(cluster, "web", 2, Console(file=io.StringIO()), timeout=1)


def test_export_refuses_a_queue_that_is_not_deployed(inventory: Inventory) -> None:
    cluster = mixed(inventory)
    cluster.state_dir.mkdir(parents=True)
    (cluster.state_dir / "routing.json").write_text(
        '{"queues": ["cpu"], "default_queue": "cpu", "tasks": {}}'
    )
    with pytest.raises(BadInputError, match="the queues io of node 'web' are not deployed"):
        external.export(cluster, "web", inventory.root / "out")


def test_node_has_its_own_login_and_certificate(inventory: Inventory) -> None:
    cluster = mixed(inventory).model_copy(update={"client_certificates": "required", "app_queues": ("own",)})
    broker, store = (
        {user.role: user for user in module.matrix(cluster)} for module in (topology, result_acl)
    )
    assert broker["node-web"].write == broker["worker"].write
    assert replace(store["node-web"], role="worker") == store["worker"]
    assert "scaler-web" in broker.keys() - store.keys()
    passwords = secrets.generate(cluster.own_users)
    own, hosted = (cluster_files.cluster_file(cluster, passwords, user) for user in ("node-web", "worker"))
    assert (own.role, own.node) == ("worker", "web")
    assert f"//node-web:{passwords.broker['node-web']}@" in own.broker_url
    assert f"//node-web:{passwords.results['node-web']}@" in own.result_url
    assert own.client_certificate not in {"", hosted.client_certificate}


@pytest.mark.parametrize("scope", [secrets.Scope.named("new"), secrets.Scope()])
def test_node_may_declare_no_task_queue(inventory: Inventory, scope: secrets.Scope) -> None:
    cluster = mixed(inventory)
    passwords = replace(secrets.generate(cluster.own_users), scope=scope)
    granted = {
        permission["user"]: permission
        for permission in topology.definitions(cluster, passwords)["permissions"]
    }
    own, hosted = (granted[scope.user_prefix + user]["configure"] for user in ("node-web", "worker"))
    assert re.search(hosted, cluster.default_queue)
    assert not re.search(own, cluster.default_queue)


def test_worker_networks_reach_only_the_ports_that_nodes_and_scalers_need(inventory: Inventory) -> None:
    cluster = mixed(inventory).model_copy(update={"worker_networks": ("10.1.0.0/16",)})
    hosts = {name: host.model_copy(update={"address": "192.0.2.1"}) for name, host in cluster.hosts.items()}
    rules = network.firewall(cluster.model_copy(update={"hosts": hosts}))["h1"]
    assert {rule["name"] for rule in rules if "10.1.0.0/16" in rule["sources"]} == {
        "amqp",
        "management",
        "results",
    }


def test_queue_of_a_node_that_may_scale_to_zero_pages_nobody_and_gets_no_drill(inventory: Inventory) -> None:
    cluster = mixed(inventory, ", scale_to_zero: true, pool: threads")
    rules = alerts.rules(cluster, "job")["groups"][0]["rules"]
    own = [
        rule for rule in rules if rule["alert"] == "ClusterkitQueueWithoutConsumer" and '"io"' in rule["expr"]
    ]
    assert [(rule["labels"]["severity"], rule["for"]) for rule in own] == [("ticket", "1h")]
    assert "io" not in {*loaded_queues(cluster), *pool_queues(cluster).values()}


def judged(cluster: Cluster, replicas: dict[str, list[str]], waiting: int = 0) -> status.Status:
    """Return the status of a sound cluster whose external node has these ``replicas`` (name -> queues)."""
    consumed = {name: list(node.queues) for name, node in cluster.expected_nodes()} | replicas
    stats = {"pool": {"implementation": "celery.concurrency.prefork:TaskPool"}}
    workers: dict[str, dict[str, Any]] = {
        "stats": dict.fromkeys(consumed, stats),
        "active": dict.fromkeys(consumed, ()),
        "active_queues": {name: [{"name": queue} for queue in queues] for name, queues in consumed.items()},
    }
    declared = fitted(topology.declared(cluster), "4.0.5")
    queues = {queue["name"]: Queue(queue["name"], "quorum", 0, 0, 1) for queue in declared["queues"]}
    queues["io"] = Queue("io", "quorum", waiting, 0, 0)
    broker = Node("rabbit", running=True, memory_alarm=False, disk_alarm=False, partitioned_from=())
    found = {"brokers": (broker,), "version": "4.0.5", "queues": queues, "declared": declared}
    return status.judge(ClusterState(cluster, 0, Hosts(()), workers=workers, **found))  # type: ignore[arg-type]


def test_status_counts_replicas_and_a_stopping_one_is_no_problem(inventory: Inventory) -> None:
    found = judged(mixed(inventory), {"web@a": ["io"], "web@b": ["io"], "web@c": []})
    assert found.problems == ()
    assert [(node.name, node.retiring) for node in found.nodes[2:]] == [
        ("web@a", False),
        ("web@b", False),
        ("web@c", True),
    ]


def test_status_reports_a_node_without_a_replica_unless_it_may_scale_to_zero(inventory: Inventory) -> None:
    (problem,) = judged(mixed(inventory), {"web@stopping": []}).problems
    node, queue = problem.split("\n  - ")
    assert node.startswith("worker node web@*: has no replica")
    assert queue.startswith("queue io has no consumer")
    assert "clusterkit worker export web" in node
    found = judged(mixed(inventory, ", scale_to_zero: true"), {}, waiting=3)
    assert found.problems == ()
    assert found.remarks[0].startswith("3 tasks wait in queue io, whose nodes are scaled to zero")


def test_status_reports_a_replica_with_an_outdated_export(inventory: Inventory) -> None:
    [problem] = judged(mixed(inventory), {"web@a": ["io"], "web@old": ["cpu"]}).problems
    assert problem.startswith("worker node web@old: consumes cpu, but the inventory specifies io")
    assert "clusterkit worker export web" in problem
