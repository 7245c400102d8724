"""Broker restarts, host draining and the audit log on a single-host cluster."""

from __future__ import annotations

import json
import re
import subprocess
import threading
from collections.abc import Iterator

import psutil
import pytest
from celery import Celery

from clusterkit.ops.remote import session
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually, suspended

HOST = "HOST=localhost"


@pytest.fixture
def _drained(cluster: LocalCluster) -> Iterator[None]:
    """Undrain the host after the test, even if the test fails."""
    yield
    if (cluster.home / "drained.json").exists() and "localhost" in (
        cluster.home / "drained.json"
    ).read_text():
        cluster.make("host-undrain", HOST)


@pytest.mark.long
def test_restarting_the_only_broker_warns_that_clients_must_wait(cluster: LocalCluster, app: Celery) -> None:
    before = cluster.pid_of("rabbitmq")
    done = cluster.make("broker-restart")
    assert "clients and workers wait until it is back" in done.stderr
    assert "localhost" in done.stdout
    assert cluster.pid_of("rabbitmq") != before
    assert app.send_task("tasks.probes.echo", ["back"]).get(timeout=WAIT_TIMEOUT) == "back"


def test_restart_rejects_an_unknown_broker(cluster: LocalCluster) -> None:
    assert "its brokers are: localhost" in cluster.make("broker-restart", "HOST=h9", code=2).stderr


@pytest.mark.gate
def test_memory_alarm_blocks_restart_and_up(cluster: LocalCluster) -> None:
    before = cluster.pid_of("rabbitmq")
    with cluster.memory_alarm():
        commands = ("broker-restart",), ("cluster-restart", "SERVICE=rabbitmq")
        restarts = [cluster.make(*command, "TIMEOUT=1", code=5) for command in commands]
        up = cluster.make("cluster-up", code=4)
    for restart in restarts:
        assert "memory alarm, publishers are blocked (let the workers empty the queues" in restart.stderr
        assert "]   ok " not in restart.stderr, "no Ansible task is listed"
    assert "nothing was changed; a broker alarm is blocking publishers:" in up.stderr
    assert re.search(
        r"@localhost: memory alarm: [\d,]+ MB are used, and the limit is \d+ MB\s+let the workers", up.stderr
    )
    assert cluster.pid_of("rabbitmq") == before
    cluster.healthy()


@pytest.mark.parametrize(
    "command",
    [
        ("cluster-up",),
        pytest.param(("broker-restart",), marks=pytest.mark.long),
    ],
    ids=" ".join,
)
def test_recovers_a_broker_left_in_maintenance_mode(
    cluster: LocalCluster, app: Celery, command: tuple[str, ...]
) -> None:
    before = cluster.pid_of("rabbitmq")
    subprocess.run([cluster.home / "bin" / "rabbitmq-upgrade", "drain"], check=True, capture_output=True)
    cluster.make(*command)
    assert app.send_task("tasks.probes.echo", ["back"]).get(timeout=WAIT_TIMEOUT) == "back"
    assert (cluster.pid_of("rabbitmq") == before) == (command == ("cluster-up",)), "up need not restart it"


def test_refuses_to_drain_the_last_host_of_a_queue(cluster: LocalCluster) -> None:
    refused = cluster.make("host-drain", HOST, code=4)
    expected = "draining localhost would leave no consumer for queues: cpu, default, io; nothing was changed"
    assert expected in refused.stderr
    cluster.healthy()


@pytest.mark.usefixtures("_drained")
def test_drain_finishes_running_tasks_and_leaves_new_ones_queued(cluster: LocalCluster, app: Celery) -> None:
    pool = cluster.pool("cpu")

    def resume() -> None:
        for process in pool:
            process.resume()

    # The task lasts just long enough: a busy node may take seconds to report its active tasks.
    running = app.send_task("tasks.probes.sleep", [20], queue="cpu")
    eventually(lambda: running.id in _active(cluster), what="it runs", cluster=cluster)
    with suspended(pool):
        timed_out = cluster.make("host-drain", HOST, "FORCE=1", "TIMEOUT=0", "REASON=new disk", code=11)
        assert f"tasks.probes.sleep ({running.id}) on cpu@localhost for" in timed_out.stderr
        before = cluster.pid_of("worker-cpu")
        cluster.make("cluster-restart", "SERVICE=worker-cpu")
        assert cluster.pid_of("worker-cpu") == before, "it would consume again"
        later = app.send_task("tasks.probes.echo", ["later"])
        threading.Timer(10, resume).start()  # resume the tasks during the next drain
        done = cluster.make("host-drain", HOST, "FORCE=1")
    assert running.ready(), "the drain waits for what runs"
    assert "scheduler" in done.stdout, "the services that keep running are listed"
    assert not [
        line for line in cluster.command_lines().values() if "celery" in " ".join(line) and "worker" in line
    ]
    status = cluster.status()
    assert [mark["reason"] for mark in status["drained"]] == ["new disk"]
    assert not [problem for problem in status["problems"] if "worker node" in problem]
    cluster.make("cluster-up")
    assert not [s for s in cluster.status()["services"] if s["name"].startswith("worker-")], "up keeps it so"
    assert not later.ready()
    cluster.make("host-undrain", HOST)
    assert later.get(timeout=WAIT_TIMEOUT) == "later"
    assert cluster.status()["drained"] == []


@pytest.mark.usefixtures("_drained")
def test_undrain_restores_the_consumers_after_an_unfinished_drain(cluster: LocalCluster, app: Celery) -> None:
    before = cluster.pids()
    with suspended([psutil.Process(before["worker-cpu"])]):  # the drain waits for a node that does not reply
        cluster.make("host-drain", HOST, "FORCE=1", "TIMEOUT=0", code=11)
    later = app.send_task("tasks.probes.echo", ["later"], queue="io")
    cluster.make("host-undrain", HOST)
    assert later.get(timeout=WAIT_TIMEOUT) == "later"
    assert cluster.pids() == before
    assert cluster.healthy()["drained"] == []


def test_the_only_host_stops_and_starts_without_losing_a_task(cluster: LocalCluster, app: Celery) -> None:
    running = app.send_task("tasks.probes.sleep", [20], queue="cpu")
    try:
        cluster.make("host-stop", HOST, "FORCE=1")
        assert cluster.running() == {}
    finally:
        cluster.make("host-start", HOST)
    assert running.get(timeout=WAIT_TIMEOUT) == 20
    cluster.healthy()


def test_audit_log_records_commands_and_their_outcomes(cluster: LocalCluster) -> None:
    output = cluster.make("cluster-audit", "LINES=200", "JSON=1").stdout
    entries = [(e["command"].partition(" --cluster")[0], e["outcome"], e["code"]) for e in json.loads(output)]
    assert ("host drain localhost", "failed", 4) in entries
    assert ("host undrain localhost", "ok", 0) in entries
    assert "Changes to cluster itest" in cluster.make("cluster-audit").stdout


def _active(cluster: LocalCluster) -> str:
    model = cluster.model
    inspect = session.operator_app(model).control.inspect(timeout=10, limit=len(model.worker_nodes))
    return str(inspect.active())
