"""With `priority_order: redis`, every producer reverses a priority once, and tasks see the app's number."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from celery.beat import ScheduleEntry, Scheduler

from clusterkit.ops.health import checks
from clusterkit.ops.inventory.model import Producer
from clusterkit.ops.queues import dead_letters
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.priority_order import HEADER
from clusterkit.runtime.core.config import capabilities
from clusterkit.runtime.core.publish.frames import captured
from clusterkit.runtime.executor import ClusterExecutor
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, Selection
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.stock import stockcelery

pytestmark = pytest.mark.live_services()
LIVE = {"priority_order": "redis"}
#: No worker consumes it.
PARKED = "io"
EXPORTED = """
from celery import Celery

app = Celery()
app.conf.update(broker_transport_options={"priority_steps": list(range(10))}, task_default_priority=5)
app.send_task("urgent", queue="io", priority=2)
app.send_task("by name", queue="io")

@app.task(name="default")
def default(): ...

default.apply_async(queue="io")
"""


def parked(cluster: LocalCluster, number: int) -> dict[str, tuple[int, int]]:
    """Remove the parked messages. Return task name -> the priority for the task, and that for the broker."""
    return {
        message.headers["task"]: (message.headers[HEADER], message.priority)
        for message in cluster.take(PARKED, number)
    }


@pytest.fixture(scope="module")
def workers(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    folder = tmp_path_factory.mktemp("workers")
    with contextlib.closing(Workers(cluster, "default", folder, "priorityapp")) as made:
        made.wait_until_ready(made.launch(ENTRY, "--concurrency=1", CLUSTERKIT_APP="priorityapp:app"))
        yield made


def test_the_broker_delivers_a_lower_number_first(cluster: LiveCluster, app: Celery) -> None:
    submit_many("late", range(40), app=app, queue=PARKED, priority=7)
    submit_many("urgent", range(20), app=app, queue=PARKED, priority=3)
    order = [message.headers["task"] for message in cluster.take(PARKED, 60)]
    # With two levels, every third delivery has the lower one.
    within = {0: 60, 2: 31, 32: 20}[capabilities.of(cluster.shared.version).priorities]
    assert order[:within].count("urgent") == 20
    (note,) = checks.priority_notes(cluster.model, {"tasks": {}})
    assert note.startswith(f"priority_order: on RabbitMQ {cluster.shared.version}, ")


def test_every_producer_keeps_the_order_of_redis(cluster: LiveCluster, app: Celery, tmp_path: Path) -> None:
    app.send_task("unset", queue=PARKED)
    app.send_task("between steps", queue=PARKED, priority=5)
    app.send_task("too high", queue=PARKED, priority=200)
    submit_many("bulk", [1, 2], app=app, queue=PARKED, priority=7)
    assert parked(cluster, 5) == {
        "unset": (0, 9),
        "between steps": (5, 6),
        "too high": (200, 0),
        "bulk": (7, 3),
    }

    with captured(app) as messages:
        app.send_task("saved", queue=PARKED, priority=3)
    assert [(message.content.headers[HEADER], message.content.priority) for message in messages] == [(3, 6)]

    executor = ClusterExecutor(app=app, queue=PARKED)
    try:
        executor.submit(parked, 1)  # type: ignore[call-arg]  # no worker runs it
        assert parked(cluster, 1) == {"clusterkit.call": (0, 9)}
    finally:
        executor.shutdown(cancel_futures=True)

    with join(configure(Celery("beat", set_as_current=False)), cluster.file("scheduler")) as beat:
        scheduler = Scheduler(beat, lazy=True)
        options = {"queue": PARKED, "priority": 6}
        entry = ScheduleEntry("entry", "periodic", schedule=60, options=options, app=beat)
        scheduler.apply_async(entry, producer=scheduler.producer, advance=False)
        scheduler.connection.release()
    assert parked(cluster, 1) == {"periodic": (6, 3)}

    stockcelery.export(Producer(name="web"), cluster.file("producer"), tmp_path)
    stockcelery.run(EXPORTED, tmp_path)
    assert parked(cluster, 3) == {"urgent": (2, 7), "by name": (0, 9), "default": (5, 4)}


@pytest.mark.gate
@pytest.mark.usefixtures("workers")
def test_tasks_see_and_pass_on_the_callers_priority(cluster: LocalCluster, app: Celery) -> None:
    calls: list[tuple[int | None, dict[str, Any]]] = [(None, {}), (7, {}), (2, {"retries": 2})]
    sent = [app.send_task("show", kwargs=kwargs, priority=priority) for priority, kwargs in calls]
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == [[0, 0], [7, 7], [2, 2]]

    app.send_task("pass_on", priority=2)
    assert parked(cluster, 4) == {"inherited": (2, 7), "demoted": (3, 6), "own": (8, 1), "pass_on": (2, 7)}

    failed = app.send_task("fail", priority=3)
    eventually(lambda: cluster.waiting(FAILED), what="the failed task is kept")
    selection = Selection((failed.id,), source=FAILURES)
    dead_letters.replay(cluster.model, selection, to=PARKED, force=True, report=print)
    assert parked(cluster, 1) == {"fail": (3, 6)}
