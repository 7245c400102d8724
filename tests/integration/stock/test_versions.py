"""The main guarantees on each supported Celery version, and on the oldest and the newest redis-py."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chord

from clusterkit.runtime.errors import DeadLetterError
from tests.support.clusters import everypool
from tests.support.harness import BIN, ENVIRONMENT, PORT_BASE, ROOT, WAIT_TIMEOUT
from tests.support.lab.labcluster import MEASUREMENTS

SETTINGS = everypool.SETTINGS
pytestmark = pytest.mark.redeploys(SETTINGS)
#: One set for each older Celery series. All other tests use the newest Celery with the newest redis-py.
COMBINATIONS = {
    "oldest": "celery==5.5.0 kombu==5.5.2 billiard==4.2.1 amqp==5.1.1 redis==5.0.0",
    "celery5.6-redis8": "celery==5.6.3 kombu==5.7.0 billiard==4.3.2 amqp==5.4.2 redis==8.2.1",
}
#: The unit tests that run a real result store, the backports or billiard's tracebacks.
UNIT = (
    "tests/unit/runtime/compat/test_backports.py tests/unit/runtime/compat/test_tracebacks.py"
    " tests/component/runtime/core/store/test_backend.py"
)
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


def call(app: Celery, task: str, *arguments: object, **options: object) -> Any:
    """Return the signature of a task of the app `promises`, for the queue `default`."""
    return app.signature(f"promises.app.{task}", arguments, queue="default", **options)


@pytest.mark.core
def test_tasks_are_redelivered_delayed_and_rejected(app: Celery) -> None:
    parts = [
        call(app, "crash_once"),
        call(app, "again"),
        call(app, "echo", "late", countdown=1),
        call(app, "requeued", "x"),
    ]
    whole = chord(parts, call(app, "echo"), app=app)()
    assert whole.get(timeout=WAIT_TIMEOUT) == ["delivered again", 1, "late", "x"]
    with pytest.raises(DeadLetterError, match="NotRegistered"):
        call(app, "unknown").delay().get(timeout=WAIT_TIMEOUT)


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
        "tests/component/runtime/scheduler/test_scheduler.py",
        "-k",
        "moving_an_entry and not RedBeatScheduler and not PersistentScheduler",
    ]
    command = [sys.executable, "-m", "pytest", "--quiet", *selection]
    variables = environment | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)
    assert not done.returncode, done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    "combination",
    [pytest.param(name, marks=pytest.mark.release if name == "oldest" else ()) for name in COMBINATIONS],
)
def test_core_tests_pass(combination: str) -> None:
    """The tests with the marker `core` all use `everypool.SETTINGS`, so they need one deployment."""
    run_tests(combination, f"{UNIT} -k 'not tilt_mode'")  # that failover only adds 40 s of waiting
    run_tests(combination, "-m core tests/integration")
