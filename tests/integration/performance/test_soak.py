"""The short form of `make bench BENCH=soak`. It has its own cluster, because it needs default settings."""

from __future__ import annotations

import json
import shutil
import subprocess

import pytest

from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, PORT_BASE, ROOT

pytestmark = [pytest.mark.alone, pytest.mark.long]


def test_loses_no_task_through_a_backlog_two_releases_and_a_store_restart() -> None:
    options = ["--quick", "--json", "--port-base", str(PORT_BASE + 1_000)]
    done = subprocess.run(
        [BIN / "python", "-m", "tests.benchmarks", "soak", *options],
        cwd=ROOT,
        env={**ENVIRONMENT, "PYTHONPATH": "tests/benchmarks/app"},
        capture_output=True,
        text=True,
        timeout=MAKE_TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    (result,) = json.loads(done.stdout)
    outcomes = {step["name"]: step["outcome"] for step in result["steps"]}
    assert outcomes["Ledger"].startswith("0 lost, 0 results missing or wrong")
    assert outcomes.keys() >= {"Backlog", "First release", "Second release", "Restart of the store"}
    shutil.rmtree(result["directory"])
