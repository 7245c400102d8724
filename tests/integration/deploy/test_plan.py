"""`cluster-plan` changes nothing, predicts what `cluster-up` then does, and is empty afterwards."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from clusterkit.ops.config import footprint
from clusterkit.ops.state.lock import cluster_lock
from tests.support.harness import PORT_BASE, ROOT, LocalCluster, eventually, new_cluster

SERVICES = {"worker node": "worker-", "broker": "", "result store": "", "service": ""}
NODE = {"name": "default", "concurrency": 1}
MAX_SIZE = "application:get_env(rabbit, max_message_size)."


def snapshot(cluster: LocalCluster) -> tuple[object, ...]:
    """Return the state of the deployed files, the state files, the inventory and the processes."""
    command = ["sh", "-c", footprint.command(cluster.model)]
    listed = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
    files = (*cluster.home.iterdir(), *cluster.directory.rglob("*"))
    contents = {path: path.read_bytes() for path in files if path.is_file()}
    return [line for line in listed if not line.startswith("/var/lib/dpkg")], contents, cluster.pids()


def plan_and_apply(cluster: LocalCluster) -> set[str]:
    """Return the plan, after checking that `up` starts or stops exactly the services that the plan names."""
    state, before = snapshot(cluster), cluster.pids()
    planned = cluster.plan()
    assert snapshot(cluster) == state
    cluster.up()
    after = cluster.pids()
    services = {
        SERVICES[kind] + name
        for action, *words, name in map(str.split, planned)
        if (kind := " ".join(words)) in SERVICES and action != "resize"
    }
    assert {name for name in before | after if before.get(name) != after.get(name)} == services
    assert cluster.plan(differs=False) == set()
    return planned


def start_broker_with_an_edit(cluster: LocalCluster) -> None:
    """Restart the broker with a lower `max_message_size`, restore the file, and check the reports."""
    file = cluster.home / "rabbitmq/rabbitmq.conf"
    deployed = file.read_text()
    others = (line for line in deployed.splitlines(keepends=True) if "max_message_size" not in line)
    try:
        file.write_text("".join(others) + "max_message_size = 500000\n")
        subprocess.run([cluster.home / "bin/supervisorctl", "restart", "rabbitmq"], check=True)
        eventually(lambda: cluster.serves(nodes=True), what="the broker is back", cluster=cluster, every=1)
    finally:
        file.write_text(deployed)
    assert cluster.evaluate(MAX_SIZE) == "{ok,500000}"
    problem = f"service rabbitmq on localhost was started with an edited {file}"
    assert problem in str(cluster.status()["problems"])
    assert problem in cluster.make("cluster-doctor", "JSON=1", code=7).stdout


def test_predicts_the_repair_of_manual_changes(cluster: LocalCluster) -> None:
    start_broker_with_an_edit(cluster)
    subprocess.run([cluster.home / "bin/supervisorctl", "stop", "scheduler"], check=True)
    subprocess.run([cluster.home / "bin/rabbitmqctl", "clear_policy", "-p", cluster.name, "cpu"], check=True)
    (cluster.home / "worker/cluster.json").chmod(0o640)
    expected = {"start service scheduler", "change queue cpu", "change file worker/cluster.json"}
    assert plan_and_apply(cluster) >= expected | {"restart broker rabbitmq"}
    assert cluster.evaluate(MAX_SIZE) != "{ok,500000}"
    cluster.healthy()


def edit(cluster: LocalCluster, **changes: Any) -> None:
    cluster.variables.write_text(yaml.safe_dump(yaml.safe_load(cluster.variables.read_text()) | changes))


@pytest.fixture(scope="module")
def own(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A new cluster whose queues are derived from a copy of an app. Tests keep their changes."""
    folder = tmp_path_factory.mktemp("plan")
    source = shutil.copytree(ROOT / "tests/apps/media", folder / "media")
    cluster = new_cluster("plan", folder)
    cluster.variables.write_text("service_backend: supervisor\ncelery_app: media")
    edit(cluster, app_source=str(source), port_base=PORT_BASE + 1_000, worker_nodes=[NODE])
    cluster.remove_leftovers()
    try:
        planned = cluster.plan()
        assert planned >= {"add broker rabbitmq", "add worker node default", "add queue Media.videos"}
        assert not cluster.processes()
        assert not any((cluster.home / name).exists() for name in ("vault.yml", "releases", "rabbitmq"))
        assert f"deploy release {cluster.up()['release']}" in planned
        yield cluster
    finally:
        cluster.make("cluster-destroy", "YES=1")


@pytest.mark.long
def test_predicts_a_release_and_its_new_queue(own: LocalCluster) -> None:
    app = Path(own.model.app.location) / "media.py"
    app.write_text(f"{app.read_text()}\n# edited\n")
    planned = plan_and_apply(own)
    release = (own.home / "releases/current").resolve().name
    assert planned == {
        f"deploy release {release}",
        "replace worker node default",
        "restart service scheduler",
    }
    app.write_text(f"{app.read_text()}\n@app.task(queue='reports')\ndef report(): pass\n")
    # The node's other queues change too: they need a longer consumer timeout.
    assert {change for change in plan_and_apply(own) if change.startswith("add queue ")} == {
        "add queue reports"
    }
    assert own.waiting("reports") == 0


@pytest.mark.long
def test_predicts_changes_to_worker_nodes(own: LocalCluster) -> None:
    edit(own, worker_nodes=[{**NODE, "concurrency": 2}, {**NODE, "name": "extra"}])
    assert plan_and_apply(own) >= {"resize worker node default", "add worker node extra"}
    edit(own, worker_nodes=[{**NODE, "max_tasks_per_child": 50}])
    assert plan_and_apply(own) >= {"replace worker node default", "remove worker node extra"}


@pytest.mark.long
def test_predicts_server_restarts_and_a_new_user(own: LocalCluster) -> None:
    edit(own, log_level="WARNING", ports={"results": PORT_BASE + 1_001}, producers=[{"name": "shop"}])
    user = own.model.producers[0].user
    expected = {
        "restart broker rabbitmq",
        "restart result store valkey",
        f"add broker user {own.name}.{user}",
    }
    assert plan_and_apply(own) >= expected


@pytest.mark.long
def test_needs_no_lock_runs_no_hook_and_prints_no_secret(own: LocalCluster, tmp_path: Path) -> None:
    ran = tmp_path / "ran"
    edit(own, secrets={"TOKEN": {"command": "echo hunter2"}}, hooks={"before_release": [f"touch {ran}"]})
    with cluster_lock(own.model):
        done = own.make("cluster-plan", code=17)
    assert "TOKEN" in done.stdout
    assert "]   ok " not in done.stderr, "no Ansible task is listed"
    assert "hunter2" not in done.stdout + done.stderr
    assert not ran.exists()
    assert plan_and_apply(own) >= {"add variable TOKEN", "run hook before_release"}
    assert ran.exists()


@pytest.mark.long
def test_predicts_the_start_of_a_stopped_cluster(own: LocalCluster) -> None:
    own.make("cluster-down")
    assert {change.split()[0] for change in plan_and_apply(own)} == {"start"}
