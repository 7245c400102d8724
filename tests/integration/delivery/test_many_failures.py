"""On default settings, every failure of an outage is kept, and one command runs them all again."""

from __future__ import annotations

import json
import time
from contextlib import closing
from pathlib import Path

import pytest

from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import MEASUREMENTS

pytestmark = pytest.mark.live_services()
TASK, LARGE = "outage.send", 15_000_000


@pytest.mark.parametrize(
    ("number", "large"),
    [pytest.param(600, 1, marks=pytest.mark.gate), pytest.param(100_000, 20, marks=pytest.mark.long)],
)
def test_every_failure_of_an_outage_runs_again(
    cluster: LiveCluster, tmp_path: Path, number: int, large: int
) -> None:
    sizes = [0 if index % (number // large) else LARGE for index in range(number)]
    timeout, runs, app = int(WAIT_TIMEOUT + number / 50), tmp_path / "runs", cluster.producer()
    with closing(Workers(cluster, "default", tmp_path, "outageapp")) as workers:
        options = "--concurrency", "2", "--prefetch-multiplier", "64", "--loglevel", "CRITICAL"
        workers.launch(ENTRY, *options, CLUSTERKIT_APP="outageapp:app")
        cluster.write_files({TASK: "default"})
        started = time.monotonic()
        calls = ((index, "x" * size) for index, size in enumerate(sizes))
        submit_many(TASK, calls, app=app, queue="default")
        eventually(lambda: cluster.waiting(FAILED) >= number, what="all are kept", within=timeout, every=1)
        failed = time.monotonic()
        (tmp_path / "repaired").touch()
        done = json.loads(cluster.make("failed-retry", "ALL=1", "JSON=1", timeout=timeout).stdout)
        retried = time.monotonic()
        eventually(lambda: runs.read_text().count("True") >= number, what="all ran", within=timeout, every=1)
    assert (done["retried"], done["left"]) == (number, {})
    expected = [f"{index} {size} {again}" for index, size in enumerate(sizes) for again in (False, True)]
    assert sorted(runs.read_text().splitlines()) == sorted(expected)
    assert cluster.waiting(FAILED) == cluster.waiting(DEAD_LETTERS) == 0
    MEASUREMENTS.append(
        f"{number:,} failures, {large} of 15 MB: kept in {failed - started:.0f} s,"
        f" retried in {retried - failed:.0f} s"
    )
