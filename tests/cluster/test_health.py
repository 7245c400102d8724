"""Status, doctor and preflight report a damaged cluster and how to repair it."""

from __future__ import annotations

import contextlib
import ssl
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from celery import Celery

from clusterkit.ops.config import urls
from clusterkit.ops.health import checks, metrics
from clusterkit.ops.health.doctor import doctor
from clusterkit.ops.queues import transport
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.errors import ClusterUnreachableError
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab import bastion, labapp
from tests.support.lab.labcluster import LabCluster


@contextlib.contextmanager
def full_tmpfs(cluster: LabCluster, host: str, path: str, *, free_kib: int) -> Iterator[None]:
    """Mount a full tmpfs of 1 MiB over ``path``: the host's own disk is shared with this machine."""
    cluster.on(host, f"mount -t tmpfs -o size=1m full {path}")
    try:
        cluster.on(host, f"head --bytes={1024 - free_kib}K /dev/zero >{path}/ballast")
        yield
    finally:
        cluster.on(host, f"umount --lazy {path}")


def printed(done: subprocess.CompletedProcess[str]) -> str:
    return " ".join((done.stdout + done.stderr).split())


def test_a_full_disk_is_reported_without_a_traceback(cluster: LabCluster) -> None:
    host = cluster.model.group("workers")[0]
    # With 0 bytes Python would fall back to /var/tmp, which is on the same disk on most real hosts.
    with full_tmpfs(cluster, host, "/tmp", free_kib=4):  # noqa: S108 - on the lab's host
        problems = cluster.status()["problems"]
        preflight = printed(cluster.make("cluster-preflight", code=4))  # the doctor runs it too
    assert any(f"the disk of {host} is full (/tmp has 0 MB free)" in problem for problem in problems), (
        problems
    )
    assert f"{host}: the disk is full" in preflight
    assert "Traceback" not in preflight


@pytest.mark.long
def test_up_reports_a_scheduler_that_crashes_late_in_its_start(cluster: LabCluster) -> None:
    module = cluster.root / labapp.source(cluster) / "ledger" / "app.py"
    working = module.read_text()
    crash = 'if "beat" in sys.argv: time.sleep(10); raise RuntimeError("no licence")'
    module.write_text(f"{working}\nimport sys\n{crash}\n")
    try:
        error = cluster.make("cluster-up", code=8).stderr
    finally:
        module.write_text(working)
        cluster.make("cluster-up")
    assert "scheduler exited during start-up" in error
    assert "RuntimeError: no licence" in error


@pytest.mark.gate
def test_commands_need_only_the_ssh_port_of_a_bastion(cluster: LabCluster, tmp_path: Path) -> None:
    with bastion.operator(cluster, tmp_path) as operator:
        assert operator.run("submit", "tasks.hello.add", "[1, 2]").stdout.strip() == "3"
        operator.healthy()
        assert "The history begins" in " ".join(operator.run("task", "search", "add").stdout.split())
        with operator.flower() as (url, password):
            get = f"httpx.get('{url}workers', auth=('admin', '{password}'), timeout=None, trust_env=False)"
            assert "Flower" in operator.python(f"import httpx; print({get}.raise_for_status().text)")


def test_a_slow_host_is_not_reported_as_unreachable(cluster: LabCluster) -> None:
    host, slow = cluster.model.group("workers")[0], "/usr/local/bin/systemctl"
    script = (
        '#!/bin/sh\\ncase "$*" in *ActiveEnterTimestamp*) sleep 6;; esac\\nexec /usr/bin/systemctl "$@"\\n'
    )
    cluster.on(host, f"printf '{script}' >{slow} && chmod +x {slow}")
    try:
        services = cluster.status()["services"]
    finally:
        cluster.on(host, f"rm {slow}")
    assert {service["state"] for service in services if service["host"] == host} - {"retiring"} == {"running"}


def test_the_doctor_reports_a_broker_connection_that_fails_mid_query(cluster: LabCluster) -> None:
    # This queue acts as a worker node that never replies, so the doctor waits after each command.
    mailbox = "unresponsive@test.celery.pidbox"
    broker = cluster.administrator()
    with (
        ThreadPoolExecutor(1) as pool,
        transport.connected(cluster.model) as connection,
    ):
        channel = connection.channel()
        channel.queue_declare(mailbox, exclusive=True)
        channel.queue_bind(mailbox, "celery.pidbox")
        commands: list[str] = []
        channel.basic_consume(mailbox, callback=lambda mail: commands.append(str(mail.body)), no_ack=True)
        eventually(
            lambda: getattr(broker.queues().get(mailbox), "consumers", 0),
            what="the broker counts the consumer",
            every=0.5,
        )
        query = pool.submit(doctor.collect, cluster.model, preflight=lambda: None, drift=dict)
        while not query.done() and not any('"stats"' in command for command in commands):
            with contextlib.suppress(TimeoutError):
                connection.drain_events(timeout=1)
        broker.request("DELETE", f"connections/username/{broker.vhost}.operator")
    with pytest.raises(ClusterUnreachableError, match="cannot query the worker nodes through the broker"):
        query.result()


def test_up_refuses_a_store_host_that_has_only_redis(cluster: LabCluster) -> None:
    cluster.on("h2", "mv /usr/bin/valkey-server /usr/bin/redis-server")
    try:
        refusal = printed(cluster.make("cluster-up", "FULL=1", code=4))
    finally:
        cluster.on("h2", "mv /usr/bin/redis-server /usr/bin/valkey-server")
    assert "h1: valkey-server h2: redis-server h3: valkey-server" in refusal


@pytest.mark.long
def test_a_restart_of_the_store_moves_the_master_first(cluster: LabCluster, app: Celery) -> None:
    master = cluster.healthy()["store_master"]
    result = app.send_task("tasks.probes.echo", ["kept"])
    result.get(timeout=WAIT_TIMEOUT)
    count = "journalctl --unit clusterkit-valkey-sentinel | grep -c 'user requested FAILOVER'"
    before = int(cluster.on(master, count, code=None))
    cluster.make("cluster-restart", "SERVICE=valkey")
    assert int(cluster.on(master, count, code=None)) > before
    assert cluster.producer().AsyncResult(result.id).result == "kept"
    cluster.healthy()


def test_reports_a_replica_that_is_not_in_sync_and_a_sentinel_without_quorum(cluster: LabCluster) -> None:
    model, master = cluster.model, cluster.healthy()["store_master"]
    host = next(host for host in model.group("results") if host != master)
    cli = f"{model.home}/bin/valkey-cli"
    login, quorum = (
        f"{cli} acl setuser replication",
        f"{cli} -p {model.ports.sentinel} sentinel set results quorum",
    )
    browser = httpx.Client(
        auth=("admin", secrets.of(model).flower["admin"]),
        verify=ssl.create_default_context(cafile=model.state_dir / "ca.pem"),
        timeout=WAIT_TIMEOUT,
        trust_env=False,
    )
    with (
        browser,
        cluster.changed(master, f"{login} off", f"{login} on"),
        cluster.changed(host, f"{quorum} 4", f"{quorum} 2"),
    ):
        cluster.on(host, f"{cli} client kill type master")
        cluster.wait_for_problems(
            f"service valkey on {host} runs, but it is not in sync",
            f"service valkey-sentinel on {host} runs, but a request failed (NOQUORUM",
        )
        page, exporter = f"{urls.pages(model)['flower']}queues", urls.metrics(model)[0]
        eventually(lambda: "not in sync" in browser.get(page).text, what="the page reports it", every=1)
        eventually(
            lambda: "store_replicas_missing 1" in browser.get(exporter, auth=metrics.login(model)).text,
            what="the alert's metric reports it",
            every=1,
        )
        pid = "systemctl show --property MainPID clusterkit-valkey"
        before = cluster.on(master, pid)
        cluster.make("cluster-restart", "SERVICE=valkey", "TIMEOUT=1", code=5)
        assert cluster.on(master, pid) == before
    cluster.healthy()


def test_reports_a_frozen_proxy_and_a_stopped_helper(cluster: LabCluster) -> None:
    host, helper = cluster.model.group("monitors")[0], "clusterkit-rabbitmq-heal"
    with cluster.frozen(host, "proxy"):
        cluster.wait_for_problems(f"service proxy on {host} runs, but")
    with cluster.changed("h1", f"systemctl stop {helper}", f"systemctl start {helper}"):
        cluster.wait_for_problems("service rabbitmq-heal on h1: ")
    cluster.healthy()


MEMBER_DOWN = "runs, but its replica of queue cpu is down"


def stop_member(cluster: LabCluster) -> None:
    """Stop h2's member of queue cpu. A full disk stops members only sometimes."""
    call = f"ra:stop_server(quorum_queues, {{'{cluster.model.name}_cpu', node()}})."
    cluster.on("h2", f'/opt/clusterkit/bin/rabbitmqctl --quiet eval "{call}"')


@pytest.mark.long
def test_a_queue_member_that_is_down_blocks_other_restarts_until_it_is_repaired(cluster: LabCluster) -> None:
    stop_member(cluster)

    def diagnosed() -> list[str]:
        with contextlib.suppress(ClusterUnreachableError):  # a timeout on a busy machine
            found = doctor.judge(doctor.collect(cluster.model, preflight=lambda: None, drift=dict))
            return [
                finding.fix
                for finding in found
                if finding.rule == "replicas-down" and MEMBER_DOWN in finding.what
            ]
        return []

    try:
        eventually(cluster.broker().members_down, what="the broker reports the member as down", every=1)
        (fix,) = eventually(diagnosed, what="the doctor reports it")
        assert "`clusterkit broker restart --host h2 --cluster " in fix
        refused = cluster.make("broker-restart", "HOST=h1", "TIMEOUT=1", code=5)
        assert "cpu (clusterkit broker restart" in printed(refused)
        cluster.apply_advice(MEMBER_DOWN)
    except BaseException:
        cluster.on("h2", "systemctl restart clusterkit-rabbitmq")
        raise
    cluster.healthy()


@pytest.mark.long
def test_a_queue_with_one_replica_is_reported_and_up_restores_both_others(cluster: LabCluster) -> None:
    broker = cluster.broker()
    command = f"{cluster.model.home}/bin/rabbitmq-queues --vhost {broker.vhost}"
    nodes = sorted(node.name for node in broker.nodes())
    for node in nodes[1:]:
        cluster.on("h1", f"{command} delete_member cpu {node}")
    cluster.wait_for_problems(*(f"{node} has no replica of queue cpu" for node in nodes[1:]))
    assert f'replicas_down{{broker="{nodes[1]}"}} 1' in cluster.make("cluster-metrics", "TEXT=1").stdout
    cluster.up()
    members = cluster.on("h1", f"{command} --quiet quorum_status cpu")
    assert (members.count("leader"), members.count("follower")) == (1, 2), members
    cluster.healthy()


@pytest.mark.long
def test_the_status_shows_nodes_and_queues_while_one_broker_is_frozen(cluster: LabCluster) -> None:
    host = "h1"
    cluster.on(host, "systemctl kill --signal=STOP clusterkit-rabbitmq")
    try:
        status = checks.status_of(cluster.model, deadline=WAIT_TIMEOUT)
    finally:
        cluster.on(host, "systemctl kill --signal=KILL clusterkit-rabbitmq")
    assert {"cpu", "default"} <= {queue.name for queue in status.queues}, status.problems
    assert status.nodes, status.problems
    assert "cluster down" not in str(status.problems)
    cluster.healthy()
