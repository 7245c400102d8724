"""A Django project on PostgreSQL: migrations, transactions, reconnection and the database scheduler."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import psycopg
import pytest
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from clusterkit.ops.remote import session
from clusterkit.runtime.monitor import timetable
from tests.support.clusters import storeproject
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.servers.postgres import Postgres

pytestmark = pytest.mark.redeploys(storeproject.SETTINGS)
WAYS = ["async API", "to_thread"]
#: `CELERY_CLUSTERKIT_DB_CONNECTIONS` in the project's settings.
CONNECTIONS = 4


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, database: Postgres, writable: Path) -> LocalCluster:
    return storeproject.deploy(shared, database, writable)


def run(app: Celery, task: str, *arguments: Any) -> Any:
    return app.send_task(f"orders.tasks.{task}", arguments).get(timeout=WAIT_TIMEOUT)


@pytest.mark.usefixtures("cluster")
def test_creates_writable_directories(writable: Path) -> None:
    assert (writable / "reports" / "daily").is_dir()


def test_tasks_run_in_the_apps_folder(app: Celery) -> None:
    assert "execute_from_command_line" in run(app, "read", "manage.py")


@pytest.mark.gate
def test_task_is_sent_on_commit_and_results_are_copied_to_the_database(app: Celery) -> None:
    run(app, "place", "tea")
    with pytest.raises(ValueError, match="nothing"):
        run(app, "place", "nothing")
    eventually(lambda: run(app, "shipped") == ["tea"], what="the order is shipped")

    def listed() -> list[list[str]]:
        return sorted(record for record in run(app, "results") if record[0] in {"place", "ship"})

    eventually(lambda: len(listed()) >= 3, what="the results are copied")  # `ship` commits before it returns
    assert listed() == [["place", "FAILURE"], ["place", "SUCCESS"], ["ship", "SUCCESS"]]


def test_tasks_succeed_after_a_database_restart(app: Celery, database: Postgres) -> None:
    def work() -> None:
        """Run enough tasks at once that every pool process uses its database connection."""
        for sent in [app.send_task("orders.tasks.shipped") for _ in range(20)]:
            assert "tea" in sent.get(timeout=WAIT_TIMEOUT)
        for sent in [app.send_task("orders.tasks.acount", [how]) for how in WAYS * 5]:
            assert sent.get(timeout=WAIT_TIMEOUT)

    if not run(app, "shipped"):  # the test above belongs to another tier
        run(app, "place", "tea")
        eventually(lambda: run(app, "shipped"), what="the order is shipped")
    work()
    database.stop()
    database.start()
    work()


@pytest.mark.gate
def test_a_chord_in_the_database_finishes_although_a_header_task_ran_twice(
    cluster: LocalCluster, app: Celery, database: Postgres, tmp_path: Path
) -> None:
    node, runs = cluster.running_slot("worker-main"), tmp_path / "runs"
    with cluster.without(node), closing(Workers(cluster, "default", tmp_path, "chordapp")) as workers:
        workers.file = replace(workers.file, app_backend=True)
        variables = {"CLUSTERKIT_APP": "chordapp:app", "DATABASE_URL": database.url}
        workers.wait_until_ready(workers.launch(ENTRY, "--concurrency", "2", **variables))
        app.send_task("start", queue="default")
        eventually(lambda: "body=3" in runs.read_text(), what="the body runs")
        eventually(lambda: "slow=2" in runs.read_text(), what="its sender ends")
        expected = {"opening": 2, "twice=1": 2, "slow=2": 1, "closing": 2, "body": 1}
        assert {name: runs.read_text().count(name) for name in expected} == expected
        sessions = {tuple(line.split()) for line in (tmp_path / "sessions").read_text().splitlines()}
        assert len(dict(sessions)) == len(sessions), "two processes have shared a database connection"
    cluster.healthy()


def test_database_schedule_recovers_from_a_last_run_in_the_future(cluster: LocalCluster, app: Celery) -> None:
    with cluster.without("scheduler"):
        run(app, "repeat_from_tomorrow", "cocoa")
    cluster.log_of_schedule("repeat cocoa")
    run(app, "stop_repeating", "cocoa")


def test_database_schedule_is_listed_and_runs_on_request(cluster: LocalCluster, app: Celery) -> None:
    run(app, "repeat", "juice", 3_600)
    with session.store(cluster.model) as store:

        def ran() -> dict[str, Any] | None:
            entries = {entry["name"]: entry for entry in timetable.read(store)["entries"]}
            return (
                entries["repeat juice"]
                if entries.get("repeat juice", {}).get("outcome") == "SUCCESS"
                else None
            )

        before = eventually(ran, what="the overdue entry has run", cluster=cluster, every=0.5)
        task_id = timetable.run(store, "repeat juice", WAIT_TIMEOUT)
        after = eventually(ran, what="it has run again", cluster=cluster, every=0.5)
        rules = {entry["name"]: entry["rule"] for entry in timetable.read(store)["entries"]}
    run(app, "stop_repeating", "juice")
    assert (rules["repeat juice"], rules["celery.backend_cleanup"]) == ("every hour", "at 04:00 every day")
    assert before["last_id"] != after["last_id"] == task_id
    assert before["next_run"] == after["next_run"] != ""


@pytest.mark.gate
def test_standby_scheduler_takes_over_the_database_schedule(
    cluster: LocalCluster, app: Celery, tmp_path: Path
) -> None:
    supervisorctl = str(cluster.home / "bin" / "supervisorctl")
    first = psutil.Process(cluster.pid_of("scheduler"))
    log = tmp_path / "log"
    with log.open("w") as output:
        second = subprocess.Popen(
            first.cmdline(), env=first.environ(), cwd=first.cwd(), stdout=output, stderr=subprocess.STDOUT
        )
    try:
        eventually(lambda: "beat: Starting" in log.read_text(), what="the second scheduler waits")
        run(app, "repeat", "coffee", 3_600)
        cluster.log_of_schedule("repeat coffee")
        subprocess.run([supervisorctl, "stop", "scheduler"], check=True)
        run(app, "repeat", "milk", 3_600)
        eventually(lambda: "due task repeat milk" in log.read_text(), what="the second one takes over")
        assert "repeat coffee" not in log.read_text(), "it has run"
    finally:
        second.terminate()
        second.wait(WAIT_TIMEOUT)
        subprocess.run([supervisorctl, "start", "scheduler"], check=True)


@pytest.fixture(scope="module")
def asyncio_node(
    cluster: LocalCluster, database: Postgres, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Workers]:
    """A worker with the asyncio pool, in place of the cluster's node. Its sessions are named `asyncio`."""
    source = cluster.directory.with_name("store")
    with (
        cluster.without(cluster.running_slot("worker-main")),
        closing(Workers(cluster, "default", tmp_path_factory.mktemp("django"))) as workers,
    ):
        name = workers.launch(
            ENTRY,
            *("--pool", "custom", "--concurrency", "20"),
            CELERY_CUSTOM_WORKER_POOL="clusterkit.runtime.worker.execute.asyncio_pool:TaskPool",
            CLUSTERKIT_APP="store",
            PYTHONPATH=str(source),
            DJANGO_SETTINGS_MODULE="store.settings",
            DATABASE_URL=database.url,
            SECRET_KEY="of a test",
            PGAPPNAME="asyncio",
        )
        workers.wait_until_ready(name)
        yield workers
    cluster.healthy()


@pytest.fixture
def admin(database: Postgres) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(database.url, autocommit=True) as connection:
        yield connection


def sessions(admin: psycopg.Connection[Any], column: str = "wait_event") -> list[Any]:
    query = f"SELECT {column} FROM pg_stat_activity WHERE application_name = 'asyncio'"
    return [value for (value,) in admin.execute(query)]


@pytest.mark.gate
@pytest.mark.usefixtures("asyncio_node")
@pytest.mark.parametrize("how", WAYS)
def test_async_tasks_survive_the_loss_of_a_database_session(
    app: Celery, admin: psycopg.Connection[Any], how: str
) -> None:
    for _ in range(3):
        assert run(app, "acount", how) >= 0
        sessions(admin, "pg_terminate_backend(pid)")
    run(app, "acount", how)
    eventually(lambda: not sessions(admin), what="the task's connection is closed")


def test_async_tasks_query_in_parallel_up_to_the_limit_of_connections(
    app: Celery, admin: psycopg.Connection[Any], asyncio_node: Workers, tmp_path: Path
) -> None:
    def wait_for_lock(number: int) -> Any:
        sent = app.send_task("orders.tasks.wait_for_lock", [1, str(tmp_path / str(number))])
        eventually((tmp_path / str(number)).exists, what="the task has started")
        return sent

    admin.execute("SELECT pg_advisory_lock(1)")
    sent = [wait_for_lock(number) for number in range(CONNECTIONS - 1)]
    assert run(app, "acount", "async API") >= 0, "slow queries do not delay another task"

    sent.append(wait_for_lock(len(sent)))
    eventually(lambda: sessions(admin) == ["advisory"] * CONNECTIONS, what="each task has its own session")
    sent.append(wait_for_lock(len(sent)))
    with pytest.raises(SoftTimeLimitExceeded):
        app.send_task("orders.tasks.acount", ["async API"], soft_time_limit=1).get(timeout=WAIT_TIMEOUT)
    line = f"[{sent[-1].id}] waits for a database connection"
    eventually(lambda: line in asyncio_node.log(*asyncio_node.nodes), what="the wait is logged")
    assert sessions(admin).count("advisory") == CONNECTIONS

    admin.execute("SELECT pg_advisory_unlock(1)")
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == [1] * len(sent)
    eventually(lambda: not sessions(admin), what="all connections are closed")
