"""Smoke test: every benchmark runs at its smallest size. Speed is not asserted."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
import yaml
from harness import BIN, ENVIRONMENT, PORT_BASE, ROOT, LocalCluster, disown

from tests.benchmarks.__main__ import WORKLOADS
from tests.benchmarks.everyday.run import USUAL

pytestmark = [pytest.mark.long, pytest.mark.alone]


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A temporary copy of the inventory that `make bench` uses."""
    directory = tmp_path_factory.mktemp("clusters") / "benchtest"
    shutil.copytree(ROOT / "deploy/clusters/bench", directory)
    settings = yaml.safe_load((directory / "group_vars/all.yml").read_text())
    settings |= {"home": ".cluster/benchtest", "port_base": PORT_BASE + 1000}
    (directory / "group_vars/all.yml").write_text(yaml.safe_dump(settings))
    disown("benchtest")
    cluster = LocalCluster("benchtest", directory)
    yield cluster
    cluster.make("cluster-destroy", "YES=1")


def quick(cluster: LocalCluster, *arguments: str) -> list[dict[str, Any]]:
    """Run the benchmarks, each system once."""
    done = subprocess.run(
        [
            BIN / "python",
            "-m",
            "tests.benchmarks",
            *arguments,
            "--quick",
            "--json",
            "--cluster",
            cluster.directory,
        ],
        cwd=ROOT,
        env={**ENVIRONMENT, "PYTHONPATH": "tests/benchmarks/app:tests/support"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}\n{cluster.logs()}"
    found: list[dict[str, Any]] = json.loads(done.stdout)
    return found


def test_every_workload_runs_on_every_system_and_leaves_no_processes(bench: LocalCluster) -> None:
    found = quick(bench)
    measured = {table["bench"]: [row["name"] for row in table["rows"]] for table in found}
    assert measured == {name: WORKLOADS[name].names(quick=True) for name in WORKLOADS}
    assert [row for table in found for row in table["rows"] if row["value"] <= 0] == []
    assert [process.name() for process in bench.processes()] == []


def test_everyday_runs_and_verifies_every_workload_on_both_systems(bench: LocalCluster) -> None:
    (found,) = quick(bench, "everyday", "--port-base", str(PORT_BASE + 2_000))
    assert [(result["work"], result["system"]) for result in found["results"]] == [
        (work, system) for work in USUAL for system in ("clusterkit", "stock Celery")
    ]
    assert all(result["seconds"] and result["cpu"]["workers"] for result in found["results"])
