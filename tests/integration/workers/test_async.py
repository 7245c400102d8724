"""`async def` tasks on real workers."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator

import pytest
from celery import Celery, chord
from celery.exceptions import SoftTimeLimitExceeded

from clusterkit.ops.remote.session import operator_app
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = pytest.mark.live_services()
QUEUE = "cpu"


def start(workers: Workers, pool: str) -> str:
    """Start a worker of `asyncapp`, and return its node name."""
    pool, slots = ("custom", "10") if pool == "asyncio" else ("prefork", "1")
    return workers.launch(
        ENTRY,
        *("--pool", pool, "--concurrency", slots, "--prefetch-multiplier", "1"),
        CLUSTERKIT_APP="asyncapp:app",
        CELERY_CUSTOM_WORKER_POOL="clusterkit.runtime.worker.execute.asyncio_pool:TaskPool",
    )


@pytest.fixture(scope="module", params=["asyncio", "prefork"])
def workers(
    request: pytest.FixtureRequest,
    cluster: LocalCluster,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Workers]:
    """One running worker."""
    folder = tmp_path_factory.mktemp("async")
    with contextlib.closing(Workers(cluster, QUEUE, folder, "asyncapp")) as made:
        start(made, request.param)
        yield made


@pytest.mark.gate
def test_async_tasks_share_one_loop_and_support_retries_and_canvas(app: Celery, workers: Workers) -> None:
    header = [app.signature("again", queue=QUEUE) for _ in range(3)]
    result = chord(header, app=app)(app.signature("replaced", queue=QUEUE))
    found = result.get(timeout=WAIT_TIMEOUT)
    assert len({task_id for task_id, *_ in found}) == 3
    assert [rest for _, *rest in found] == [[2, *found[0][2:]]] * 3
    for line in (f"[{found[0][0]}] received", f"[{found[0][0]}] succeeded"):  # the asyncio pool collects them
        eventually(lambda: line in "".join(map(workers.log, workers.nodes)), what=f"the log has {line}")  # noqa: B023


@pytest.mark.gate
def test_the_soft_limit_and_terminate_cancel_the_coroutine(
    cluster: LocalCluster, app: Celery, workers: Workers
) -> None:
    limited = app.send_task("hang", queue=QUEUE, soft_time_limit=2)
    with pytest.raises(SoftTimeLimitExceeded):
        limited.get(timeout=WAIT_TIMEOUT)
    assert (workers.folder / f"cancelled-{limited.id}").exists()

    terminated = app.send_task("hang", queue=QUEUE)
    eventually((workers.folder / f"started-{terminated.id}").exists, what="the task runs")
    operator_app(cluster.model).control.revoke(terminated.id, terminate=True)
    eventually((workers.folder / f"cancelled-{terminated.id}").exists, what="the coroutine is cancelled")
    eventually(lambda: terminated.state == "REVOKED", what="the task is revoked")
    assert app.send_task("echo", ["alive"], queue=QUEUE).get(timeout=WAIT_TIMEOUT) == "alive"


@pytest.mark.parametrize("workers", ["asyncio"], indirect=True)
def test_an_open_chord_counts_a_success_after_a_hard_limit(app: Celery, workers: Workers) -> None:
    slow, held = (
        app.signature("hang", queue=QUEUE, time_limit=2),
        app.signature("wait_for", ["go"], queue=QUEUE),
    )
    slow_id = slow.freeze().id
    result = chord([slow, held], app=app)(app.signature("echo", queue=QUEUE))
    line = f"[{slow_id}] succeeded"  # logged after the chord has counted the task
    eventually(lambda: line in "".join(map(workers.log, workers.nodes)), what="the redelivered task succeeds")
    (workers.folder / "go").touch()
    assert result.get(timeout=WAIT_TIMEOUT) == ["delivered again", "released"]


@pytest.mark.parametrize("workers", ["asyncio"], indirect=True)
def test_a_killed_node_loses_none_of_its_running_tasks(app: Celery, workers: Workers) -> None:
    sent = [app.send_task("hang", queue=QUEUE) for _ in range(10)]
    eventually(
        lambda: all((workers.folder / f"started-{result.id}").exists() for result in sent), what="all run"
    )
    workers.kill(*workers.nodes)
    start(workers, "asyncio")
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == ["delivered again"] * len(sent)


@pytest.mark.long
@pytest.mark.parametrize("cause", ["hard limit", "lost connection"])
def test_an_interrupted_task_is_redelivered(
    cluster: LocalCluster, app: Celery, workers: Workers, cause: str
) -> None:
    sent = app.send_task("hang", queue=QUEUE, time_limit=2 if cause == "hard limit" else None)
    eventually((workers.folder / f"started-{sent.id}").exists, what="the task runs")
    if cause == "lost connection":
        command = [
            str(cluster.home / "bin" / "rabbitmqctl"),
            "-q",
            "close_all_connections",
            "-p",
            cluster.name,
            "x",
        ]
        subprocess.run(command, check=True, capture_output=True)
        eventually((workers.folder / f"cancelled-{sent.id}").exists, what="the coroutine is cancelled")
    eventually(lambda: app.backend.get_result(sent.id) == "delivered again", what="the task ran again")
