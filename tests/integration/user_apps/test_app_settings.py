"""An app keeps its own serializers, beat scheduler and, optionally, result backend."""

from __future__ import annotations

import json
import runpy
import subprocess
from fractions import Fraction
from pathlib import Path

import psutil
import pytest
from celery import Celery, chord

from clusterkit.runtime import client
from clusterkit.runtime.errors import DeadLetterError
from tests.support.harness import BIN, ROOT, WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = pytest.mark.redeploys()
SOURCE = ROOT / "tests/apps/atelier"
THIRD = Fraction(1, 3)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("atelier")


@pytest.fixture(scope="module", params=["app", pytest.param("cluster", marks=pytest.mark.long)])
def cluster(shared: LocalCluster, folder: Path, request: pytest.FixtureRequest) -> LocalCluster:
    shared.ensure_deployed(
        celery_app="atelier",
        app_source=str(SOURCE),
        environment={"ATELIER_FOLDER": str(folder), "C_FORCE_ROOT": "1"},
        serializers=["pickle", "msgpack", "literal"],
        result_backend=request.param,
        beat_scheduler="app" if request.param == "cluster" else "atelier:SharedScheduler",
        queues={"default": {"delivery_limit": 2}},
        worker_nodes=[{"name": "main", "queues": ["default"], "concurrency": 2}],
    )
    return shared


@pytest.fixture(scope="module")
def app(cluster: LocalCluster, folder: Path) -> Celery:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ATELIER_FOLDER", str(folder))
        own = runpy.run_path(str(SOURCE / "atelier.py"), run_name="atelier")["app"]
    return client.connect(own, path=cluster.home / "revoker.json", timeout=WAIT_TIMEOUT)


def test_arguments_results_and_errors_keep_their_types(cluster: LocalCluster, app: Celery) -> None:
    echo = app.tasks["atelier.echo"]
    sent = echo.delay(THIRD)
    assert sent.get(WAIT_TIMEOUT) == THIRD
    assert echo.apply_async([{1j}], serializer="literal").get(WAIT_TIMEOUT) == {1j}
    assert chord([echo.s(THIRD), echo.s(1j)])(echo.s()).get(WAIT_TIMEOUT) == [THIRD, 1j]
    assert app.tasks["atelier.fail"].delay(THIRD).get(WAIT_TIMEOUT, propagate=False).args == (THIRD,)
    # A script never unpickles.
    in_store = cluster.producer().AsyncResult(sent.id).result
    assert in_store == (None if cluster.model.result_backend == "app" else "Fraction(1, 3)")


def test_the_apps_limits_are_the_defaults_of_the_node(cluster: LocalCluster) -> None:
    command = " ".join(psutil.Process(cluster.pid_of("worker-main")).cmdline())
    assert "--time-limit 600 --max-tasks-per-child 50 " in command


def test_scripts_get_results_and_workers_reply_to_status(cluster: LocalCluster) -> None:
    script = cluster.producer()
    assert script.send_task("atelier.echo", [[1]]).get(WAIT_TIMEOUT) == [1]
    with pytest.raises(LookupError, match="tea"):
        script.send_task("atelier.fail", ["tea"]).get(WAIT_TIMEOUT)
    assert [node["name"] for node in cluster.healthy()["nodes"]] == ["main@localhost"]


def test_a_pickled_dead_letter_fails_its_chain_and_can_be_replayed(
    cluster: LocalCluster, app: Celery, folder: Path
) -> None:
    last = (app.tasks["atelier.reject"].s(THIRD) | app.tasks["atelier.echo"].s()).delay()
    eventually(last.failed, what="the rest of the chain fails", cluster=cluster)
    assert isinstance(last.parent.result, DeadLetterError)
    listed = json.loads(cluster.make("failed-list", "DEAD=1", "JSON=yes", "TASK=atelier.reject").stdout)[
        "failed"
    ]
    assert [queue["arguments"] for queue in listed] == ["(1/3,)"]
    (folder / last.parent.id).touch()
    cluster.make("failed-retry", "DEAD=1", f"ID={last.parent.id}")
    eventually(lambda: app.AsyncResult(last.id).result == THIRD, what="the chain finishes", cluster=cluster)


def test_a_stock_producer_gets_exact_results(cluster: LocalCluster, folder: Path, tmp_path: Path) -> None:
    cluster.make("producer-export", "NAME=web", f"OUT={tmp_path}/web")
    variables = dict(line.split("=", 1) for line in (tmp_path / "web/celery.env").read_text().splitlines())
    code = f"import atelier; assert atelier.echo.delay(1j).get({WAIT_TIMEOUT}) == 1j"
    variables["ATELIER_FOLDER"] = str(folder)
    subprocess.run([BIN / "python", "-B", "-c", code], cwd=SOURCE, env=variables, check=True)


def test_a_revoked_task_does_not_run(cluster: LocalCluster, app: Celery) -> None:
    call = app.tasks["atelier.echo"].s(THIRD)
    call.freeze().revoke()
    sent = call.apply_async(countdown=1)
    eventually(sent.ready, what="the task has a final state", cluster=cluster)
    assert sent.state == "REVOKED"


def test_a_standby_sends_tasks_only_after_it_takes_over(cluster: LocalCluster, tmp_path: Path) -> None:
    first, log = psutil.Process(cluster.pid_of("scheduler")), tmp_path / "log"

    def runs() -> int:
        return cluster.log_of_schedule("often").count("due task often")

    earlier = runs()
    eventually(lambda: runs() > earlier, what="the first scheduler is active", cluster=cluster)
    with log.open("w") as output:
        second = subprocess.Popen(
            first.cmdline(), env=first.environ(), cwd=first.cwd(), stdout=output, stderr=subprocess.STDOUT
        )
    try:
        eventually(lambda: "beat: Starting" in log.read_text(), what="the second scheduler waits")
        before = runs()
        eventually(lambda: runs() >= before + 2, what="the first scheduler keeps sending", cluster=cluster)
        assert "atelier.SharedScheduler" in log.read_text()
        assert "due task" not in log.read_text()
        with cluster.without("scheduler"):
            eventually(lambda: "due task often" in log.read_text(), what="the second scheduler takes over")
    finally:
        second.terminate()
        second.wait(WAIT_TIMEOUT)
    assert "Traceback" not in log.read_text()
