"""Operators with their own clones: a killed release, a lost host. See also test_scenario.py."""

from __future__ import annotations

import contextlib
import json
import signal
import sys
from pathlib import Path

import pytest

from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.sharing import shared
from tests.support.clusters.load import Load
from tests.support.harness import MAKE_TIMEOUT, eventually
from tests.support.lab.labapp import new_version
from tests.support.lab.labcluster import KEPT_LAB, MEASUREMENTS, LabCluster
from tests.support.lab.operators import Operator, wait_for_version

pytestmark = [pytest.mark.long, pytest.mark.last]


@pytest.fixture
def ann(cluster: LabCluster) -> Operator:
    """The operator who has deployed the shared lab."""
    return Operator(cluster.name, cluster.directory)


def test_two_operators_release_in_turn_and_lose_no_task(ann: Operator, tmp_path: Path) -> None:
    ben = ann.clone(tmp_path / "ben")
    with Load(ann, queue=ann.model.default_queue, rate=10) as load:
        eventually(lambda: ben.status()["healthy"], what="Ben sees a healthy cluster")
        # The new node on h2 starts only once the test lets it, which holds the release after its canary.
        gate = "while os.path.exists('/opt/hold'): time.sleep(0.2)"
        hook = ("import os, time", "from celery.signals import worker_init", "@worker_init.connect")
        for operator in (ben, ann):
            new_version(operator, "held", *hook, "def hold(**_):", f"    {gate}")
        ann.on("h2", "touch /opt/hold")
        with contextlib.ExitStack() as later:
            with ben.started("release") as killed:
                eventually(
                    lambda: any(execution.version == "held" for execution in load.executions()),
                    what="the canary switches",
                    every=2,
                )
                assert "ben since 20" in ann.run("release", code=4)[1]
                waiting = later.enter_context(ann.started("release", "--wait"))
                assert waiting.stderr
                assert any(line.startswith("waiting: ") and "ben since" in line for line in waiting.stderr)
            assert killed.returncode == -signal.SIGKILL
            ann.on("h2", "rm /opt/hold")
            log = waiting.communicate(timeout=MAKE_TIMEOUT)[1]
            assert waiting.returncode == 0, log
        wait_for_version(load, "held")
    eventually(load.done, what="all tasks finish")
    MEASUREMENTS.append(
        f"two operators: {load.sent} tasks, {len(load.lost())} lost, {len(load.twice())} run twice"
    )
    assert load.lost() == []
    assert ann.json("audit") == ben.json("audit")
    assert ben.history()[-2:] == [
        ("ben", "release", "killed"),
        ("ann", "release", "ok"),
    ]
    eventually(lambda: ben.status()["healthy"], what="Ben sees a healthy cluster")


def test_a_fresh_clone_has_the_state_while_a_host_is_lost(
    ann: Operator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cat = ann.clone(tmp_path / "cat")
    ann.run("scale", "cpu", "4", group="worker")
    ann.run("drain", "h3", group="host")
    history = ann.history()
    with ann.stopped("h1"):
        assert cat.history() == history
        assert cat.model.worker_nodes[0].concurrency == 4
        status = cat.status()
        assert [(mark["host"], mark["who"]) for mark in status["drained"]] == [("h3", "ann")]
        # The audit log records the arguments, and `history` needs two words. pytest may have only one.
        monkeypatch.setattr(sys, "argv", ["clusterkit", "test", "lock"])
        with cluster_lock(cat.model, state_only=True):  # the other hosts are a majority
            pass
        shared.disconnect()
    eventually(lambda: "running" in ann.on("h1", "systemctl is-system-running", code=None), what="h1 boots")
    cat.run("undrain", "h3", group="host")
    assert ann.status()["drained"] == []


@pytest.mark.skipif(bool(KEPT_LAB), reason="a lab that is kept is not destroyed")
def test_destroy_from_a_fresh_clone_leaves_only_the_audit_log(ann: Operator, tmp_path: Path) -> None:
    """The last test on the shared lab."""
    ann.clone(tmp_path / "dan").run("destroy", "--yes")
    assert ann.history()[-1] == ("dan", "destroy", "ok")
    for host in ann.model.hosts:
        files = ann.on(host, "find /opt /var/lib/clusterkit-state -type f -printf '%f\\n'").split()
        assert sorted(files) == ["audit.jsonl", "state.json"]
        assert json.loads(ann.on(host, "cat /var/lib/clusterkit-state/*/state.json"))["files"] == {}
