"""An external node on the shared lab: containers that start from `worker export` and the app's own image."""

from __future__ import annotations

import contextlib
import re
import ssl
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
import redis

from clusterkit.ops.build import images
from clusterkit.ops.config import urls
from clusterkit.ops.health import checks, metrics
from clusterkit.ops.operations import pause
from clusterkit.ops.remote.replies import listeners
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import client
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import ClusterUnreachableError
from tests.support.clusters.load import Load
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab import labapp, replicas
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster
from tests.support.lab.replicas import Replicas

#: Seconds that a long task runs: more than the grace period.
LONG = 12


@pytest.fixture(scope="module")
def export(cluster: LabCluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("box")
    cluster.make("worker-export", "NODE=box", f"OUT={folder}")
    return folder


@pytest.fixture(scope="module")
def image(cluster: LabCluster, export: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    tag = replicas.build(cluster, export, tmp_path_factory.mktemp("image"))
    yield tag
    images.docker("rmi", tag)


@pytest.fixture
def fleet(cluster: LabCluster, image: str, export: Path) -> Iterator[Replicas]:
    with contextlib.closing(Replicas(cluster, image, export)) as made:
        yield made


def hosts_in(text: object) -> set[str]:
    """Return the host names of the replicas that ``text`` mentions."""
    return set(re.findall(r"box@(replica\d+)", str(text)))


def trust(cluster: LabCluster) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=cluster.model.state_dir / "ca.pem")


def flower_workers(cluster: LabCluster) -> set[str]:
    url, login = urls.flower(cluster.model), secrets.of(cluster.model).flower["viewer"]
    options = {"verify": trust(cluster), "timeout": WAIT_TIMEOUT, "trust_env": False}
    return hosts_in(httpx.get(f"{url}workers?json=1", auth=("viewer", login), **options).text)  # type: ignore[arg-type]


def occupy(load: Load, host: str) -> None:
    """Send long tasks until the replica ``host`` starts one."""
    sent: set[int] = set()

    def started() -> bool:
        runs = [
            execution
            for execution in load.executions()
            if execution.number in sent and execution.what == "start"
        ]
        if host in hosts_in(runs):
            return True
        if len({run.number for run in runs}) == len(sent):
            sent.add(load.send(LONG))
        return False

    eventually(started, what=f"{host} runs a long task")


def kill_leader(cluster: LabCluster) -> str:
    """Kill the broker that leads the node's queue, and return its host. systemd starts it again."""
    queues = cluster.broker().items("queues", "name", "leader")
    (leader,) = (queue["leader"] for queue in queues if queue["name"] == "box")
    (host,) = (host for host in cluster.model.group("brokers") if f"@{host}" in leader)
    cluster.on(host, "systemctl kill --signal=KILL clusterkit-rabbitmq")
    return host


@pytest.mark.gate
@pytest.mark.last  # the queues' leaders move, which the next `up` would report as a change
def test_no_task_is_lost_while_containers_come_and_go_and_a_broker_fails(
    cluster: LabCluster, fleet: Replicas
) -> None:
    brokers = cluster.broker_pids()
    waiting = cluster.producer().send_task("ledger.app.surroundings", queue="box")
    first = fleet.add()
    assert client.wait(waiting, timeout=WAIT_TIMEOUT) == [True, True, False], "library, user, writable root"
    with Load(cluster, queue="box", rate=5) as load:
        occupy(load, first)
        fleet.kill(first)
        killed = kill_leader(cluster)
        second = fleet.add()
        occupy(load, second)
        fleet.stop(second)
        third = fleet.add()
    eventually(load.done, what="all tasks end", cluster=cluster, every=1)
    MEASUREMENTS.append(
        f"external node: {load.sent} tasks, {len(load.lost())} lost,"
        f" {len(load.twice())} started twice, {load.count('end').total() - load.sent} completed twice"
    )
    assert {execution.version for execution in load.executions()} == {"image"}
    eventually(lambda: hosts_in(cluster.healthy()["nodes"]) == {third}, what=f"only {third} is left", every=1)
    assert [host for host, pid in cluster.broker_pids().items() if pid != brokers[host]] == [killed]


def test_commands_and_pages_show_the_running_replicas_and_forget_the_others(
    cluster: LabCluster, fleet: Replicas
) -> None:
    model = cluster.model
    fleet.kill(fleet.add())
    running = {fleet.add(), fleet.add()}
    eventually(lambda: hosts_in(listeners(model)) == running, what=f"the control queues: {running}", every=1)
    eventually(
        lambda: hosts_in(cluster.healthy()["nodes"]) == running, what=f"the status: {running}", every=1
    )
    eventually(lambda: flower_workers(cluster) >= running, what="Flower shows the replicas", every=1)
    assert hosts_in(checks.check(model, WAIT_TIMEOUT).answers["box"]) == running
    try:
        paused = pause.pause(model, "box", "a test", lambda _: None, WAIT_TIMEOUT)
        assert hosts_in([node for node in paused.nodes if not node.problem]) == running
    finally:
        pause.resume(model, "box", lambda _: None, WAIT_TIMEOUT)
    login = metrics.login(model)
    eventually(
        lambda: hosts_in(metrics.read(model, login)) == running, what="only these have series", every=3
    )

    fleet.close()
    eventually(lambda: not hosts_in(listeners(model)), what="the broker sees no replica", every=1)
    assert not hosts_in(cluster.healthy()["nodes"])
    api = cluster.broker()  # a control queue expires after two minutes
    eventually(lambda: not hosts_in(list(api.queues())), what="the replicas leave no queue", every=2)
    eventually(lambda: not flower_workers(cluster), what="Flower forgets the replicas", every=5)


def test_firewall_admits_only_the_worker_networks(cluster: LabCluster, fleet: Replicas) -> None:
    ports, network = cluster.model.ports, labapp.worker_network(cluster)
    allowed = [ports.amqp, ports.management, ports.results, ports.sentinel]
    eventually(
        lambda: fleet.open_ports(network[1], [*allowed, ports.distribution]) == set(allowed), what="open"
    )
    assert not fleet.open_ports(network[0] - 1, allowed)


def test_scaler_reads_the_length_of_a_queue_and_nothing_more(cluster: LabCluster, export: Path) -> None:
    password = secrets.of(cluster.model).broker["scaler-box"]
    assert any(password in path.read_text() for path in (export / "examples").rglob("*") if path.is_file())
    url = f"{urls.brokers(cluster.model)[0]}api/queues/{cluster.model.name}/box"
    with httpx.Client(
        auth=(f"{cluster.model.name}.scaler-box", password),
        verify=trust(cluster),
        timeout=WAIT_TIMEOUT,
        trust_env=False,
    ) as api:
        eventually(lambda: "messages" in api.get(url).json(), what="the queue has statistics", every=1)
        assert api.delete(f"{url}/contents").is_client_error
        assert api.post(
            f"{url}/get", json={"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"}
        ).is_client_error


def test_rotation_closes_the_connections_of_the_node_and_of_nobody_else(
    cluster: LabCluster, fleet: Replicas, export: Path
) -> None:
    old = ClusterFile.load(export / "cluster.json")
    assert "node-box" in old.broker_url
    store, others = store_client(old, retry_for=0), cluster.service_pids("worker-")
    store.ping()
    fleet.add()
    eventually(lambda: hosts_in(listeners(cluster.model)), what="the replica listens", every=1)
    cluster.make("worker-rotate", "NODE=box", "REVOKE=yes")
    eventually(lambda: not hosts_in(listeners(cluster.model)), what="the replica is cut off", every=1)
    with pytest.raises(redis.ConnectionError):
        store.ping()
    with pytest.raises(ClusterUnreachableError, match="refused our credentials") as refused:
        client.connect(path=export / "cluster.json", timeout=WAIT_TIMEOUT)
    assert "worker export box" in refused.value.next_step
    sent = cluster.producer().send_task("ledger.app.surroundings", queue="box")
    cluster.make("worker-export", "NODE=box", f"OUT={export}")
    fleet.add()
    assert client.wait(sent, timeout=WAIT_TIMEOUT)
    assert cluster.service_pids("worker-") == others
