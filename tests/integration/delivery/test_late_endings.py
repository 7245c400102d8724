"""Tasks whose function has ended, while the broker withholds the confirm of what they send next."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from celery import chord

from tests.support.clusters import faults
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, eventually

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
        cluster.write_files(dict.fromkeys(("retried", "step", "handled", "endless")))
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
@pytest.mark.parametrize("pool", ["prefork", pytest.param("gevent", marks=pytest.mark.long)])
def test_a_failed_retry_stays_failed_when_the_first_attempt_ends_last(worker: Tapped) -> None:
    with worker.confirms:
        result = worker.app.send_task("retried")
        eventually(lambda: f"{result.id} FAILURE" in worker.runs(), what="the retry fails")
    eventually(lambda: f"{result.id} RETRY" in worker.runs(), what="the first attempt ends")
    assert worker.app.backend.get_task_meta(result.id, cache=False)["status"] == "FAILURE"


@pytest.mark.gate
@pytest.mark.parametrize("pool", ["prefork"])  # the other pools limit only coroutines
def test_a_soft_time_limit_ends_with_the_function(worker: Tapped, tmp_path: Path) -> None:
    def step(name: str, **options: Any) -> Any:
        fails = options.pop("fails", False)
        return worker.app.signature("step", kwargs={"name": name, "fails": fails}, task_id=name, **options)

    limit = {"soft_time_limit": 5}
    with worker.confirms:
        chord([step("header", **limit)], app=worker.app)(step("body").on_error(step("wrong errback")))
        chord([step("failed", fails=True, **limit)], app=worker.app)(step("unsent").on_error(step("errback")))
        (step("first", **limit) | step("second")).delay()
        for task_id in ("returned", "refused"):
            worker.app.send_task("handled", task_id=task_id, **limit)
        eventually(lambda: worker.log().count("Soft time limit") == 5, what="the limits expire")
    (tmp_path / "released").touch()
    # One for each pool process: the limit applies again.
    for result in [worker.app.send_task("endless", soft_time_limit=3) for _ in range(6)]:
        assert result.get(timeout=WAIT_TIMEOUT) == "interrupted"
    expected = dict.fromkeys(("header", "body", "errback", "first", "second", "returned"), "SUCCESS")
    expected |= dict.fromkeys(("failed", "refused"), "FAILURE")
    eventually(lambda: {*expected} <= {line.split()[0] for line in worker.runs()}, what="all tasks end")
    eventually(lambda: all(worker.app.AsyncResult(name).ready() for name in expected), what="all are stored")
    assert {name: worker.app.AsyncResult(name).state for name in expected} == expected
    assert isinstance(worker.app.AsyncResult("failed").result, ValueError)
    assert "wrong errback ran" not in worker.runs()
    assert {"returned was handled", "refused was handled"} <= set(worker.runs())
