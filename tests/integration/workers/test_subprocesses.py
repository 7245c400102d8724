"""The subprocesses of an interrupted task end with it, and those of a finished task stay."""

from __future__ import annotations

import contextlib
import os
import signal
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil
import pytest
from celery import Celery

from clusterkit.ops.remote.session import operator_app
from tests.support.clusters import everypool
from tests.support.clusters.workers import Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

LIVE = everypool.LIVE
pytestmark = pytest.mark.live_services()


def start(workers: Workers, pool: str = "prefork", slots: int = 1, **variables: str) -> str:
    options = ["--pool", pool, "--concurrency", str(slots)]
    node = workers.launch("blockingapp", *options, **{"CLUSTERKIT_WATCHDOG": "0"} | variables)
    workers.wait_until_ready(node)
    return node


@pytest.fixture(scope="module")
def shared(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    """One prefork worker, for the tests that end only its pool process."""
    with contextlib.closing(
        Workers(cluster, "cpu", tmp_path_factory.mktemp("cpu"), "blockingapp")
    ) as workers:
        start(workers)
        yield workers


@pytest.fixture
def workers(cluster: LocalCluster, tmp_path: Path) -> Iterator[Workers]:
    with contextlib.closing(Workers(cluster, "default", tmp_path, "blockingapp")) as workers:
        yield workers


def runs(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


class Conversion:
    """A running task, its ``process`` and its ``converter``."""

    def __init__(self, app: Celery, workers: Workers, task: str = "convert", **options: Any) -> None:
        path = workers.folder / uuid.uuid4().hex
        self.result = app.send_task(task, [str(path)], queue=workers.queue, **options)
        pids = eventually(lambda: path.read_text() if path.exists() else "", what="the converter runs")
        self.process, self.converter = map(int, pids.split())

    def wait_for_converter(self) -> None:
        eventually(lambda: not runs(self.converter), what="the converter has ended")


@pytest.mark.gate
@pytest.mark.parametrize("name", ["SIGKILL", "SIGTERM"])
def test_the_subprocesses_of_a_killed_task_end_before_it_runs_again(
    app: Celery, shared: Workers, name: str
) -> None:
    of_finished_task = app.send_task("detach", queue=shared.queue).get(timeout=WAIT_TIMEOUT)
    conversion = Conversion(app, shared)
    os.kill(conversion.process, signal.Signals[name])
    assert conversion.result.get(timeout=WAIT_TIMEOUT) is False
    conversion.wait_for_converter()
    assert runs(of_finished_task)
    os.kill(of_finished_task, signal.SIGKILL)


@pytest.mark.parametrize("ignore_sigterm", [False, True])
def test_subprocesses_end_at_the_hard_time_limit(app: Celery, shared: Workers, ignore_sigterm: bool) -> None:
    Conversion(app, shared, time_limit=5, kwargs={"ignore_sigterm": ignore_sigterm}).wait_for_converter()


@pytest.mark.gate
@pytest.mark.parametrize("name", ["SIGTERM", "SIGUSR1"])
def test_subprocesses_end_with_a_terminated_task(
    cluster: LocalCluster, app: Celery, shared: Workers, name: str
) -> None:
    conversion = Conversion(app, shared)
    operator_app(cluster.model).control.revoke(conversion.result.id, terminate=True, signal=name)
    conversion.wait_for_converter()


@pytest.mark.parametrize("pool", [pytest.param("gevent", marks=pytest.mark.gate), "eventlet", "threads"])
def test_only_the_subprocesses_of_a_stopped_greenlet_or_coroutine_end(
    cluster: LocalCluster, app: Celery, workers: Workers, pool: str
) -> None:
    start(workers, pool, slots=3)
    tasks = ["convert_async"] * 2 if pool == "threads" else ["convert", "convert_and_wait"]
    of_finished_task = app.send_task("detach", queue=workers.queue).get(timeout=WAIT_TIMEOUT)
    conversions = [Conversion(app, workers, task) for task in tasks]
    if pool != "eventlet":  # which has no time limits
        Conversion(app, workers, tasks[0], time_limit=3).wait_for_converter()
    for conversion in conversions:
        assert runs(conversion.converter)
        operator_app(cluster.model).control.revoke(conversion.result.id, terminate=True)
        conversion.wait_for_converter()
    assert runs(of_finished_task)
    os.kill(of_finished_task, signal.SIGKILL)


def test_subprocesses_end_when_the_connection_is_lost(cluster: Any, app: Celery, shared: Workers) -> None:
    conversion = Conversion(app, shared)
    user = urlsplit(shared.file.broker_url).username
    cluster.shared.api.request("DELETE", f"connections/username/{user}")
    assert conversion.result.get(timeout=WAIT_TIMEOUT) is False


@pytest.mark.parametrize(
    ("pool", "name"),
    [
        ("prefork", "SIGKILL"),
        pytest.param("prefork", "SIGQUIT", marks=pytest.mark.long, id="cold shutdown"),
        pytest.param("prefork", "SIGTERM", marks=pytest.mark.long, id="stop timeout"),
        pytest.param("gevent", "SIGQUIT", marks=pytest.mark.long),
        pytest.param("threads", "SIGTERM", marks=pytest.mark.long),
        pytest.param("solo", "SIGKILL", marks=pytest.mark.long),
    ],
)
def test_subprocesses_end_with_their_node(app: Celery, workers: Workers, pool: str, name: str) -> None:
    node = start(workers, pool, CLUSTERKIT_STOP_TIMEOUT="4")
    conversion = Conversion(app, workers)
    workers.nodes[node].send_signal(signal.Signals[name])
    conversion.wait_for_converter()
