"""Drills on a single-host cluster: their task counts and their cleanup."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from clusterkit.extras.drills.faults import Fault
from clusterkit.extras.drills.malformed import KINDS
from clusterkit.ops.config import cluster_files
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import client
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.core.builtin.drill import DRILL
from tests.support.clusters.workers import Workers, vacated
from tests.support.harness import (
    BIN,
    ENVIRONMENT,
    PORT_BASE,
    ROOT,
    WAIT_TIMEOUT,
    LocalCluster,
    eventually,
    new_cluster,
)

#: Enough tasks that some are running during the fault, even on a busy machine.
LOAD = ("TASKS=120", "RATE=20", "SEED=1")


def drill(cluster: LocalCluster, name: str, *options: str) -> dict[str, Any]:
    """Run a drill and return its outcome."""
    run = json.loads(cluster.make("drill", f"DRILL={name}", "JSON=1", *LOAD, *options).stdout)
    (outcome,) = run["outcomes"]
    found: dict[str, Any] = outcome
    return found


def test_drill_task_is_registered_only_with_drills_enabled(cluster: LocalCluster, tmp_path: Path) -> None:
    unmarked = cluster.model.model_copy(update={"drills": False})
    with vacated(cluster, "io"), contextlib.closing(Workers(cluster, "io", tmp_path)) as workers:
        workers.file = cluster_files.cluster_file(unmarked, secrets.of(unmarked), "worker")
        node = workers.launch("tasks.app", "--pool", "solo", PYTHONUNBUFFERED="1")
        workers.wait_until_ready(node)
    registered = [line.removeprefix("  . ") for line in workers.log(node).splitlines()]
    assert "clusterkit.probe" in registered
    assert DRILL not in registered
    assert DRILL not in client.known_tasks(cluster.producer()), "a release does not depend on drills"


def test_drill_is_refused_until_drills_enabled_is_deployed(cluster: LocalCluster) -> None:
    path = cluster.model.operator_file
    deployed = ClusterFile.load(path)
    cluster_files.write(replace(deployed, drills=False), path)
    try:
        refused = cluster.make("drill", "DRILL=worker-killed", code=4)
    finally:
        cluster_files.write(deployed, path)
    assert "clusterkit up" in refused.stderr


@pytest.mark.long
def test_killed_pool_processes_lose_nothing(cluster: LocalCluster) -> None:
    ledger = drill(cluster, "child-killed")["ledger"]
    assert ledger["confirmed"] == ledger["sent"] >= 120
    assert not ledger["lost"]
    assert not ledger["results_missing"]


@pytest.mark.long
def test_killed_broker_loses_no_task_sent_in_bulk(cluster: LocalCluster) -> None:
    outcome = drill(cluster, "broker-killed", "BULK=1")
    ledger = outcome["ledger"]
    assert ledger["sent"] >= 120
    assert ledger["sent"] == ledger["confirmed"] + ledger["refused"]
    assert not ledger["lost"]


@pytest.mark.long
def test_callers_learn_of_dead_letters_although_the_notifier_is_killed(cluster: LocalCluster) -> None:
    before = cluster.waiting(DEAD_LETTERS)
    ledger = drill(cluster, "notifier-killed")["ledger"]
    assert ledger["dead"]
    assert not ledger["lost"], "each dead letter has an error callback"
    assert not ledger["results_missing"]
    eventually(lambda: cluster.waiting(DEAD_LETTERS) == before, what="the dead letters are as before")


@pytest.mark.long
def test_malformed_messages_are_dead_lettered_and_the_invalid_field_is_logged(
    cluster: LocalCluster,
) -> None:
    before = {service: cluster.pid_of(service) for service in ("worker-cpu", "worker-io", "worker-default")}
    ledger = drill(cluster, "malformed")["ledger"]
    assert len(ledger["dead"]) == len(KINDS), "one pool, prefork"
    assert not ledger["lost"]
    assert {service: cluster.pid_of(service) for service in before} == before
    log = "".join(path.read_text(errors="replace") for path in (cluster.home / "log").glob("worker-*.log"))
    for field in ("eta", "retries", "timelimit [hard, soft]", "callbacks", "chord", "kwargs"):
        assert f"{field} must be" in log


@pytest.mark.long
@pytest.mark.parametrize("name", ["reused-ids", "store-disk-full", "key-limit", "key-unique"])
def test_every_task_runs_and_has_its_own_result(cluster: LocalCluster, name: str) -> None:
    if reason := Fault.of(name).value.obstacle(cluster.model):
        pytest.skip(reason)
    ledger = drill(cluster, name)["ledger"]
    assert ledger["confirmed"] == ledger["sent"] >= 120
    assert (ledger["lost"], ledger["results_missing"], ledger["results_wrong"]) == ([], 0, 0)


def test_unconfirmed_tasks_of_a_killed_producer_count_as_unknown(cluster: LocalCluster) -> None:
    outcome = drill(cluster, "producer-killed")
    ledger = outcome["ledger"]
    assert ledger["sent"] == ledger["confirmed"] + ledger["unknown"]
    assert ledger["unknown"] >= 1
    assert not ledger["lost"]
    report = max((cluster.home / "drills").glob("*-producer-killed")) / "report.html"
    assert "<svg" in report.read_text()


@pytest.mark.long
def test_an_interrupted_drill_undoes_its_fault(cluster: LocalCluster, tmp_path: Path) -> None:
    def alarmed() -> bool:
        return any(node.memory_alarm for node in cluster.broker().nodes())

    with (tmp_path / "output").open("w") as output:
        command = [str(BIN / "clusterkit"), "drill", "memory-alarm", "--tasks", "100", "--rate", "20"]
        running = subprocess.Popen(
            [*command, "--cluster", str(cluster.directory)],
            cwd=ROOT,
            env=ENVIRONMENT,
            stdout=output,
            stderr=output,
        )
    eventually(alarmed, what="there is an alarm", cluster=cluster, every=0.5)
    running.send_signal(signal.SIGINT)
    assert running.wait(timeout=WAIT_TIMEOUT) == 130, (tmp_path / "output").read_text()
    eventually(lambda: not alarmed(), what="the alarm is over", cluster=cluster, every=0.5)
    cluster.healthy()


@pytest.mark.long
def test_drill_detects_tasks_lost_with_stock_celery_settings(tmp_path: Path) -> None:
    stock = new_cluster("stocktest", tmp_path, port_base=PORT_BASE + 1000, celery_settings="stock")
    try:
        stock.up()
        run = json.loads(stock.make("drill", "DRILL=undecodable", "JSON=1", *LOAD, code=7).stdout)
        (outcome,) = run["outcomes"]
        assert len(outcome["ledger"]["lost"]) == 3
        assert outcome["ledger"]["confirmed"] > 3
        before = stock.pids()
        stock.make("drill", "DRILL=malformed", "JSON=1", *LOAD, code=7)
        assert stock.pids() == before, "the messages crash no stock worker"
    finally:
        stock.make("cluster-destroy", "YES=1")
