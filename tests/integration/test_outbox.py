"""The transactional outbox delivers committed tasks although the broker or a relay is killed."""

from __future__ import annotations

import subprocess
import sys
import threading
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
import storeproject
from celery import chord, signature
from harness import ENVIRONMENT, WAIT_TIMEOUT, LocalCluster, eventually, suspended
from postgres import Postgres
from sqlalchemy import Engine, MetaData, create_engine, text
from storeproject import BANK

from clusterkit.extras.drills.executions import Store
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime import outbox
from clusterkit.runtime._builtin.drill import DRILL
from clusterkit.runtime.contract.store_keys import OUTBOX
from clusterkit.runtime.outbox.database import MESSAGES, add_tables
from clusterkit.runtime.outbox.relay import Relay

pytestmark = pytest.mark.redeploys(storeproject.SETTINGS)
Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, database: Postgres, writable: Path) -> LocalCluster:
    return storeproject.deploy(shared, database, writable)


@pytest.fixture
def start(cluster: LocalCluster, database: Postgres) -> Iterator[Start]:
    """A function that starts Python with the cluster and database configured; teardown kills it."""
    started: list[subprocess.Popen[bytes]] = []
    environment = {
        **ENVIRONMENT,
        "CLUSTERKIT_CONFIG": str(cluster.home / "client.json"),
        "DATABASE_URL": database.url,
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
def engine(cluster: LocalCluster, database: Postgres) -> Iterator[Engine]:
    """The database, with tables created by Django's migrations. SQLAlchemy must work with them too."""
    engine = create_engine(database.url.replace("postgres:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE payments (number INTEGER PRIMARY KEY)"))
    yield engine
    engine.dispose()


@pytest.mark.gate
def test_a_task_runs_if_and_only_if_its_transaction_was_committed(
    cluster: LocalCluster, start: Start, engine: Engine
) -> None:
    run = uuid.uuid4().hex
    store = Store(cluster.home / "operator.json", run)

    def paid() -> set[int]:
        with engine.connect() as connection:
            return set(connection.scalars(text("SELECT number FROM payments")))

    def done() -> set[int]:
        return {execution.number for execution in store.executions() if execution.end}

    def wait_for_new_payments() -> None:
        """Wait until a new payment from each of the two programs has been processed."""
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
    wait_for_new_payments()
    other = start("-m", "clusterkit.runtime.outbox", "django")

    cluster.kill_broker()
    before = len(paid())
    eventually(lambda: len(paid()) > before + 20, what="payments are made while there is no broker")
    wait_for_new_payments()

    psutil.Process(cluster.pid_of("outbox")).kill()  # either the restarted relay or the other one takes over
    wait_for_new_payments()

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


def test_unroutable_messages_do_not_block_the_others(
    cluster: LocalCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    operator = operator_app(cluster.model)  # may publish with any routing key, even an unroutable one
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

    def stored() -> set[str]:
        with engine.connect() as connection:
            return set(connection.scalars(text(f"SELECT task_id FROM {MESSAGES}")))

    stop = threading.Event()
    relay = threading.Thread(target=Relay(operator, engine, stop).run)
    relay.start()
    try:
        held = {results.pop(5).id, results.pop(3).id}
        for result in results:
            result.get(timeout=WAIT_TIMEOUT)
        # A task can finish before the relay has deleted its row.
        eventually(lambda: stored() == held, what="only the unroutable messages are left")
    finally:
        stop.set()
        relay.join()
        engine.dispose()
    assert all(task_id in caplog.text for task_id in held)


def test_reports_a_frozen_relay(cluster: LocalCluster) -> None:
    cluster.healthy()
    with suspended([psutil.Process(cluster.pid_of("outbox"))]):
        operator_app(cluster.model).backend.client.pexpire(OUTBOX, 1)  # instead of waiting 60 s
        cluster.wait_for_problems("no outbox relay is reporting the backlog")
    cluster.healthy()
