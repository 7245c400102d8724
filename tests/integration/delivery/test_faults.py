"""No task is lost when faults are injected while tasks run."""

from __future__ import annotations

import json
import os
import signal
import time
import uuid
from collections.abc import Iterator

import psutil
import pytest
from celery import Celery, Signature, chord
from celery.result import AsyncResult

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.bulk import SubmissionTimeoutError, submit_many
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.core.builtin.drill import DRILL, key
from clusterkit.runtime.core.publish.pipeline import Pipeline
from clusterkit.runtime.errors import DeadLetterError, NotAllowedError, PublishTimeoutError
from tests.support.clusters.workers import vacated
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually, http_get, kill


def start_task(cluster: LocalCluster, app: Celery, queue: str, seconds: int) -> tuple[AsyncResult, int]:
    """Send a task and wait until it starts; return its result and the pid of its process.

    Reads the task's own start record, because a busy node may answer `inspect` only after the task finishes.
    """
    run, store = uuid.uuid4().hex, operator_app(cluster.model).backend.client
    sent = app.send_task(DRILL, [run, seconds, 1_000 * seconds], queue=queue)
    (record,) = eventually(lambda: store.lrange(key(run), 0, 0), what="the task runs", cluster=cluster)
    return sent, int(json.loads(record)["pid"])


@pytest.fixture(autouse=True)
def _healthy_afterwards(cluster: LocalCluster) -> Iterator[None]:
    yield
    cluster.healthy()


@pytest.mark.gate
def test_a_task_whose_pool_process_is_killed_completes(cluster: LocalCluster, app: Celery) -> None:
    result, process = start_task(cluster, app, "default", 8)
    os.kill(process, signal.SIGKILL)
    assert result.get(timeout=WAIT_TIMEOUT) == 8


@pytest.mark.gate
def test_task_completes_and_node_restarts_after_the_node_is_killed(
    cluster: LocalCluster, app: Celery
) -> None:
    main = psutil.Process(cluster.pid_of("worker-cpu"))
    result, _ = start_task(cluster, app, "cpu", 8)
    kill([main, *main.children(recursive=True)])
    assert result.get(timeout=WAIT_TIMEOUT) == 8
    assert cluster.pid_of("worker-cpu") != main.pid


@pytest.mark.gate
def test_a_killed_broker_loses_no_confirmed_task(cluster: LocalCluster, app: Celery) -> None:
    control = operator_app(cluster.model).control
    assert control.ping(timeout=WAIT_TIMEOUT, limit=1), "a connection lies in the pool from here on"
    results = [app.send_task("tasks.probes.sleep", [0.05], queue="default") for _ in range(60)]

    def header() -> Iterator[Signature]:
        for number in range(400):
            if number == 300:
                cluster.kill_broker()
            yield app.signature("tasks.probes.echo", [number], queue="default")

    body = chord(header(), app.signature("tasks.probes.echo", queue="default")).delay()
    assert body.get(timeout=WAIT_TIMEOUT) == [*range(400)]
    assert all(result.get(timeout=WAIT_TIMEOUT) for result in results)
    cluster.healthy()  # the tasks may have finished before the broker died
    assert control.ping(timeout=WAIT_TIMEOUT, limit=1), "the dead connection was not reopened"
    assert "SchedulingError" not in cluster.log_of_schedule()


def test_killed_broker_loses_no_submitted_task(cluster: LocalCluster, app: Celery) -> None:
    killed: list[int] = []

    def kill_once(confirmed: int, _sent: int) -> None:
        if confirmed > 2_000 and not killed:
            cluster.kill_broker()
            killed.append(confirmed)

    with vacated(cluster, "io"):
        submission = submit_many(
            "tasks.probes.echo",
            range(5_000),
            app=app,
            queue="io",
            timeout=WAIT_TIMEOUT,
            window=500,
            on_progress=kill_once,
        )
        found = [message.headers["id"] for message in cluster.take("io", 5_000)]
    assert killed
    assert submission.confirmed == 5_000
    assert set(found) == {submission.id(number) for number in range(5_000)}
    assert len(found) - 5_000 <= 500, "at most a window was sent twice"


@pytest.mark.gate
def test_retries_and_delays_work_on_quorum_queues(cluster: LocalCluster, app: Celery) -> None:
    started = time.monotonic()
    delayed = app.send_task("tasks.probes.echo", ["later"], countdown=10)
    at_once = app.send_task("tasks.probes.echo", ["now"])
    assert at_once.get(timeout=WAIT_TIMEOUT) == "now"
    assert not delayed.ready(), "a delayed task must not hold up another"
    assert delayed.get(timeout=WAIT_TIMEOUT) == "later"
    assert time.monotonic() - started >= 10


def test_a_worker_restores_the_delay_binding_of_its_queue(cluster: LocalCluster, app: Celery) -> None:
    with operator_app(cluster.model).connection_for_write() as connection:
        connection.default_channel.queue_unbind("io", "celery", "#.io")
    cluster.make("cluster-restart", "SERVICE=worker-io")
    cluster.healthy()
    assert app.send_task("tasks.probes.echo", [1], queue="io", countdown=1).get(timeout=WAIT_TIMEOUT) == 1
    sources = {binding["source"] for binding in cluster.broker().declared()["bindings"]}
    assert "celery_delayed_delivery" not in sources, "the worker leads no task past the due queues"


@pytest.mark.gate
def test_task_that_always_kills_its_process_is_dead_lettered(cluster: LocalCluster, app: Celery) -> None:
    dead = cluster.waiting(DEAD_LETTERS)
    sent = app.send_task("tasks.probes.crash", kwargs={"again": True}, queue="io")
    eventually(
        lambda: cluster.waiting(DEAD_LETTERS) == dead + 1,
        what="the poison task is in the dead letters",
        cluster=cluster,
        every=0.5,
    )
    with pytest.raises(DeadLetterError, match="delivery limit reached"):
        sent.get(timeout=WAIT_TIMEOUT)
    assert app.send_task("tasks.probes.echo", [1], queue="io").get(timeout=WAIT_TIMEOUT) == 1


@pytest.mark.gate
def test_refuses_an_undeclared_queue(app: Celery) -> None:
    with pytest.raises(NotAllowedError, match="Did you mean 'cpu'"):
        app.send_task("tasks.probes.echo", [1], queue="cpuu")


@pytest.fixture
def untimed_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start the timeout of `submit_many` once it has connected, which takes seconds on a busy machine."""
    connect = Pipeline._connect

    def connect_untimed(pipeline: Pipeline) -> None:
        pipeline._progress_at += WAIT_TIMEOUT
        connect(pipeline)
        pipeline._progress_at = time.monotonic()

    monkeypatch.setattr(Pipeline, "_connect", connect_untimed)


@pytest.mark.gate
@pytest.mark.usefixtures("untimed_handshake")
def test_publish_times_out_during_a_memory_alarm(cluster: LocalCluster, app: Celery) -> None:
    running = app.send_task("tasks.probes.sleep", [8], queue="default")
    with cluster.memory_alarm():
        assert "alarm" in str(cluster.status()["problems"])
        started = time.monotonic()
        with pytest.raises(PublishTimeoutError, match="alarm"):
            app.send_task("tasks.probes.echo", [1], timeout=3)
        assert time.monotonic() - started < WAIT_TIMEOUT, "it does not wait as its app would"
        assert running.get(timeout=WAIT_TIMEOUT), "a worker goes on and its result arrives"

        started = time.monotonic()
        with pytest.raises(SubmissionTimeoutError, match="alarm") as late:
            submit_many(
                "tasks.probes.echo", iter(range(1_000_000)), app=app, queue="io", window=50, timeout=3
            )
        assert time.monotonic() - started < 60, "it does not wait as its app would"
        submission = late.value.submission
        assert submission.confirmed == 0
        assert submission.unknown == tuple(range(50)), "it took no more than a window from the iterable"
    assert submit_many("tasks.probes.echo", [1], app=app, queue="io").confirmed, "it goes on"
    assert app.send_task("tasks.probes.echo", [2]).get(timeout=WAIT_TIMEOUT) == 2, "tasks run again"


def test_publish_times_out_while_the_broker_is_down(cluster: LocalCluster, app: Celery) -> None:
    with cluster.without("rabbitmq"):
        started = time.monotonic()
        with pytest.raises(PublishTimeoutError, match="cannot be reached"):
            app.send_task("tasks.probes.echo", [1], timeout=3)
        assert 2 < time.monotonic() - started < WAIT_TIMEOUT, "it does not wait as its app would"
    back = app.send_task("tasks.probes.echo", ["back"], timeout=WAIT_TIMEOUT)
    assert back.get(timeout=WAIT_TIMEOUT) == "back"


def test_management_api_rejects_the_guest_user(cluster: LocalCluster) -> None:
    url = f"http://127.0.0.1:{cluster.model.ports.management}/api/overview"
    assert http_get(url, ("guest", "guest")).status_code == 401
