"""A rolling release to three worker hosts under load: no lost or duplicate task, and no gap in capacity."""

from __future__ import annotations

import itertools
import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, ROOT, eventually
from labcluster import KEPT_LAB, MEASUREMENTS, LabCluster
from load import SOURCE, Execution, Load, has_started, new_version
from tiers import TIER

#: The duration in seconds of the long tasks (two per host). The other tasks take 10 ms.
LONG = 60.0
#: The window for measuring capacity, in consecutive tasks (5 s of load). Every serving host runs some.
MANY = 100
SETTINGS: dict[str, Any] = {
    "celery_app": "ledger.app:app",
    "worker_nodes": [
        {"name": "cpu", "pool": "prefork", "queues": ["cpu", "default"], "concurrency": 4},
        {"name": "io", "pool": "gevent", "queues": ["io"], "concurrency": 10},
    ],
}


@pytest.fixture(scope="module")
def source(cluster: LabCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The source directory of the deployed app."""
    folder = Path(shutil.copytree(SOURCE, tmp_path_factory.mktemp("ledger") / "source"))
    file = cluster.directory / "group_vars" / "all.yml"
    before = file.read_text()
    file.write_text(yaml.safe_dump(yaml.safe_load(before) | SETTINGS | {"app_source": str(folder)}))
    cluster.up()
    yield folder
    file.write_text(before)
    if KEPT_LAB or TIER != "test-hosts":  # otherwise no later test uses the lab
        cluster.make("cluster-release", "ALLOW_MISSING=1")


def test_rolling_release_leaves_no_gap_in_capacity(cluster: LabCluster, source: Path) -> None:
    new_version(source, "two")
    workers = cluster.model.group("workers")
    monitoring = running(cluster, "flower", "metrics")
    with Load(cluster, queue="cpu", rate=10, long=(LONG,) * (2 * len(workers))) as load:
        eventually(lambda: has_started(load, 50), what="tasks run", cluster=cluster)
        released = subprocess.Popen(
            [BIN / "clusterkit", "cluster", "release", "--json", "--cluster", cluster.directory],
            cwd=ROOT,
            env=ENVIRONMENT,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        output, log = released.communicate(timeout=MAKE_TIMEOUT)
        assert released.returncode == 0, log
        through = load.sent
        eventually(lambda: has_started(load, through + 50), what="tasks run on", cluster=cluster)
    eventually(load.done, what=f"all end, but {load.lost()}", cluster=cluster)
    executions = load.executions()
    lowest, of = capacity(executions, len(workers))
    MEASUREMENTS.append(
        f"a rolling release of {of} worker hosts in {json.loads(output)['seconds']:.0f} s: {load.sent} tasks,"
        f" {len(load.lost())} lost, {len(load.twice())} run twice, {longest_pause(executions):.1f} s"
        f" the longest gap between task starts, at least {lowest} of {of} hosts at work in any {MANY} tasks"
    )
    assert (load.lost(), load.twice()) == ([], [])
    assert lowest >= of - 1, MEASUREMENTS[-1]
    assert {one.version for one in executions if one.number > through} == {"two"}
    assert monitoring
    assert running(cluster, "flower", "metrics") == monitoring, "only the app's code changed"
    cluster.healthy()


def test_release_that_fails_to_start_stops_at_the_canary(cluster: LabCluster, source: Path) -> None:
    before = running(cluster, "worker-")
    new_version(
        source,
        "broken",
        "from celery.signals import worker_init",
        "worker_init.connect(lambda **_: exit(3), weak=False)",
    )
    canary = cluster.model.group("workers")[-1]
    refused = cluster.make("cluster-release", f"CANARY={canary}", code=8)
    assert f"failed on the canary {canary}" in refused.stderr
    assert running(cluster, "worker-") == before


def running(cluster: LabCluster, *prefixes: str) -> dict[tuple[str, str], int]:
    """Return the PIDs of the running services whose names start with one of ``prefixes``."""
    return {
        (service["host"], service["name"]): service["pid"]
        for service in cluster.status()["services"]
        if service["name"].startswith(prefixes) and service["state"] == "running"
    }


def capacity(executions: list[Execution], hosts: int) -> tuple[int, int]:
    """Return the fewest busy hosts in any window of ``MANY`` task starts, and the number of hosts.

    A host whose slots all run long tasks starts none, but counts as busy. The window is not a time span,
    because the producer may stall too.
    """
    starts = {one.number: one for one in executions if one.what == "start"}
    spans = [
        (starts[one.number].at, one.at, one.node.partition("@")[2]) for one in executions if one.what == "end"
    ]
    times = sorted(start for start, _, _ in spans)
    windows = [
        {host for start, end, host in spans if start <= last and end >= first}
        for first, last in zip(times, times[MANY - 1 :], strict=False)
    ]
    return min(map(len, windows)), hosts


def longest_pause(executions: list[Execution]) -> float:
    """Return the longest interval between two task starts, in seconds."""
    starts = sorted(one.at for one in executions if one.what == "start")
    return max(later - earlier for earlier, later in itertools.pairwise(starts))
