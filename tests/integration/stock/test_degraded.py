"""An untested Celery version runs in degraded mode: no task is lost, and the commands say what is off."""

from __future__ import annotations

import shutil
from pathlib import Path

import psutil
import pytest
from celery import Celery, chord

from clusterkit.ops.inventory.model import Producer
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.compat.versions import SUSPENDED
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.errors import DeadLetterError
from tests.support.clusters.load import SOURCE, Load, has_started, new_version
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually, http_get, kill, printed_lines
from tests.support.stock.stockcelery import export

pytestmark = pytest.mark.redeploys()
NOTICE = "degraded mode: Celery 5.4.0 is untested"


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return Path(shutil.copytree(SOURCE, tmp_path_factory.mktemp("ledger") / "source"))


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, source: Path) -> LocalCluster:
    shared.settings(
        app_source=str(source),
        celery_app="ledger.app:app",
        queues={"default": {}},
        worker_nodes=[{"name": "work", "queues": ["default"], "concurrency": 2}],
        dependency_overrides=["celery==5.4.0", "kombu==5.4.2", "redis==5.2.1"],
        accepted_findings=["untested-celery"],
    )
    shared.deployed = ""
    assert NOTICE in shared.make("cluster-up", "ALLOW_MISSING=1").stderr
    return shared


def test_status_names_the_guarantees_that_do_not_hold(cluster: LocalCluster) -> None:
    (node,) = (node for node in cluster.healthy()["nodes"] if not node["retiring"])
    assert node["degraded"] == {"celery": "5.4.0", "suspended": list(SUSPENDED)}
    text = " ".join(cluster.make("cluster-status").stdout.split())
    assert [line for line in (NOTICE, *SUSPENDED) if line not in text] == []


def test_the_failed_tasks_are_said_to_be_incomplete(cluster: LocalCluster) -> None:
    reason = "Celery 5.4.0 run in degraded mode and keep no failed tasks"
    with session.store(cluster.model) as store:
        eventually(lambda: store.exists(counters.DEGRADED), what="the node has reported", cluster=cluster)
    listed = cluster.make("failed-list", "TASK=none")
    assert (reason in listed.stderr, "no failed tasks" in listed.stdout) == (True, False)
    login = "admin", secrets.of(cluster.model).flower["admin"]
    assert reason in http_get(f"http://127.0.0.1:{cluster.model.ports.flower}/tasks?state=failed", login).text


PRODUCER = f"""
import celery
from kombu.exceptions import OperationalError

app = celery.Celery(broker="redis://127.0.0.1:1")
try:
    print(celery.__version__, app.send_task("{PROBE}", ["a"], countdown=1).get({WAIT_TIMEOUT})["note"])
except OperationalError as error:
    print(error)
"""


def test_a_producer_with_celery_5_4_sends_and_has_the_deadline(cluster: LocalCluster, tmp_path: Path) -> None:
    variables = export(Producer(name="client"), ClusterFile.load(cluster.home / "client.json"), tmp_path)
    command = [str(cluster.release_bin / "python"), "-P", "-c", PRODUCER]
    assert printed_lines(command, variables) == ["5.4.0 a"]
    with cluster.memory_alarm():
        assert "did not confirm the message within 15 s" in printed_lines(command, variables)[0]


def test_a_killed_worker_loses_no_task_in_degraded_mode(cluster: LocalCluster) -> None:
    main, load = psutil.Process(cluster.pid_of("worker-work")), Load(cluster)
    processes = [main, *main.children()]
    load.send(20)
    eventually(lambda: has_started(load, 1), what="the long task runs", cluster=cluster)
    with load:
        eventually(lambda: has_started(load, 3), what="short tasks run", cluster=cluster)
        kill(processes)
    eventually(load.done, what="all tasks finish", cluster=cluster)
    assert 0 in load.twice()
    cluster.healthy()


@pytest.mark.long
def test_chords_delays_and_dead_letters_reach_the_caller(app: Celery) -> None:
    header = [app.signature(PROBE, [note], countdown=1) for note in "ab"]
    body = chord(header, app.signature(PROBE), app=app)().get(timeout=WAIT_TIMEOUT)
    assert [part["note"] for part in body["note"]] == ["a", "b"]
    with pytest.raises(DeadLetterError):
        app.send_task(PROBE, serializer="pickle").get(timeout=WAIT_TIMEOUT)


@pytest.mark.long
def test_a_release_loses_no_task_and_counts_the_warning(cluster: LocalCluster, source: Path) -> None:
    new_version(source, "two")
    with Load(cluster, rate=5) as load:
        assert "findings about the app: nothing new; 0 errors" in cluster.make("cluster-release").stderr
    eventually(load.done, what="all tasks finish", cluster=cluster)
    assert {execution.version for execution in load.executions()} == {"one", "two"}


@pytest.mark.long
def test_watchdog_spares_a_reconnected_node_and_replaces_a_hung_one(cluster: LocalCluster) -> None:
    main = psutil.Process(cluster.pid_of(cluster.running_slot("worker-work")))
    cluster.kill_broker()
    cluster.healthy()
    load = Load(cluster)
    load.send(float(main.environ()["CLUSTERKIT_WATCHDOG"]) + 15)
    eventually(load.done, what="a task outlasts the watchdog's timeout", cluster=cluster, every=1)
    assert main.is_running()
    main.suspend()
    load.send(0)
    eventually(load.done, what="a new node runs the task", cluster=cluster, every=1)
    assert not main.is_running()


@pytest.mark.long
def test_scaling_restarts_the_node_with_the_new_size(cluster: LocalCluster) -> None:
    cluster.make("worker-scale", "NODE=work", "N=3")
    assert [node["processes"] for node in cluster.healthy()["nodes"]] == [3]
