"""`clusterkit compare` with every system, on a separate cluster."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from clusterkit.extras.compare import report
from clusterkit.extras.compare.variants import chosen
from clusterkit.extras.comparison.app import ALLOWED_FILE, CALL
from clusterkit.runtime import client
from clusterkit.runtime.errors import TaskFailedError
from tests.support.harness import (
    BIN,
    ENVIRONMENT,
    MAKE_TIMEOUT,
    PORT_BASE,
    ROOT,
    WAIT_TIMEOUT,
    LocalCluster,
    eventually,
    new_cluster,
)

pytestmark = pytest.mark.alone


@pytest.fixture(scope="module")
def comparing(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A copy of the `compare` cluster on separate ports."""
    settings = yaml.safe_load((ROOT / "deploy/clusters/compare/group_vars/all.yml").read_text())
    moved = {**settings, "home": ".cluster/itest-compare", "port_base": PORT_BASE + 1000}
    cluster = new_cluster("itest-compare", tmp_path_factory.mktemp("clusters"), **moved)
    cluster.remove_leftovers()
    cluster.up()
    yield cluster
    cluster.make("cluster-destroy", "YES=1")


def compare(cluster: LocalCluster, *variables: str, code: int = 0) -> dict[str, Any]:
    done = cluster.make("compare", "JSON=1", "REPEATS=1", *variables, code=code)
    found: dict[str, Any] = json.loads(done.stdout)
    return found


@pytest.mark.parametrize(
    "names",
    [("multiprocessing", "prefork", "gevent"), pytest.param((), marks=pytest.mark.long)],
    ids=["three", "all"],
)
def test_all_systems_produce_the_same_results(comparing: LocalCluster, names: tuple[str, ...]) -> None:
    found = compare(comparing, "N=2", "KEEP=1", f"ONLY={','.join(names)}")
    assert found["problems"] == []
    sizes = ["primes-short", "primes-medium", "primes-long"]
    assert [work["work"] for work in found["works"]] == [*sizes, "crawl"]
    for work in found["works"]:
        is_complete = names or work["work"] in {"primes-medium", "crawl"}
        systems = chosen(names if is_complete else ("multiprocessing", "ppft", "prefork"))
        assert [measurement["variant"] for measurement in work["measurements"]] == [
            variant.name for variant in systems
        ]
        assert all(
            measurement["seconds"] > 0 and measurement["memory"] > 0 for measurement in work["measurements"]
        )
        assert all(
            bool(measurement["servers"]) <= systems[number].celery
            for number, measurement in enumerate(work["measurements"])
        )
    files = {file.name for file in Path(found["directory"]).iterdir()}
    assert files == {report.PAGE, report.PICTURE, report.TABLE, report.DATA}


def test_prints_each_table_before_it_measures_the_next_workload(comparing: LocalCluster) -> None:
    command = [str(BIN / "clusterkit"), "compare", "--cluster", str(comparing.directory), "--work", "cpu"]
    output = subprocess.check_output(
        [*command, "--only", "threading", "--repeats", "1"],
        cwd=ROOT,
        env=ENVIRONMENT,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=MAKE_TIMEOUT,
    )
    assert output.index("count the primes") < output.index("primes-medium")


def test_kept_cluster_refuses_functions_that_are_not_allowed(comparing: LocalCluster) -> None:
    app = client.connect(path=comparing.home / "client.json")
    with pytest.raises(TaskFailedError, match="may not be called here"):
        client.wait(app.send_task(CALL, ["os:getcwd", []], queue="prefork"), timeout=WAIT_TIMEOUT)


@pytest.mark.long
def test_compares_a_user_function_and_reports_differing_results(
    comparing: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "readers.py").write_text(
        "import os\ndef same(n):\n    return (n, n)\ndef other():\n    return os.getpid()\n"
    )
    monkeypatch.setitem(ENVIRONMENT, "PYTHONPATH", str(tmp_path))
    only = "ONLY=multiprocessing,prefork"
    found = compare(comparing, "TASK=readers:same", "ARGS=[[1], [2]]", only)
    assert [measurement["problem"] for measurement in found["works"][0]["measurements"]] == ["", "", ""]
    assert not comparing.processes()  # without KEEP=1 the cluster is stopped
    found = compare(comparing, "TASK=readers:other", "N=4", "ONLY=multiprocessing", code=15)
    assert "results differ" in found["problems"][0]
    assert not comparing.processes()
    assert not (comparing.home / ALLOWED_FILE).exists()


@pytest.mark.long
def test_a_terminated_comparison_stops_its_cluster(comparing: LocalCluster) -> None:
    command = [str(BIN / "clusterkit"), "compare", "--cluster", str(comparing.directory), "--only", "prefork"]
    allowed = comparing.home / ALLOWED_FILE
    with subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT) as process:
        try:
            eventually(allowed.exists, what="the measurements start", within=MAKE_TIMEOUT, needs=[process])
        finally:
            process.terminate()
    assert process.returncode == 130
    assert not comparing.processes()
    assert not allowed.exists()
