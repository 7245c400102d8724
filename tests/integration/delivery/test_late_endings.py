"""Tasks whose function has ended, while the broker withholds the confirm of what they send next."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters import faults
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import eventually

pytestmark = pytest.mark.live_services()


class Tapped:
    """A worker whose confirms wait while a test holds `confirms`, and a producer."""

    def __init__(self, cluster: LiveCluster, workers: Workers, fault: faults.Faults, pool: str) -> None:
        workers.file = replace(workers.file, broker_url=fault.tapped(workers.file.broker_url))
        if pool == "gevent":  # the live cluster's release lacks it
            workers.celery = [sys.executable, "-m", "celery"]
        self._workers = workers
        self._node = workers.launch(ENTRY, "--pool", pool, "--concurrency", "6", CLUSTERKIT_APP="lateapp:app")
        workers.wait_until_ready(self._node)
        cluster.write_files(dict.fromkeys(("retried",)))
        self.app: Any = cluster.producer()
        self.confirms = fault.tap.confirms

    def log(self) -> str:
        return self._workers.log(self._node)

    def runs(self) -> list[str]:
        return (self._workers.folder / "runs").read_text().splitlines()


@pytest.fixture
def worker(cluster: LiveCluster, pool: str, tmp_path: Path) -> Iterator[Tapped]:
    with (
        faults.of(cluster) as fault,
        contextlib.closing(Workers(cluster, "default", tmp_path, "lateapp")) as workers,
    ):
        yield Tapped(cluster, workers, fault, pool)


@pytest.mark.gate
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_failed_retry_stays_failed_when_the_first_attempt_ends_last(worker: Tapped) -> None:
    with worker.confirms:
        result = worker.app.send_task("retried")
        eventually(lambda: f"{result.id} FAILURE" in worker.runs(), what="the retry fails")
    eventually(lambda: f"{result.id} RETRY" in worker.runs(), what="the first attempt ends")
    assert worker.app.backend.get_task_meta(result.id, cache=False)["status"] == "FAILURE"
