"""A Django app that uses Celery in `AppConfig.ready()` works in the import check, workers and producers."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from clusterkit.ops.config import cluster_files
from clusterkit.ops.inventory.model import Producer
from clusterkit.runtime import script
from clusterkit.runtime.release.checks import rules
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import APP_MODULES, WAIT_TIMEOUT, printed_lines
from tests.support.stock import stockcelery

pytestmark = pytest.mark.alone
SEND = f"""
import sys; sys.path.append({str(APP_MODULES)!r})
import django, readyapp

django.setup()
print(readyapp.own_broker.delay().get({WAIT_TIMEOUT}))
print(readyapp.own_broker())
"""
URLS = {"READY_BROKER": "$CLUSTERKIT_BROKER_URL"}
AS_HOOK = "from clusterkit.runtime.release.user_app import configure_new_apps; configure_new_apps()"


def imported(live: LiveCluster, folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a release's import check while the servers are not running yet."""
    file = replace(live.file("worker"), broker_url="amqp://127.0.0.1:1", result_url="redis://127.0.0.1:1")
    cluster_files.write(replace(file, drills=True), folder / "cluster.json")
    return subprocess.run(
        [sys.executable, "-m", "clusterkit.runtime.release.manifest", "readyapp:app"],
        env={"CLUSTERKIT_CONFIG": str(folder / "cluster.json"), "PYTHONPATH": str(APP_MODULES), **variables},
        capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False,
    )  # fmt: skip


def test_a_late_queue_that_the_inventory_lacks_is_refused_by_name(live: LiveCluster, tmp_path: Path) -> None:
    done = imported(live, tmp_path, READY_QUEUE="scans", **URLS)
    assert done.returncode == 0, done.stderr
    manifest = json.loads(done.stdout)
    assert (manifest["declared"], manifest["tasks"]["own_broker"]) == (["scans"], "scans")
    assert (manifest["options"]["own_broker"]["acks_late"], manifest["weakened"]) == (True, {})
    assert (manifest["has_cluster_url"], manifest["broker_variables"]) == (True, ["READY_BROKER"])
    (error,) = (finding for finding in rules.findings(live.model, manifest) if finding.severity == "error")
    assert "scans" in str(error.subjects)


def test_the_import_check_needs_no_server_for_a_task_that_ready_sends(
    live: LiveCluster, tmp_path: Path
) -> None:
    done = imported(live, tmp_path, READY_USES="task")
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("uses", "key"), [("store", "`result_backend: app`"), ("redis", "CELERY_SKIP_CHECKS")]
)
def test_the_import_check_names_the_line_and_the_cure(
    live: LiveCluster, tmp_path: Path, uses: str, key: str
) -> None:
    done = imported(live, tmp_path, READY_USES=uses)
    assert done.returncode != 0
    assert key in done.stderr
    assert "readyapp.py:" in done.stderr


def test_workers_producers_and_hooks_use_a_queue_that_ready_adds(
    live: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    export = tmp_path / "export"
    stockcelery.export(Producer(name="web"), live.file("producer"), export, URLS)
    monkeypatch.setattr(LiveCluster, "release_bin", Path(sys.executable).parent)  # the example lacks Django
    with contextlib.closing(Workers(live, "io", tmp_path, "readyapp")) as workers:
        workers.wait_until_ready(
            workers.launch(ENTRY, "--concurrency=1", CLUSTERKIT_APP="readyapp:app", **URLS)
        )
        assert stockcelery.run(SEND, export) == [
            live.file(role).broker_url for role in ("worker", "producer")
        ]
        config = {"CLUSTERKIT_CONFIG": str(live.home / "worker" / "cluster.json")}
        assert len(printed_lines([sys.executable, "-c", AS_HOOK + SEND], config)) == 2
        assert live.producer().send_task("clusterkit.probe", queue="io").get(WAIT_TIMEOUT)["node"]


def test_submit_lists_only_the_apps_tasks(live: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    live.write_files({"clusterkit.probe": None, "own_broker": "io"})
    monkeypatch.setenv("CLUSTERKIT_CONFIG", str(cluster_files.path_of(live.model, "client")))
    assert script.submit("", "", listed=True).split() == ["own_broker", "io"]
