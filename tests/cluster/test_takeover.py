"""An interrupted takeover is resumed. test_scenario.py has the uninterrupted one."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from pathlib import Path

import amqp
import pytest

from clusterkit.ops.config import urls
from tests.support.harness import BIN, ENVIRONMENT, ROOT, eventually
from tests.support.lab.labcluster import LabCluster
from tests.support.lab.stolen_secrets import INTRUDER, locking_out, losing_nothing

pytestmark = pytest.mark.long


def kill_takeover(lab: LabCluster, when: Callable[[], object]) -> None:
    command = [str(BIN / "clusterkit"), "cluster", "takeover", "--cluster", lab.name, "--yes"]
    with subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT) as process:
        try:
            eventually(lambda: process.poll() is not None or when(), what="the step to interrupt", within=900)
            assert process.poll() is None
        finally:
            process.kill()


def test_finishes_a_rotation_that_was_killed_twice(cluster: LabCluster, tmp_path: Path) -> None:
    lab, model = cluster, cluster.model
    booting = (
        f"test -e {model.home}/rabbitmq/conf.d/no_logins.conf && systemctl is-active clusterkit-rabbitmq"
    )
    with locking_out(lab) as thief, losing_nothing(lab, tmp_path, "takeover, killed twice", 300):
        kill_takeover(
            lab, lambda: all(lab.on(host, booting, code=None) == "active\n" for host in model.hosts)
        )
        # The brokers listen and still have the intruder's account, but refuse it.
        ctl = f"{model.home}/bin/rabbitmqctl"
        users = f"{ctl} await_startup && {ctl} list_users"
        eventually(lambda: INTRUDER in lab.on("h1", users, code=None), what="the broker has booted")
        assert thief.status_code(f"{urls.brokers(model)[0]}api/whoami", INTRUDER, INTRUDER) == 401
        with pytest.raises(amqp.AccessRefused):
            thief.broker(thief.addresses[0], INTRUDER)
        assert "clusterkit cluster takeover" in lab.make("cluster-up", "WAIT=1", code=4).stderr

        kill_takeover(
            lab, lambda: lab.on("h1", "systemctl is-active clusterkit-valkey", code=None) == "active\n"
        )
        vault = (lab.directory / "vault.yml").read_bytes()
        assert json.loads(lab.make("cluster-takeover", "YES=1", "WAIT=1", "JSON=1").stdout)["resumed"]
        assert (lab.directory / "vault.yml").read_bytes() == vault
