"""`clusterkit-worker` runs an external node from its export, also in what a hardened container leaves it."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import amqp
import kombu
import psutil
import pytest
from celery import Celery

from clusterkit.ops.config import cluster_files
from clusterkit.ops.config.roles import scheduler, worker
from clusterkit.ops.health import checks
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.inventory.model import WorkerNode
from clusterkit.ops.operations import pause
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import session
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime import client, contract
from clusterkit.runtime.contract import node_file, store_keys
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.headers import DELIVERIES
from clusterkit.runtime.errors import DeadLetterError
from tests.support.clusters import everypool
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.harness import ENVIRONMENT, WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.servers.freezing_proxy import Relay

pytestmark = pytest.mark.live_services("scheduler")
QUEUE = "away"
#: Celery's default queue has the name of the task exchange.
LIVE = {
    "queues": {name: {} for name in ("default", "cpu", "io", "celery", QUEUE)},
    "worker_nodes": [
        *everypool.LIVE["worker_nodes"],
        {"name": "away", "queues": [QUEUE], "external": True},
        {"name": "main", "queues": ["celery"], "external": True},
    ],
}
NO_BROKER = "the node cannot connect to the broker (unreachable); see its log"
#: Runs its arguments as PID 1, as a user without a passwd entry, who can write only to $0 and /dev/shm.
CONTAINER = """
mount --bind "$0" "$0"
mount --rbind /tmp /tmp
mount -o remount,bind,ro /tmp
mount -o remount,bind,ro /
exec unshare --map-user=54321 --map-group=54321 "$@"
"""


class Replicas(Workers):
    """Replicas of an external node that runs `batchapp`."""

    def export(self, node: node_file.NodeFile | None = None, **keys: Any) -> dict[str, str]:
        """Return the files of ``node``, or of a worker node with these inventory ``keys``."""
        model = self.cluster.model.model_copy(update={"celery_app": "batchapp:app", "traces": ""})
        node = node or worker.node_file(model, WorkerNode(name="away", queues=(QUEUE,), **keys))
        return {"cluster.json": json.dumps(self.file.to_json()), "node.json": node.text()}

    def start(self, files: dict[str, str], *wrapper: str, **variables: str) -> str:
        """Start `clusterkit-worker` with the export ``files`` in a variable; return a name for `log`."""
        name = f"replica{len(self.nodes)}"
        own = {"RUNS": str(self.folder / "runs"), "PYTHONPATH": str(self.folder / "modules")}
        own |= {node_file.EXPORT_VARIABLE: node_file.packed(files)} if files else {}
        with (self.folder / f"{name}.log").open("ab") as log:
            self.nodes[name] = subprocess.Popen(
                [*wrapper, self.cluster.release_bin / "clusterkit-worker"],
                env=ENVIRONMENT | own | variables,
                cwd="/",
                start_new_session=True,
                stdout=log,
                stderr=log,
            )
        return name

    def start_from_folder(self, files: dict[str, str], **variables: str) -> str:
        """Like `start`, but with the export in the folder that `probe` asks about."""
        for name, text in files.items():
            (self.folder / name).write_text(text)
        return self.start({}, CLUSTERKIT_CONFIG=str(self.folder), **variables)

    def probe(self, kind: str, *wrapper: str) -> str:
        """Return why the probe ``kind`` fails, or "" if it passes."""
        done = subprocess.run(
            [*wrapper, self.cluster.release_bin / "clusterkit-worker", kind],
            env=ENVIRONMENT | ({} if wrapper else {"CLUSTERKIT_CONFIG": str(self.folder)}),
            capture_output=True,
            text=True,
            check=False,
        )
        assert bool(done.returncode) == bool(done.stderr), done
        return done.stderr.strip()

    def runs(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (self.folder / "runs").read_text().split("\n")[:-1]]


def is_running(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


@pytest.fixture
def replicas(cluster: LiveCluster, tmp_path: Path) -> Iterator[Replicas]:
    with contextlib.closing(Replicas(cluster, QUEUE, tmp_path, "batchapp")) as made:
        made.file = replace(cluster.file("node-away"), traces="")
        yield made


@contextlib.contextmanager
def changed_store_user(cluster: LocalCluster, *command: str) -> Iterator[None]:
    """Run ``ACL command`` on the result store, and restore its users after the block."""
    store: Any
    with session.store(cluster.model) as store:
        store.execute_command("ACL", *command)
        try:
            yield
        finally:
            store.acl_load()


def test_runs_as_pid_1_without_a_user_name_or_a_writable_tmp(replicas: Replicas, app: Celery) -> None:
    namespaces = ("unshare", "--pid", "--fork", "--mount-proc", "--kill-child")
    if subprocess.run([*namespaces, "true"], check=False).returncode:
        pytest.skip("creating a PID namespace needs root")
    files = replicas.export(concurrency={"min": 1, "max": 2})
    name = replicas.start(files, *namespaces, "sh", "-ec", CONTAINER, str(replicas.folder))
    replicas.wait_until_ready(name)
    (init,) = psutil.Process(replicas.nodes[name].pid).children()
    inside = ("nsenter", "--target", str(init.pid), "--pid", "--mount")
    eventually(lambda: not replicas.probe("ready", *inside), what="the node is ready")
    app.send_task("step", [0], queue=QUEUE, ignore_result=True)
    (run,) = eventually(replicas.runs, what="the task ran")
    assert re.fullmatch(r"away@[A-Za-z0-9-]+-[0-9a-f]{6}", run["node"])

    # Both were orphaned at their start, so only PID 1 can reap them.
    def helper(word: str) -> list[psutil.Process]:
        with contextlib.suppress(psutil.Error):
            return [child for child in init.children() if word in " ".join(child.cmdline())]
        return []

    eventually(lambda: helper("deadletter_notifier"), what="the dead-letter notifier runs")
    (monitor,) = eventually(lambda: helper("watchdog.py"), what="the watchdog runs")
    monitor.kill()
    eventually(lambda: not monitor.is_running(), what="the zombie is reaped")
    assert "this node runs without" not in replicas.log(name)
    init.terminate()
    assert replicas.nodes[name].wait(WAIT_TIMEOUT) == 0, replicas.log(name)


@pytest.mark.gate
@pytest.mark.parametrize(
    "pool",
    [
        "prefork",
        "gevent",
        *(pytest.param(pool, marks=pytest.mark.long) for pool in ("threads", "asyncio", "eventlet")),
    ],
)
def test_a_task_that_outlasts_the_grace_period_is_requeued_without_using_a_delivery(
    cluster: LocalCluster, replicas: Replicas, app: Celery, pool: str
) -> None:
    name = replicas.start_from_folder(replicas.export(pool=pool, concurrency=1), CLUSTERKIT_STOP_TIMEOUT="4")
    sent = app.send_task("step", [0, "subprocess"], queue=QUEUE, ignore_result=True)
    main = psutil.Process(replicas.nodes[name].pid)

    def has_subprocess() -> bool:
        with contextlib.suppress(psutil.Error):
            return "sleep" in [child.name() for child in main.children(recursive=True)]
        return False

    eventually(has_subprocess, what="the task started")
    processes = main.children(recursive=True)
    replicas.stop(name)
    assert replicas.nodes[name].wait(WAIT_TIMEOUT) == 0, replicas.log(name)
    assert "MonkeyPatchWarning" not in replicas.log(name)
    eventually(lambda: not any(map(is_running, processes)), what="the pool has exited")
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        (message,) = (
            message
            for message in iter(lambda: channel.basic_get(QUEUE), None)
            if message.headers["id"] == sent.id
        )
    assert not message.headers.get("x-delivery-count")
    assert not message.headers.get(DELIVERIES)


def test_probes_follow_the_node_from_its_start_to_its_exit(replicas: Replicas, app: Celery) -> None:
    assert "no clusterkit-worker runs here" in replicas.probe("alive")
    name = replicas.start_from_folder(replicas.export(concurrency=1))
    app.send_task("step", [0, "block"], queue=QUEUE, ignore_result=True)
    eventually(replicas.runs, what="the task started")
    assert (replicas.probe("alive"), replicas.probe("ready")) == ("", "")
    replicas.stop(name)
    eventually(lambda: replicas.probe("ready") == "the node is stopping", what="the node is not ready")
    assert replicas.probe("alive") == ""
    (replicas.folder / "release-0").touch()
    assert replicas.nodes[name].wait(WAIT_TIMEOUT) == 0
    assert "no clusterkit-worker runs here" in replicas.probe("alive")
    assert len(replicas.runs()) == 1


@pytest.mark.gate
def test_a_node_without_its_servers_is_alive_but_not_ready(replicas: Replicas) -> None:
    replicas.file = replace(
        replicas.file, broker_url="amqp://127.0.0.1:1//", result_url="redis://127.0.0.1:1/0"
    )
    name = replicas.start_from_folder(replicas.export(pool="threads"))
    eventually(lambda: "Cannot connect to amqp" in replicas.log(name), what="the node tries to connect")
    assert (replicas.probe("alive"), replicas.probe("ready")) == ("", NO_BROKER)
    assert "a firewall blocks the connection" in replicas.log(name)
    assert "cannot check the cluster's version" in replicas.log(name)


@pytest.mark.gate
@pytest.mark.parametrize(
    "pool",
    ["prefork", *(pytest.param(pool, marks=pytest.mark.long) for pool in ("threads", "gevent", "solo"))],
)
def test_a_busy_replica_whose_passwords_are_revoked_says_so_and_obeys_sigterm(
    cluster: LiveCluster, replicas: Replicas, app: Celery, pool: str
) -> None:
    interval = "1" if pool == "solo" else "3600"  # a busy solo worker does not read its connection
    name = replicas.start_from_folder(replicas.export(pool=pool, concurrency=1), TRIAL_INTERVAL=interval)
    app.send_task("step", [0, "block"], queue=QUEUE)
    eventually(replicas.runs, what="the task started")
    with changed_store_user(cluster, "DELUSER", "node-away"):
        try:
            cluster.shared.api.request("DELETE", f"users/{cluster.name}.node-away")  # as `--revoke` does
            eventually(lambda: "(login)" in replicas.probe("ready"), what="the node is not ready", every=1)
            assert replicas.probe("alive") == ""
            (replicas.folder / "release-0").touch()  # a thread goes on, and cannot store its result
            replicas.stop(name)
            replicas.join(name)
        finally:
            cluster.declare()
    assert "the login was refused; run clusterkit worker export away" in replicas.log(name)
    eventually(lambda: cluster.waiting(QUEUE) == 1, what="the task waits for another replica")


@pytest.mark.gate
def test_a_replica_is_not_ready_while_only_its_open_connections_work(
    cluster: LocalCluster, replicas: Replicas, app: Celery
) -> None:
    port = cluster.model.ports.amqp
    with Relay(port) as relay:
        url = replicas.file.broker_url.replace(f":{port}/", f":{relay.server_address[1]}/")
        replicas.file = replace(replicas.file, broker_url=url)
        name = replicas.start_from_folder(replicas.export(concurrency=1), TRIAL_INTERVAL="1")
        replicas.wait_until_ready(name)
        with changed_store_user(cluster, "SETUSER", "node-away", "resetpass", ">another"):
            eventually(lambda: "store (login)" in replicas.probe("ready"), what="a refused login", every=0.5)
        eventually(lambda: not replicas.probe("ready"), what="the node is ready again", every=0.5)
    eventually(lambda: replicas.probe("ready") == NO_BROKER, what="a closed port", every=0.5)
    app.send_task("step", [0], queue=QUEUE, ignore_result=True)
    eventually(replicas.runs, what="the node still consumes")


@pytest.mark.long
def test_a_broker_outage_does_not_fail_liveness_but_a_hang_does(
    cluster: LocalCluster, replicas: Replicas
) -> None:
    port = cluster.model.ports.amqp
    with Relay(port) as relay:
        url = replicas.file.broker_url.replace(f":{port}/", f":{relay.server_address[1]}/")
        replicas.file = replace(replicas.file, broker_url=url)
        name = replicas.start_from_folder(replicas.export(concurrency=1), CLUSTERKIT_WATCHDOG="15")
        eventually(lambda: not replicas.probe("ready"), what="the node is ready")
    cluster.administrator().request("DELETE", f"connections/username/{cluster.name}.node-away")
    eventually(lambda: "again in 10.00 seconds" in replicas.log(name), what="the outage has lasted 20 s")
    assert (replicas.probe("alive"), replicas.probe("ready")) == ("", NO_BROKER)
    main = psutil.Process(replicas.nodes[name].pid)
    main.suspend()
    for process in psutil.process_iter(["cmdline"]):  # otherwise the watchdog would end the hang
        if f"/watchdog.py {main.pid} " in " ".join(process.info["cmdline"] or ()):
            process.kill()
    eventually(lambda: "has been unresponsive" in replicas.probe("alive"), what="the node is not alive")


@pytest.mark.gate
def test_a_node_can_consume_only_its_own_queues_and_delete_none(cluster: LiveCluster) -> None:
    def may(node: str, method: str, *arguments: str) -> bool:
        with kombu.Connection(cluster.file(f"node-{node}").broker_url) as connection:
            try:
                getattr(connection.channel(), method)(*arguments)
            except amqp.AccessRefused:
                return False
        return True

    queues = (QUEUE, "celery", "cpu", "celery_delayed_3", "celery.dead", "celery.failed")
    for node, own in (("away", QUEUE), ("main", "celery")):
        for method in ("basic_get", "queue_purge"):
            assert [queue for queue in queues if may(node, method, queue)] == [own]
        assert not [queue for queue in (*queues, "x@h.celery.pidbox") if may(node, "queue_delete", queue)]
        for exchange in ("celery", "celery_delayed_27", "celery_delayed_delivery"):
            assert not may(node, "exchange_delete", exchange)
            assert not may(node, "queue_bind", own, exchange, "#")
            assert not may(node, "queue_unbind", "cpu", exchange, "cpu")


def test_a_node_with_only_its_own_queues_publishes_defers_pauses_and_takes_commands(
    cluster: LiveCluster, replicas: Replicas, app: Celery
) -> None:
    replicas.file = replace(replicas.file, unknown_task_timeout=1, defer_calls_by_name=True)
    name = replicas.start(replicas.export(concurrency=2))
    app.send_task("step", [0, "send"], queue=QUEUE)
    for queue in ("celery", "cpu"):
        assert len(cluster.take(queue, 2)) == 2
    with pytest.raises(DeadLetterError):  # deferred once, then reported by the node's notifier
        app.send_task("unknown", queue=QUEUE).get(timeout=WAIT_TIMEOUT)
    assert "is deferred for up to 1 s" in replicas.log(name)

    held = app.send_task("step", [1, "block"], queue=QUEUE)
    eventually(lambda: len(replicas.runs()) == 2, what="the task started")
    web = client.connect(path=cluster_files.path_of(cluster.model, "web"), timeout=WAIT_TIMEOUT)
    (node,) = eventually(web.control.inspect(limit=1).ping, what="a producer's inspection arrives")
    web.control.revoke(held.id, terminate=True)
    eventually(lambda: f"Terminating {held.id}" in replicas.log(name), what="a producer's revoke arrives")
    control = operator_app(cluster.model).control
    (reply,) = control.add_consumer("cpu", destination=[node], reply=True, timeout=WAIT_TIMEOUT)
    assert "only its own queues" in reply[node]["error"]

    def consumes() -> bool:
        with transport.connected(cluster.model) as connection:
            return bool(connection.default_channel.queue_declare(QUEUE, passive=True).consumer_count)

    try:
        pause.pause(cluster.model, QUEUE, "a test", lambda _: None, WAIT_TIMEOUT)
        eventually(lambda: not consumes(), what="the node has paused")
    finally:
        pause.resume(cluster.model, QUEUE, lambda _: None, WAIT_TIMEOUT)
    assert app.send_task("step", [2], queue=QUEUE).get(timeout=WAIT_TIMEOUT) == 2
    assert "ACCESS_REFUSED" not in replicas.log(name)


def test_the_status_names_a_replica_whose_clock_is_off(cluster: LocalCluster, replicas: Replicas) -> None:
    (replicas.folder / "modules" / "sitecustomize.py").write_text(
        "import time\ntime.time = lambda real=time.time: real() - 3_600\n"
    )
    name = replicas.start(replicas.export(pool="threads"))
    eventually(lambda: "s behind the result store's" in replicas.log(name), what="the node logs it")

    def found() -> list[str]:
        problems = checks.status_of(cluster.model, lambda: Hosts(()), deadline=1).problems
        return [problem for problem in problems if problem.startswith("the clock of")]

    (problem,) = eventually(found, what="the status reports a clock")
    assert re.match(r"the clock of away@\S+ is 3\d\d\d s behind", problem)


@pytest.mark.gate
def test_a_node_refuses_a_cluster_of_another_version(cluster: LocalCluster, replicas: Replicas) -> None:
    store = operator_app(cluster.model).backend.client
    assert store.getset(store_keys.VERSION, "99.1.0") == contract.VERSION.encode()
    try:
        name = replicas.start(replicas.export())
        assert replicas.nodes[name].wait(WAIT_TIMEOUT) == 2
    finally:
        store.set(store_keys.VERSION, contract.VERSION)
    assert f"has contract version 99.1.0, but this node has {contract.VERSION}" in replicas.log(name)


@pytest.mark.gate
def test_a_node_of_another_minor_release_starts(replicas: Replicas) -> None:
    (replicas.folder / "modules" / "sitecustomize.py").write_text(
        "import clusterkit.runtime as kit\nkit.__version__ = '0.99.0'\nprint('is 0.99.0', flush=True)\n"
    )
    name = replicas.start_from_folder(replicas.export(pool="solo"))
    node = replicas.nodes[name]
    eventually(lambda: node.poll() is not None or not replicas.probe("ready"), what="the node is ready")
    assert node.poll() is None, replicas.log(name)
    assert "is 0.99.0" in replicas.log(name)


def test_an_external_scheduler_is_ready_as_a_standby(cluster: LocalCluster, replicas: Replicas) -> None:
    replicas.file = ClusterFile.load(cluster.home / "scheduler" / "cluster.json")
    name = replicas.start_from_folder(replicas.export(scheduler.node_file(cluster.model)))
    eventually(lambda: not replicas.probe("ready"), what="the scheduler is ready")
    assert "celery beat v" in replicas.log(name)
    assert "cannot check the cluster's version" not in replicas.log(name)


def test_an_active_external_scheduler_whose_password_is_revoked_obeys_sigterm(
    cluster: LocalCluster, replicas: Replicas
) -> None:
    replicas.file = replace(ClusterFile.load(cluster.home / "scheduler" / "cluster.json"), node="scheduler")
    with cluster.without("scheduler"):
        name = replicas.start_from_folder(replicas.export(scheduler.node_file(cluster.model)))
        eventually(lambda: "Acquired lock" in replicas.log(name), what="the scheduler is active")
        with changed_store_user(cluster, "DELUSER", "scheduler"):
            replicas.stop(name)
            replicas.join(name)
