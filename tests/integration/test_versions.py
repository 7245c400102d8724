"""The guarantees on each supported Celery version, with the oldest and the newest redis-py."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from harness import ENVIRONMENT, PORT_BASE, ROOT, new_cluster
from labcluster import MEASUREMENTS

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
UNIT = "tests/unit/runtime/compat/test_backports.py tests/unit/runtime/store/test_backend.py"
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


def test_oldest_versions_keep_the_guarantees_on_every_pool() -> None:
    run_tests("celery5.5-redis5", UNIT)
    run_tests("celery5.5-redis5", "-m core tests/integration/test_promises.py")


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
    confirmed, lost = sum(one["confirmed"] for one in ledgers), sum(len(one["lost"]) for one in ledgers)
    MEASUREMENTS.append(f"{combination}: {len(ledgers)} drills, {confirmed} tasks confirmed, {lost} lost")
    assert confirmed
    assert not lost
