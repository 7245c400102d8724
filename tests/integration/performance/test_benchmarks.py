"""Smoke test: every benchmark runs at its smallest size. Speed is not asserted."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.benchmarks.__main__ import WORKLOADS
from tests.benchmarks.everyday.works import SETS, USUAL
from tests.support.commands import checkout
from tests.support.harness import PORT_BASE, ROOT, processes_of

pytestmark = [pytest.mark.long, pytest.mark.alone]


@pytest.fixture
def clone(tmp_path: Path) -> Iterator[Path]:
    """A fresh clone. Only the ports of its cluster `bench` differ, because names can clash too."""
    folder = tmp_path / "kit"
    checkout.clone(folder)
    settings = folder / "deploy/clusters/bench/group_vars/all.yml"
    settings.write_text(re.sub(r"(?m)^port_base:.*", f"port_base: {PORT_BASE + 1000}", settings.read_text()))
    yield folder
    checkout.succeed(folder, "make cluster-destroy CLUSTER=bench YES=yes")


def test_every_workload_runs_on_every_system_and_leaves_no_processes(clone: Path) -> None:
    tables = json.loads(checkout.succeed(clone, "make bench QUICK=yes JSON=yes"))
    measured = {table["bench"]: [row["name"] for row in table["rows"]] for table in tables}
    assert measured == {name: WORKLOADS[name].names(quick=True) for name in WORKLOADS}
    assert [row for table in tables for row in table["rows"] if row["value"] <= 0] == []
    assert [process.name() for process in processes_of(clone / ".cluster/bench")] == []


@pytest.mark.parametrize(
    ("options", "works"),
    [("", USUAL), ("--work matrix --work naps --disk 1 --stores 3", SETS["matrix"] + SETS["naps"])],
    ids=["usual", "matrix"],
)
def test_everyday_runs_and_verifies_every_workload_on_both_systems(options: str, works: list[str]) -> None:
    if "--disk" in options and os.geteuid():
        pytest.skip("a slow disk needs root")
    # `make bench` has no variable for the ports.
    module = "PYTHONPATH=tests/benchmarks/app .venv/bin/python -m tests.benchmarks"
    output = checkout.succeed(
        ROOT, f"{module} everyday {options} --quick --json --port-base {PORT_BASE + 2_000}"
    )
    (found,) = json.loads(output)
    assert [(result["work"], result["system"]) for result in found["results"]] == [
        (work, system) for work in works for system in ("clusterkit", "stock Celery")
    ]
    assert all(result["seconds"] and result["cpu"]["workers"] for result in found["results"])
