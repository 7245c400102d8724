"""The canary check on real worker nodes, without a deployment. `test_release_scenario.py` has the rest."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import psutil
import pytest
from celery.result import AsyncResult

from clusterkit.ops.inventory.model.canary import Canary
from clusterkit.ops.operations.release.canary import Watch
from clusterkit.ops.operations.release.canary_runs import Releases
from clusterkit.ops.queues import dead_letters
from clusterkit.ops.remote import session
from clusterkit.ops.remote.handover import Pair
from clusterkit.runtime.contract import counters
from clusterkit.runtime.core.store import node_reports
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, Selection
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually, suspended

pytestmark = pytest.mark.live_services()
LIVE = {"defer_calls_by_name": True}
#: Limits that a test does not reach, so that a slow machine cannot end the comparison early.
PATIENT = Canary(tasks=100_000, seconds=WAIT_TIMEOUT, require_evidence=True)


def launch(workers: Workers, release: str, pool: str = "prefork", **variables: str) -> str:
    variables |= {"CLUSTERKIT_APP": "canaryapp:app", "CLUSTERKIT_RELEASE": release}
    name = workers.launch(
        ENTRY, "--pool", pool, "--concurrency", "4", CLUSTERKIT_STOP_TIMEOUT="3600", **variables
    )
    workers.wait_until_ready(name)
    return name


@pytest.fixture(scope="module")
def workers(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    """The first worker runs the release `old`, and has a history."""
    cluster.write_files({"order": None, "receipt": None})  # type: ignore[attr-defined]
    with contextlib.closing(
        Workers(cluster, "default", tmp_path_factory.mktemp("canary"), "canaryapp")
    ) as made:
        launch(made, "old")
        app = cluster.producer()
        for result in [app.send_task("order", [number], ignore_result=False) for number in range(50)]:
            result.get(timeout=WAIT_TIMEOUT)
        yield made


def judge(workers: Workers, new: str, release: str, settings: Canary = PATIENT) -> Watch:
    watch = Watch(settings, Releases(release, "old", ["order", "receipt"]), lambda _: None)
    pair = Pair(new, next(iter(workers.nodes)), ("default",))
    watch(session.operator_app(workers.cluster.model), [pair], lambda: False)
    return watch


@contextlib.contextmanager
def orders(workers: Workers) -> Iterator[None]:
    """Send ten orders per second during the block. Afterwards, each must get its result."""
    app, stop = workers.cluster.producer(), threading.Event()
    results: list[AsyncResult] = []

    def send() -> None:
        while not stop.wait(0.1):
            results.append(app.send_task("order", [len(results)], ignore_result=False))

    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        try:
            yield
        finally:
            stop.set()
        sending.result()
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == list(range(len(results)))


def withdraw(workers: Workers, node: str) -> None:
    workers.stop(node)
    workers.join(node)


@pytest.mark.gate
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_stops_a_release_that_hangs_and_gets_its_tasks_back_before_the_stop_timeout(
    workers: Workers, pool: str
) -> None:
    new, operator = launch(workers, "hangs", pool), session.operator_app(workers.cluster.model)
    inspect = operator.control.inspect([new], timeout=WAIT_TIMEOUT, limit=1)
    with orders(workers):
        eventually(lambda: len(inspect.active()[new]) == 4, what="all slots hang", every=0.5)
        settings = Canary(seconds=10, require_evidence=True)
        # On a slow machine, the old node's runs may be nearly as long for a while.
        watch = eventually(
            lambda: (verdict := judge(workers, new, "hangs", settings)).regression and verdict, what="a stop"
        )
        assert watch.regression.startswith("task order did not finish within "), watch.regression
        withdraw(workers, new)


@pytest.mark.gate
def test_blames_the_release_that_sent_the_failing_calls(workers: Workers) -> None:
    new = launch(workers, "sends-nonsense")
    with orders(workers):
        watch = judge(workers, new, "sends-nonsense")
        withdraw(workers, new)
    assert watch.regression.startswith("task receipt failed in "), watch.regression
    assert "that the new release sent, and in 0 of" in watch.regression
    assert "TypeError" in watch.example

    def releases() -> set[str]:
        selection = Selection(source=FAILURES, release="sends-nonsense")
        return {letter.release for _, letter in dead_letters.read(workers.cluster.model, selection, print)}

    eventually(lambda: "old" in releases(), what="--release selects the failures on the old node", every=1)


def test_stops_a_release_that_only_defers_a_task_and_one_that_stops_answering(workers: Workers) -> None:
    new = launch(workers, "lacks-a-task")
    with orders(workers):
        assert judge(workers, new, "lacks-a-task").regression.startswith("task order was unknown or")
    with suspended([psutil.Process(workers.nodes[new].pid)]):
        silent = eventually(lambda: judge(workers, new, "lacks-a-task").regression, what="a stop")
    assert silent == f"the new node {new} has stopped answering"
    withdraw(workers, new)


@pytest.mark.gate
def test_stops_a_release_in_which_the_last_of_1000_task_names_fails(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    names = [f"numbered.{number}" for number in range(1_000)]
    with contextlib.closing(Workers(cluster, "io", tmp_path, "canaryapp")) as nodes:
        old, app = launch(nodes, "old", "threads", NAMES="1000"), session.operator_app(cluster.model)
        for name in names:
            app.send_task(name, queue="io", ignore_result=True)
        eventually(lambda: not cluster.waiting("io"), what="the old node has received every name")
        new = launch(nodes, "last-fails", "threads", NAMES="1000")
        watch = Watch(PATIENT, Releases("last-fails", "old", names), lambda _: None)
        with ThreadPoolExecutor(1) as pool:
            judging = pool.submit(watch, session.operator_app(cluster.model), [Pair(new, old, ("io",))], bool)
            while wait([judging], timeout=0.1).not_done:
                for name in names[-3:]:
                    app.send_task(name, queue="io", ignore_result=True)
        assert judging.result().startswith("task numbered.999 failed in "), watch.remarks()
        assert (watch.verdict, "no such column" in watch.example) == ("stopped", True)

        def labels() -> int:
            report = node_reports.read(app.backend.client).get(old)
            return len(report.tasks) if report and counters.OTHER in report.tasks else 0

        assert eventually(labels, what="the old node's metrics", every=1) == counters.MAX_NAMES + 1
