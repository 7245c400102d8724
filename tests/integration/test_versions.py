"""The guarantees on each supported Celery version, with the oldest and the newest redis-py."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import everypool
import pytest
from celery import Celery, chord
from harness import BIN, ENVIRONMENT, PORT_BASE, ROOT, WAIT_TIMEOUT, LocalCluster, eventually, new_cluster
from labcluster import MEASUREMENTS
from workers import ENTRY, Workers, vacated

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.errors import DeadLetterError

SETTINGS = everypool.SETTINGS
pytestmark = pytest.mark.redeploys(SETTINGS)
#: Together, these also cover each Celery version with the oldest and newest libraries that it allows.
COMBINATIONS = {
    "celery5.5-redis5": "celery==5.5.0 kombu==5.5.2 billiard==4.2.1 amqp==5.1.1 redis==5.0.0",
    "celery5.5-redis8": "celery==5.5.3 kombu==5.5.4 billiard==4.3.2 amqp==5.4.2 redis==8.2.1",
    "celery5.6-redis5": "celery==5.6.0 kombu==5.6.0 billiard==4.2.1 amqp==5.1.1 redis==5.0.0",
    "celery5.6-redis8": "celery==5.6.3 kombu==5.7.0 billiard==4.3.2 amqp==5.4.2 redis==8.2.1",
    "celery5.7-redis5": "celery==5.7.0 redis==5.0.0",
    "celery5.7-redis8": "celery==5.7.0 redis==8.2.1",
}
#: The unit tests that run a real result store or the backports.
UNIT = "tests/unit/runtime/compat/test_backports.py tests/component/runtime/store/test_backend.py"
#: Above the ports of this process's shared cluster, which may be running.
PORTS = PORT_BASE + 1_000


def run_tests(combination: str, selection: str) -> None:
    """Run the tests that the pytest arguments ``selection`` name, with the versions of ``combination``."""
    environment = {name: value for name, value in ENVIRONMENT.items() if not name.startswith("PYTEST_")}
    environment |= {"TEST_VERSIONS": COMBINATIONS[combination], "TEST_PORT_BASE": str(PORTS)}
    command = ["make", "test", f"TESTS=--quiet --exitfirst {selection}"]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert not done.returncode, done.stdout + done.stderr
    MEASUREMENTS.append(f"{combination}: {done.stdout.splitlines()[-1]}")


def test_the_oldest_versions_lose_no_task(cluster: LocalCluster, app: Celery, tmp_path: Path) -> None:
    """The worker runs from the release's environment, with the oldest versions first on its path."""
    python, oldest = cluster.release_bin / "python", tmp_path / "oldest"
    install = ["pip", "install", "--quiet", "--python", str(python), "--target", str(oldest)]
    subprocess.run([BIN / "uv", *install, *COMBINATIONS["celery5.5-redis5"].split()], check=True)

    def call(task: str, *arguments: object, **options: object) -> Any:
        return app.signature(f"promises.app.{task}", arguments, queue="default", **options)

    with vacated(cluster, "default"), contextlib.closing(Workers(cluster, "default", tmp_path)) as workers:
        variables = {"CLUSTERKIT_APP": SETTINGS["celery_app"], "PYTHONPATH": str(oldest)}
        node = workers.launch(ENTRY, "--concurrency", "2", **variables)
        workers.wait_until_ready(node)
        assert " v5.5.0 " in workers.log(node)

        parts = [call("crash_once"), call("again"), call("echo", "late", countdown=1), call("requeued", "x")]
        whole = chord(parts, call("echo"), app=app)()
        assert whole.get(timeout=WAIT_TIMEOUT) == ["delivered again", 1, "late", "x"]
        with pytest.raises(DeadLetterError, match="NotRegistered"):
            call("unknown").delay().get(timeout=WAIT_TIMEOUT)
        exited = call("fail", "builtins:SystemExit").delay().get(timeout=WAIT_TIMEOUT, propagate=False)
        assert type(exited).__name__ == "TaskExitedError"
        limited = call("sleep_once", WAIT_TIMEOUT, time_limit=2).delay()
        assert type(limited.get(timeout=WAIT_TIMEOUT, propagate=False)).__name__ == "TimeLimitExceeded"

        running = call("sleep_once", WAIT_TIMEOUT).delay()
        store = operator_app(cluster.model).backend.client
        eventually(lambda: store.exists(f"clusterkit:executions:{running.id}"), what="the task runs")
        workers.kill(node)
        workers.launch(ENTRY, "--concurrency", "1", **variables)
        assert running.get(timeout=WAIT_TIMEOUT) == "delivered again"


@pytest.mark.parametrize("version", ["2.3.2", pytest.param("2.1.1", marks=pytest.mark.long)])
def test_the_scheduler_works_with_the_apps_older_redbeat(tmp_path: Path, version: str) -> None:
    install = [
        "pip",
        "install",
        "--quiet",
        "--no-deps",
        "--python",
        sys.executable,
        "--target",
        str(tmp_path),
    ]
    subprocess.run([BIN / "uv", *install, f"celery-redbeat=={version}"], check=True)
    environment = {
        name: value for name, value in ENVIRONMENT.items() if not name.startswith(("PYTEST_", "TEST_"))
    }
    selection = [
        "tests/component/runtime/services/test_scheduler.py",
        "-k",
        "moving_an_entry and not RedBeatScheduler and not PersistentScheduler",
    ]
    command = [sys.executable, "-m", "pytest", "--quiet", *selection]
    variables = environment | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)
    assert not done.returncode, done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize("combination", COMBINATIONS)
def test_core_tests_pass(combination: str) -> None:
    run_tests(combination, UNIT)
    run_tests(combination, "-m core tests/integration")


@pytest.mark.long
@pytest.mark.parametrize("combination", COMBINATIONS)
def test_one_host_drills_lose_no_task(combination: str, tmp_path: Path) -> None:
    pins = COMBINATIONS[combination].split()
    cluster = new_cluster(
        f"drills{PORTS}",
        tmp_path,
        port_base=PORTS,
        dependency_overrides=pins,
        queues={name: {"delivery_limit": 6} for name in ("default", "cpu", "io")},
        worker_nodes=[{"name": "default", "queues": ["default", "cpu", "io"], "concurrency": 2}],
    )
    try:
        cluster.up()
        cluster.assert_installed(pins)
        done = cluster.make("drill", "DRILL=all", "JSON=1", "TASKS=60", "RATE=10", "SEED=1", timeout=5_000)
    finally:
        cluster.make("cluster-destroy", "YES=1")
    ledgers = [outcome["ledger"] for outcome in json.loads(done.stdout)["outcomes"]]
    confirmed, lost = (
        sum(ledger["confirmed"] for ledger in ledgers),
        sum(len(ledger["lost"]) for ledger in ledgers),
    )
    MEASUREMENTS.append(f"{combination}: {len(ledgers)} drills, {confirmed} tasks confirmed, {lost} lost")
    assert confirmed
    assert not lost
