"""The cases of `up`, `release` and `rollback` that `test_release_scenario.py` leaves out."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from clusterkit.runtime.contract.failure_record import FAILED
from tests.support.clusters.load import (
    SOURCE,
    Load,
    bad_version,
    has_started,
    new_version,
    repair,
)
from tests.support.clusters.releases import (
    APP,
    EXPIRY,
    PATIENT,
    broker_setting,
    current,
    running_version,
    wait_for_old_node,
    wait_for_processes,
)
from tests.support.commands.maketargets import MAKE
from tests.support.harness import ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers.ports import free_ports

pytestmark = pytest.mark.redeploys()


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source of the app that the cluster runs."""
    folder = Path(shutil.copytree(SOURCE, tmp_path_factory.mktemp("ledger") / "source"))
    new_version(folder, "one")
    return folder


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, source: Path) -> Iterator[LocalCluster]:
    shared.ensure_deployed(app_source=str(source), **APP)
    yield shared
    (shared.home / "releases.json").unlink()  # otherwise the next `up` would keep the rolled-back release
    shared.deployed = ""


def release(cluster: LocalCluster, *variables: str) -> dict[str, Any]:
    rolled: dict[str, Any] = json.loads(cluster.make("cluster-release", "JSON=1", *variables).stdout)
    return rolled


def environment(cluster: LocalCluster, release_id: str) -> Path:
    return (cluster.home / "releases" / release_id / "dependencies").resolve(strict=True)


def monitoring(cluster: LocalCluster) -> tuple[int, int]:
    """Return the process ids of Flower and the metrics exporter."""
    running = cluster.running()
    return running["flower"], running["metrics"]


def test_a_release_deploys_the_logins_and_names_the_changes(cluster: LocalCluster, source: Path) -> None:
    def shown() -> dict[str, Any]:
        flower: dict[str, Any] = json.loads(cluster.make("flower", "PASSWORDS=1", "JSON=1").stdout)
        return flower

    def audit_status(user: str, password: str) -> int:
        url = f"{before['url']}audit"
        return httpx.get(url, auth=(user, password), timeout=WAIT_TIMEOUT, trust_env=False).status_code

    new_version(source, "logins")  # an earlier test may have left a broken version
    settings, before = {**APP, "app_source": str(source)}, shown()
    admin, viewer = (before["passwords"][user] for user in ("admin", "viewer"))
    cluster.settings(**settings, logins={"admin": "viewer", "ann": "administrator"})
    try:
        assert shown()["pending_logins"] == {"admin": "administrator", "viewer": "viewer", "ann": ""}
        assert "still admits admin (administrator), viewer (viewer)" in cluster.make("flower").stderr
        assert (audit_status("admin", admin), audit_status("viewer", viewer)) == (200, 403)
        notes = cluster.make("cluster-release").stderr
        assert "logins: admin is now viewer, viewer was removed, ann is now administrator" in notes
        assert shown()["pending_logins"] == {}
        assert (audit_status("admin", admin), audit_status("viewer", viewer)) == (403, 401)
    finally:
        cluster.settings(**settings)
        cluster.make("cluster-up")
    assert audit_status("viewer", viewer) == 401, "a login that is added again has a new password"


@pytest.fixture
def settings(cluster: LocalCluster, source: Path) -> Iterator[dict[str, Any]]:
    """The running cluster's settings, with the source reset to its release. Restored after the test."""
    new_version(source, running_version(cluster))
    settings = {**APP, "app_source": str(source)}
    yield settings
    cluster.settings(**settings)


def release_while_a_task_fails(
    cluster: LocalCluster, settings: dict[str, Any], tmp_path: Path, during: str, *, code: int
) -> subprocess.CompletedProcess[str]:
    """Fail a task in a release's hook ``during``, which then exits with ``code``, as the release must."""
    started, ended, kept = tmp_path / "started", tmp_path / "ended", cluster.waiting(FAILED)
    hook = f"touch {started}; until test -e {ended}; do sleep 0.2; done; exit {code}"
    cluster.settings(**settings, hooks={during: [hook]})
    with ThreadPoolExecutor(1) as pool:
        releasing = pool.submit(cluster.make, "cluster-release", code=code)
        try:
            eventually(lambda: started.exists() or releasing.done(), what="the hook runs")
            cluster.producer().send_task("ledger.app.work", ["meanwhile", 0, "soon"])
            eventually(lambda: cluster.waiting(FAILED) > kept, what="the task fails")
        finally:
            ended.touch()
    return releasing.result()


def test_successful_release_warns_of_a_task_that_failed_meanwhile(
    cluster: LocalCluster, source: Path, settings: dict[str, Any], tmp_path: Path
) -> None:
    new_version(source, "migrated")
    output = release_while_a_task_fails(cluster, settings, tmp_path, "before_release", code=0).stdout
    assert "warning   failed tasks meanwhile: 1 (ledger.app.work: 1)" in output
    assert "run clusterkit failed retry --since" in output
    of_release = f"RELEASE={current(cluster)}"
    assert json.loads(cluster.make("failed-retry", of_release, "JSON=1").stdout)["retried"] == 1
    eventually(
        lambda: "ledger.app.work" in cluster.make("failed-list", of_release, "JSON=1").stdout,
        what="it fails again",
    )
    cluster.make("failed-drop", "TASK=ledger.app.work", "YES=1")
    wait_for_old_node(cluster)


def test_failed_release_says_how_far_it_got_and_what_failed_meanwhile(
    cluster: LocalCluster, settings: dict[str, Any], tmp_path: Path
) -> None:
    error = release_while_a_task_fails(cluster, settings, tmp_path, "after_release", code=8).stderr
    cluster.make("failed-drop", "TASK=ledger.app.work", "YES=1")
    assert "is deployed on 1 of 1 worker hosts: localhost" in error
    assert "failed tasks meanwhile: 1 (ledger.app.work: 1); see clusterkit failed list --since" in error
    assert "dead letters meanwhile: 0" in error
    wait_for_old_node(cluster)


@pytest.mark.long
def test_up_stops_a_release_that_kills_its_process_and_its_dead_letters_are_repaired(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    before, version = cluster.running(), running_version(cluster)
    new_version(source, "bad", *bad_version("os._exit(1)"))
    cluster.settings(**settings | {"canary": PATIENT, "queues": {"default": {"delivery_limit": 1}}})
    with Load(cluster, checked=True) as load:
        eventually(lambda: has_started(load, 20), what="tasks run", cluster=cluster)
        error = cluster.make("cluster-up", code=8).stderr
    assert re.search("task ledger.app.flaky (crashed or was requeued|failed) in", error), error
    assert "WorkerLostError" in error
    wait_for_processes(cluster, before)
    MEASUREMENTS.append(f"a release that kills its process, at delivery_limit 1: {repair(cluster, error)}")
    eventually(lambda: not load.without_result(), what="every task has its result", cluster=cluster)
    new_version(source, f"{version}-again")
    cluster.settings(**settings)
    cluster.make("cluster-up", "ALLOW_STOPPED=1")
    wait_for_old_node(cluster)


@pytest.mark.long
def test_up_imports_an_installed_release_again_when_celery_app_changes(
    cluster: LocalCluster, settings: dict[str, Any]
) -> None:
    before = cluster.running()
    nodes = [{"name": "other", "queues": ["default"], "concurrency": 1}]
    cluster.settings(**{**settings, "celery_app": "ledger.typo:app", "worker_nodes": nodes})
    refused = cluster.make("cluster-up", code=8).stderr
    assert "No module named 'ledger.typo'" in refused
    assert cluster.running() == before


@pytest.mark.parametrize(
    ("command", "line", "expected"),
    [
        (
            "cluster-up",
            'app.tasks.unregister("ledger.app.spare")',
            "(?s)spare: the task is missing.*--allow-missing",
        ),
        ("cluster-plan", 'app.tasks.unregister("ledger.app.spare")', "spare: the task is missing"),
        ("cluster-release", 'app.tasks["ledger.app.spare"].queue = "gone"', "spare: queue gone"),
    ],
    ids=["up without a task", "plan without a task", "release without a task's queue"],
)
@pytest.mark.usefixtures("settings")
def test_refuses_a_release_that_cannot_run_a_task(
    cluster: LocalCluster, source: Path, command: str, line: str, expected: str
) -> None:
    before = cluster.running()
    new_version(source, "broken", line)
    refused = cluster.make(command, code=8).stderr
    assert re.search(expected, refused), refused
    assert cluster.running() == before


@pytest.mark.long
def test_up_refuses_async_and_generator_tasks(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    before = cluster.running()
    tasks = ("async def fetch(): yield", "def pages(): yield")
    new_version(source, "broken", *(f"@app.task(ignore_result=True)\n{task}" for task in tasks))
    refused = cluster.make("cluster-up", code=8).stderr
    assert "ledger.app.fetch: async generator" in refused
    assert "ledger.app.pages: generator" in refused
    assert cluster.running() == before


def test_up_keeps_a_removed_node_until_its_replacement_serves(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    before = cluster.running()
    # Exits after the supervisor counts the service as started, but before it consumes.
    exits = 'if "worker" in sys.argv: time.sleep(6); raise RuntimeError("no licence")'
    new_version(source, "broken", "import sys", exits)
    nodes = [{"name": "other", "queues": ["default"], "concurrency": 1}]
    cluster.settings(**{**settings, "worker_nodes": nodes})
    refused = cluster.make("cluster-up", code=8).stderr
    assert "failed on the canary" in refused
    assert "no licence" in refused
    assert "is deployed on 0 of 1 worker hosts\nfailed tasks meanwhile: 0" in refused
    wait_for_processes(cluster, before)
    assert running_version(cluster) != "broken"


@pytest.mark.long
def test_fails_if_the_scheduler_never_finishes_starting(cluster: LocalCluster, source: Path) -> None:
    version = running_version(cluster)
    new_version(source, "slow", "import sys\nif 'beat' in sys.argv: time.sleep(3600)")
    try:
        error = cluster.make("cluster-release", code=7).stderr
    finally:
        new_version(source, version)
        cluster.make("cluster-up")
    assert "no scheduler is active on localhost" in error
    wait_for_old_node(cluster)


def test_refuses_a_same_named_inventory_in_another_folder_until_declared_moved(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    before = cluster.running()
    other = LocalCluster(cluster.name, Path(shutil.copytree(cluster.directory, tmp_path / cluster.name)))
    for command in (["cluster-status"], ["cluster-up"], ["cluster-destroy", "YES=1"]):
        refused = other.make(*command, code=4).stderr
        assert str(cluster.directory) in refused
    assert cluster.running() == before
    record = Path(re.findall(r"rm (\S+)", refused)[0])
    content = record.read_text()
    record.unlink()
    try:
        other.make("cluster-releases")
    finally:
        record.write_text(content)


def test_rollback_restores_dependencies_and_survives_the_next_up(
    cluster: LocalCluster, source: Path, settings: dict[str, Any]
) -> None:
    project = source / "pyproject.toml"
    original, before = project.read_text(), monitoring(cluster)
    project.write_text(original.replace('["celery"]', '["celery", "iniconfig"]'))
    try:
        changed = release(cluster)
    finally:
        project.write_text(original)
    assert (changed["verdict"], changed["missing_evidence"][:5]) == ("not enough evidence", "only ")
    old, new = (environment(cluster, changed[key]) for key in ("before", "release"))
    assert not list(old.glob("venv/lib/*/site-packages/iniconfig"))
    assert list(new.glob("venv/lib/*/site-packages/iniconfig"))
    assert monitoring(cluster) == before, "Flower and the exporter have their own environment"
    assert environment(cluster, "current") == new

    with broker_setting(cluster, *EXPIRY):
        back = cluster.make("cluster-rollback", "JSON=1")
    assert "`message-ttl`" in back.stderr, "it warns, but nothing blocks the way back"
    rolled = json.loads(back.stdout)
    assert (rolled["before"], rolled["release"]) == (changed["release"], changed["before"])
    assert environment(cluster, "current") == old
    again = cluster.make("cluster-up", "JSON=1", "FULL=1")
    assert json.loads(again.stdout)["release"] == rolled["release"]
    assert "the release stays" in again.stderr
    assert json.loads(again.stdout)["changes"] == 0, again.stderr
    assert json.loads(cluster.make("cluster-up", "JSON=1", "UNPIN=1").stdout)["release"] == rolled["release"]
    assert "the release stays" not in cluster.make("cluster-up").stderr, "although the code is the same"

    project.write_text(original.replace('["celery"]', '["celery", "iniconfig"]'))
    try:
        assert f"this deploys release {changed['release']} again" in cluster.make("cluster-release").stderr
    finally:
        project.write_text(original)
    assert "rolled back" not in cluster.make("cluster-release").stderr


@pytest.mark.long
def test_next_release_completes_an_interrupted_one(cluster: LocalCluster, source: Path) -> None:
    new_version(source, "three")
    before = set(cluster.running())
    killed = subprocess.Popen(
        [*MAKE, "cluster-release", f"CLUSTER={cluster.directory}"],
        cwd=ROOT,
        env=ENVIRONMENT,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    sets = cluster.home / "supervisor" / "sets" / "workers.conf"
    eventually(lambda: "clusterkit_slot = new" in sets.read_text(), what="it hands over", cluster=cluster)
    os.killpg(killed.pid, signal.SIGKILL)
    killed.wait()
    release(cluster)
    status = cluster.healthy()
    assert len({service["name"].partition(".")[0] for service in status["services"]}) == len(before)


#: A node serves metrics from its start.
RECEIVERS = """
import socket, threading
from celery import signals

@signals.worker_ready.connect
def serve_metrics(**_):
    server = socket.create_server(("127.0.0.1", {port}))
    def answer():
        while True:
            with server.accept()[0] as client:
                client.sendall(VERSION.encode())
    threading.Thread(target=answer, daemon=True).start()
"""


def served(port: int) -> str:
    """Return the version that answers on the port of `RECEIVERS`, or "" if nothing listens."""
    with contextlib.suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)) as server:
        return server.recv(100).decode()
    return ""


@pytest.mark.long
def test_stopping_first_covers_failures_rollbacks_and_the_removal_of_receivers(
    cluster: LocalCluster, source: Path
) -> None:
    (port,) = free_ports(1)
    receivers = RECEIVERS.format(port=port)
    new_version(source, "added", receivers)
    planned = json.loads(cluster.make("cluster-plan", "JSON=1", code=17).stdout)
    assert any("the old node stops first for work" in note for note in planned["notes"])
    release(cluster)

    new_version(source, "broken", receivers, "signals.worker_init.connect(lambda **_: exit(3), weak=False)")
    assert "had been stopped, and was started again" in cluster.make("cluster-release", code=8).stderr
    eventually(lambda: served(port) == "added", what="the old node is back", cluster=cluster)

    new_version(source, "beside", receivers)
    settings = cluster.variables.read_text()
    try:
        cluster.settings(**APP | {"app_source": str(source), "canary": {"require_evidence": True}})
        assert "nothing was changed" in cluster.make("cluster-release", code=8).stderr
        secrets = {"WORDS": {"command": "echo already in use"}}
        nodes = [node | {"stop_first": False} for node in APP["worker_nodes"]]
        cluster.settings(**APP | {"app_source": str(source), "worker_nodes": nodes, "secrets": secrets})
        (warning,) = release(cluster)["failures"]
    finally:
        cluster.variables.write_text(settings)
    assert "ledger.app.serve_metrics, a receiver of worker_ready, raised OSError" in warning
    assert "already in use" not in warning, "secrets are redacted"
    cluster.wait_for_problems("Address already in use")

    cluster.make("cluster-rollback")
    assert served(port) == "added"
    cluster.make("cluster-restart", "SERVICE=worker-work")
    eventually(lambda: served(port) == "added", what="the node has restarted", cluster=cluster)
    new_version(source, "removed")
    assert "stops first" in release(cluster)["missing_evidence"]
    new_version(source, "plain")
    assert "stops first" not in release(cluster)["missing_evidence"]
    cluster.healthy()
