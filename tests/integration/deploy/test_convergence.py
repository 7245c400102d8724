"""After failed steps, another deployment ends in the state of a clean deployment."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import psutil
import pytest

from clusterkit.ops.operations.deploy import baseline
from clusterkit.ops.remote import session
from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, ROOT, LocalCluster

#: Differs from the default settings in the data of every role of a local cluster.
OTHER: dict[str, Any] = {
    "worker_nodes": [
        {"name": "cpu", "queues": ["default", "cpu", "io"], "concurrency": 1, "time_limit": 9000}
    ],
    "queues": {"default": {"max_length": 500}, "cpu": {}, "io": {}},
    "producers": [{"name": "web", "results": False}, {"name": "shop"}],
    "environment": {"MODE": "other"},
    "result_expires": 600,
}


def live_state(cluster: LocalCluster) -> dict[str, Any]:
    """Return what the running servers and processes report, and the producers' settings."""
    status, model = cluster.healthy(), cluster.model
    environments = {name: psutil.Process(pid).environ() for name, pid in cluster.pids().items()}
    return {
        "consumer timeout": cluster.evaluate("application:get_env(rabbit, consumer_timeout)."),
        "broker": sorted(baseline._broker_state(model)),
        "result store": session.operator_app(model).backend.client.acl_list(),
        "nodes": [
            (node["name"], node["concurrency"], node["queues"])
            for node in status["nodes"]
            if not node["retiring"]
        ],
        "services": {
            name: [found.get(key) for key in ("CLUSTERKIT_FINGERPRINT", "CLUSTERKIT_RELEASE", "MODE")]
            for name, found in environments.items()
        },
        "client": json.loads((model.state_dir / "client.json").read_text()),
    }


@pytest.mark.long
def test_up_converges_after_each_of_its_steps_has_failed_once(cluster: LocalCluster, tmp_path: Path) -> None:
    """Each run is the rerun of the previous one and fails a step later, which halves the number of runs."""
    clean = live_state(cluster)
    cluster.ensure_deployed(**OTHER)
    other = live_state(cluster)
    assert [part for part in clean if other[part] == clean[part]] == []

    plugins, failed = tmp_path / "ansible_collections/tests/faults/plugins/callback", tmp_path / "failed"
    plugins.mkdir(parents=True)
    shutil.copy(ROOT / "tests/support/playbooks/failing_steps.py", plugins)
    failed.touch()
    environment = ENVIRONMENT | {
        "ANSIBLE_COLLECTIONS_PATH": str(tmp_path),
        "ANSIBLE_CALLBACKS_ENABLED": "tests.faults.failing_steps",
        "FAILED_STEPS": str(failed),
    }
    command = [str(BIN / "clusterkit"), "cluster", "up", "--cluster", str(cluster.directory)]
    cluster.settings()
    cluster.deployed = ""
    while True:
        before = failed.read_text()
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=environment,
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        if not done.returncode:
            break
        assert "injected failure" in done.stderr, done.stderr
        assert failed.read_text() != before, done.stderr
    assert failed.read_text() == before, "a step failed, and the deployment succeeded"
    assert live_state(cluster) == clean
    for step in ("Load the consumer timeout", "Apply the users", "Promote the new", "Run Flower"):
        assert step in before
