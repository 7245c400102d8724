"""The inventory key `keep_db_connections`, on PostgreSQL and on every pool."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest
import storeproject
from celery import Celery
from findingsof import subjects
from harness import WAIT_TIMEOUT, LocalCluster, eventually
from postgres import Postgres, postgres
from workers import ENTRY, Workers

from clusterkit.ops.config import cluster_files
from clusterkit.ops.state.credentials import secrets

SETTINGS = storeproject.SETTINGS
#: The connections that a process of `connectionapp` keeps.
SIZES = {"age": 1, "pool": 6}
#: The prefixes of the tasks' names. They select the `async def` variants.
PREFIXES = {"prefork": ["", "async."], "custom": ["", "async.", "to_thread."]}
Start = Callable[..., None]


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, database: Postgres, writable: Path) -> Iterator[LocalCluster]:
    storeproject.deploy(shared, database, writable)
    with shared.without(shared.running_slot("worker-main")):
        yield shared
    shared.healthy()


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    """A second server, so that its restarts do not disturb the cluster's scheduler."""
    with postgres() as own:
        yield own


@pytest.fixture
def start(cluster: LocalCluster, server: Postgres, tmp_path: Path) -> Iterator[Start]:
    def launch(pool: str, kept: str, **variables: str) -> None:
        name = workers.launch(
            ENTRY,
            *("--pool", pool, "--concurrency", "1"),
            CELERY_CUSTOM_WORKER_POOL="clusterkit.runtime._worker.execute.asyncio_pool:TaskPool",
            CLUSTERKIT_APP="connectionapp:app",
            DATABASE_URL=server.url,
            KEPT=kept,
            PGAPPNAME="worker",
            **variables,
        )
        workers.wait_until_ready(name)

    model = cluster.model.model_copy(update={"keep_db_connections": True})
    with closing(Workers(cluster, "default", tmp_path, "connectionapp")) as workers:
        workers.file = replace(cluster_files.cluster_file(model, secrets.of(model), "worker"), traces="")
        eventually(lambda: not sessions(server), what="the previous test's sessions have ended")
        yield launch


def run(app: Celery, task: str, *arguments: Any) -> Any:
    return app.send_task(task, arguments, queue="default").get(timeout=WAIT_TIMEOUT)


def sessions(server: Postgres, condition: str = "true") -> set[int]:
    query = f"SELECT pid FROM pg_stat_activity WHERE application_name = 'worker' AND {condition}"
    with psycopg.connect(server.url, autocommit=True) as admin:
        return {pid for (pid,) in admin.execute(query)}


def test_recommends_the_key_to_a_project_with_conn_max_age(cluster: LocalCluster) -> None:
    release = (cluster.home / "releases" / "current").resolve()
    (file,) = release.glob(f"{release.name}*.json")
    manifest = json.loads(file.read_text())
    assert subjects("db-connections-not-kept", cluster.model, manifest) == ["DATABASES['default']"]


@pytest.mark.parametrize(
    ("pool", "kept"),
    [
        *((pool, "age") for pool in ("prefork", "solo", "threads", "gevent", "eventlet", "custom")),
        *((pool, "pool") for pool in ("prefork", "gevent", "custom")),
    ],
)
def test_tasks_keep_their_connection_but_no_transaction_and_survive_a_restart(
    app: Celery, start: Start, server: Postgres, pool: str, kept: str
) -> None:
    start(pool, kept)
    for prefix in PREFIXES.get(pool, [""]):
        session = f"{prefix}session"
        assert len({run(app, session) for _ in range(SIZES[kept] + 2)}) <= SIZES[kept]
        assert run(app, session, "brief") != run(app, session, "brief"), "its CONN_MAX_AGE is 0"

        for _ in range(SIZES[kept] + 1):
            assert run(app, f"{prefix}change_session") == ['"$user", public', "Asia/Tokyo", "done"]
        eventually(lambda: not sessions(server, "pid IN (SELECT pid FROM pg_locks)"), what="no lock is left")
        streamed = run(app, f"{prefix}stream")
        assert streamed not in {run(app, session) for _ in range(SIZES[kept])}

        for how in ("atomic", "manual", "raw", "driver"):
            run(app, f"{prefix}leave_open", how)
            eventually(
                lambda: not sessions(server, "state <> 'idle'"), what=f"the {how} transaction has ended"
            )
            assert not run(app, f"{prefix}is_in_transaction")
        assert run(app, f"{prefix}call_eagerly") == 0, "an eager task leaves its caller's transaction alone"

        eventually(lambda: len(sessions(server)) >= SIZES[kept], what="connections are open and idle")
        server.stop()
        server.start()
        assert run(app, session) in sessions(server)


@pytest.mark.parametrize("kept", SIZES)
def test_no_kept_connection_crosses_a_fork(app: Celery, start: Start, server: Postgres, kept: str) -> None:
    start("prefork", kept, CONNECT_IN_MAIN="1")
    eventually(lambda: len(sessions(server)) == SIZES[kept], what="the main process has connected")
    of_main = sessions(server)

    run(app, "exit")
    assert run(app, "shared_sockets") == []
    assert run(app, "session") not in of_main

    before, of_child, after = run(app, "fork")
    assert before == after != of_child
    assert of_main <= sessions(server), "no process has ended the sessions of its parent"
