"""Tasks that belong to a transaction, while whatever is between the database and the worker is killed."""

from __future__ import annotations

import subprocess
import sys
import threading
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
from celery import chord, signature
from harness import ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually
from postgres import Postgres, postgres
from sqlalchemy import Engine, MetaData, create_engine, text

from clusterkit.ops.drills.executions import Store
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime import outbox
from clusterkit.runtime._builtin.drill import DRILL
from clusterkit.runtime.outbox.database import MESSAGES, add_tables
from clusterkit.runtime.outbox.relay import Relay

BANK = ROOT / "tests" / "apps" / "bank"
Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    with postgres() as server:
        yield server


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, server: Postgres) -> LocalCluster:
    """A cluster with a relay of its own, which works with SQLAlchemy."""
    shared.ensure_deployed(
        celery_app="bank",
        app_source=str(BANK),
        environment={"DATABASE_URL": server.url},
        outbox="bank:engine",
        queues={"default": {}},
        worker_nodes=[{"name": "main", "queues": ["default"], "concurrency": 2}],
    )
    return shared


@pytest.fixture
def start(cluster: LocalCluster, server: Postgres) -> Iterator[Start]:
    """Start Python programs that know cluster and database; what still runs is killed in the end."""
    started: list[subprocess.Popen[bytes]] = []
    environment = {
        **ENVIRONMENT,
        "CLUSTERKIT_CONFIG": str(cluster.home / "client.json"),
        "DATABASE_URL": server.url,
        "DJANGO_SETTINGS_MODULE": "bank",
        "PYTHONPATH": str(BANK),
    }

    def start(*arguments: str) -> subprocess.Popen[bytes]:
        started.append(subprocess.Popen([sys.executable, *arguments], env=environment))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


@pytest.fixture
def database(start: Start, server: Postgres) -> Iterator[Engine]:
    """The database, with the tables that Django's migrations make: SQLAlchemy has to work with them, too."""
    engine = create_engine(server.url.replace("postgres:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE payments (number INTEGER PRIMARY KEY)"))
    assert start("-m", "django", "migrate", "--verbosity", "0").wait() == 0
    yield engine
    engine.dispose()


def test_a_task_runs_if_and_only_if_its_transaction_was_committed(
    cluster: LocalCluster, start: Start, database: Engine
) -> None:
    run = uuid.uuid4().hex
    store = Store(cluster.home / "operator.json", run)

    def paid() -> set[int]:
        with database.connect() as connection:
            return set(connection.scalars(text("SELECT number FROM payments")))

    def done() -> set[int]:
        return {execution.number for execution in store.executions() if execution.end}

    def goes_on() -> None:
        """Wait until payments that come from now on, of both programs, are done."""
        before = paid()
        eventually(
            lambda: {number // 100_000 for number in done() - before} == {1, 2},
            what="new payments are done",
            cluster=cluster,
        )

    programs = [
        start(str(BANK / "payments.py"), "sqlalchemy", run, "100000"),
        start(str(BANK / "payments.py"), "django", run, "200000"),
    ]
    goes_on()
    other = start("-m", "clusterkit.runtime.outbox", "django")

    cluster.kill_broker()
    before = len(paid())
    eventually(lambda: len(paid()) > before + 20, what="payments are made while there is no broker")
    goes_on()

    psutil.Process(cluster.pid_of("outbox")).kill()  # whichever relay takes over, it or the other
    goes_on()

    for program in programs:
        program.kill()
        program.wait()
    with cluster.without("outbox"):
        committed = paid()
        eventually(lambda: done() >= committed, what="all payments are done", cluster=cluster)
        assert done() == committed
        other.terminate()
        assert other.wait() == 0
    cluster.healthy()


def test_what_cannot_be_sent_holds_up_nothing_else(
    cluster: LocalCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    operator = operator_app(cluster.model)  # may send anywhere, also where no queue is
    engine = create_engine(f"sqlite:///{tmp_path}/database")
    metadata = MetaData()
    add_tables(metadata)
    metadata.create_all(engine)
    with engine.begin() as connection:
        calls = [
            signature(DRILL, args=(uuid.uuid4().hex, number), app=operator, immutable=True)
            for number in range(20)
        ]
        results = [outbox.add(call, connection) for call in [*calls, chord(calls[:2], calls[2])]]
        for result, change in ((results[3], "exchange = 'gone'"), (results[5], "routing_key = 'gone'")):
            connection.execute(text(f"UPDATE {MESSAGES} SET {change} WHERE task_id = :id"), {"id": result.id})
    ended = threading.Event()
    relay = threading.Thread(target=Relay(operator, engine, ended).run)
    relay.start()
    try:
        held = {results.pop(5).id, results.pop(3).id}
        for result in results:
            result.get(timeout=WAIT_TIMEOUT)
        with engine.connect() as connection:
            assert set(connection.scalars(text(f"SELECT task_id FROM {MESSAGES}"))) == held
    finally:
        ended.set()
        relay.join()
        engine.dispose()
    assert all(task_id in caplog.text for task_id in held)
