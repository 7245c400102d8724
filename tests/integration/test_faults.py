"""Nothing is lost: faults caused on purpose while tasks run."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
import uuid
from collections.abc import Iterator

import httpx
import psutil
import pytest
from celery import Celery, group
from celery.result import AsyncResult
from harness import ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime._builtin.drill import DRILL, key
from clusterkit.runtime._config.x_death import DEAD_LETTERS
from clusterkit.runtime.errors import DeadLetterError, NotAllowedError, PublishTimeoutError

#: Tasks sent while the broker restarts, at least.
MANY = 300


def begun(cluster: LocalCluster, app: Celery, queue: str, seconds: int) -> tuple[AsyncResult, int]:
    """Send a task; return it as soon as it runs, and its process.

    It notes down that it has begun. A busy worker node that is asked may answer when it is over.
    """
    run, store = uuid.uuid4().hex, operator_app(cluster.model).backend.client
    sent = app.send_task(DRILL, [run, seconds, 1_000 * seconds], queue=queue)
    (note,) = eventually(lambda: store.lrange(key(run), 0, 0), what="the task runs", cluster=cluster)
    return sent, int(json.loads(note)["pid"])


@pytest.fixture(autouse=True)
def _healthy_afterwards(cluster: LocalCluster) -> Iterator[None]:
    yield
    cluster.healthy()


@pytest.mark.core
def test_a_task_whose_pool_process_is_killed_completes(cluster: LocalCluster, app: Celery) -> None:
    result, process = begun(cluster, app, "default", 8)
    os.kill(process, signal.SIGKILL)
    assert result.get(timeout=WAIT_TIMEOUT) == 8


@pytest.mark.core
def test_a_task_that_kills_its_own_process_runs_again(app: Celery) -> None:
    assert "delivered again" in app.send_task("tasks.probes.crash", queue="default").get(timeout=WAIT_TIMEOUT)


@pytest.mark.core
def test_a_task_whose_worker_node_is_killed_completes_and_the_node_comes_back(
    cluster: LocalCluster, app: Celery
) -> None:
    main = psutil.Process(cluster.pid_of("worker-cpu"))
    result, _ = begun(cluster, app, "cpu", 8)
    for process in [main, *main.children(recursive=True)]:
        process.kill()
    assert result.get(timeout=WAIT_TIMEOUT) == 8
    assert cluster.pid_of("worker-cpu") != main.pid


def test_a_broker_restart_under_load_loses_nothing(cluster: LocalCluster, app: Celery) -> None:
    results: list[AsyncResult] = []
    restart = subprocess.Popen(
        ["make", "cluster-restart", f"CLUSTER={cluster.directory}", "SERVICE=rabbitmq"],
        cwd=ROOT,
        env=ENVIRONMENT,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    # While the broker is away a publish waits for it; afterwards there must be a good many tasks.
    while restart.poll() is None or len(results) < MANY:
        results.append(app.send_task("tasks.probes.echo", [len(results)], timeout=WAIT_TIMEOUT))
    assert restart.returncode == 0
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == list(range(len(results)))


@pytest.mark.core
def test_a_killed_broker_loses_no_confirmed_task(cluster: LocalCluster, app: Celery) -> None:
    control = operator_app(cluster.model).control
    assert control.ping(timeout=WAIT_TIMEOUT, limit=1), "a connection lies in the pool from here on"
    results = [app.send_task("tasks.probes.sleep", [0.05], queue="default") for _ in range(60)]
    cluster.kill_broker()
    assert all(result.get(timeout=WAIT_TIMEOUT) for result in results)
    assert control.ping(timeout=WAIT_TIMEOUT, limit=1), "which has died meanwhile, and is made anew"
    cluster.healthy()
    assert "SchedulingError" not in cluster.log_of_schedule()


@pytest.mark.core
def test_retries_and_delays_work_on_quorum_queues(cluster: LocalCluster, app: Celery) -> None:
    began = time.monotonic()
    delayed = app.send_task("tasks.probes.echo", ["later"], countdown=10)
    at_once = app.send_task("tasks.probes.echo", ["now"])
    assert at_once.get(timeout=WAIT_TIMEOUT) == "now"
    assert not delayed.ready(), "a delayed task must not hold up another"
    assert delayed.get(timeout=WAIT_TIMEOUT) == "later"
    assert time.monotonic() - began >= 10


def test_a_worker_restores_the_delay_binding_of_its_queue(cluster: LocalCluster, app: Celery) -> None:
    with operator_app(cluster.model).connection_for_write() as connection:
        connection.default_channel.queue_unbind("io", "celery", "#.io")
    cluster.make("cluster-restart", "SERVICE=worker-io")
    cluster.healthy()
    assert app.send_task("tasks.probes.echo", [1], queue="io", countdown=1).get(timeout=WAIT_TIMEOUT) == 1


@pytest.mark.core
def test_a_task_that_kills_its_process_each_time_ends_in_the_dead_letters(
    cluster: LocalCluster, app: Celery
) -> None:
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


@pytest.mark.core
def test_a_queue_nobody_declared_is_refused(app: Celery) -> None:
    with pytest.raises(NotAllowedError, match="Did you mean 'cpu'"):
        app.send_task("tasks.probes.echo", [1], queue="cpuu")


def test_a_publisher_gets_an_error_while_the_broker_holds_publishers_back(
    cluster: LocalCluster, app: Celery
) -> None:
    control = cluster.home / "bin" / "rabbitmqctl"
    normal = subprocess.run(
        [control, "-q", "environment", "--formatter", "json"], capture_output=True, text=True, check=True
    )
    watermark = json.loads(normal.stdout)["rabbit"]["vm_memory_high_watermark"]
    running = app.send_task("tasks.probes.sleep", [8], queue="default")
    subprocess.run([control, "-q", "set_vm_memory_high_watermark", "absolute", "1MB"], check=True)
    try:
        eventually(cluster.has_memory_alarm, what="there is an alarm")
        assert "alarm" in str(cluster.status()["problems"])
        began = time.monotonic()
        with pytest.raises(PublishTimeoutError, match="alarm"):
            app.send_task("tasks.probes.echo", [1], timeout=3)
        assert time.monotonic() - began < WAIT_TIMEOUT, "it does not wait as its app would"
        assert running.get(timeout=WAIT_TIMEOUT), "a worker goes on and its result arrives"
    finally:
        value = watermark if isinstance(watermark, (int, float)) else watermark.get("absolute", watermark)
        arguments = [str(value)] if isinstance(watermark, float) else ["absolute", str(value)]
        subprocess.run([control, "-q", "set_vm_memory_high_watermark", *arguments], check=True)
    assert app.send_task("tasks.probes.echo", [2]).get(timeout=WAIT_TIMEOUT) == 2, "tasks run again"


def test_a_publisher_of_a_broker_that_is_down_gets_an_error_in_time(
    cluster: LocalCluster, app: Celery
) -> None:
    with cluster.without("rabbitmq"):
        began = time.monotonic()
        with pytest.raises(PublishTimeoutError, match="cannot be reached"):
            app.send_task("tasks.probes.echo", [1], timeout=3)
        assert 2 < time.monotonic() - began < WAIT_TIMEOUT, "it does not wait as its app would"
    back = app.send_task("tasks.probes.echo", ["back"], timeout=WAIT_TIMEOUT)
    assert back.get(timeout=WAIT_TIMEOUT) == "back"


@pytest.mark.core
def test_a_chord_survives_the_death_of_its_workers(cluster: LocalCluster, app: Celery) -> None:
    header = group(app.signature("tasks.probes.sleep", [0.5], queue="cpu") for _ in range(8))
    pool = cluster.pool("cpu")
    result = (header | app.signature("tasks.probes.echo", queue="default")).apply_async()
    eventually(
        lambda: any(one.ready() for one in result.parent.results), what="the first of the header has ended"
    )
    for process in pool:
        process.kill()
    assert len(result.get(timeout=WAIT_TIMEOUT)) == 8


@pytest.mark.core
def test_a_warm_stop_lets_running_tasks_finish(cluster: LocalCluster, app: Celery) -> None:
    result, _ = begun(cluster, app, "io", 10)
    cluster.make("cluster-restart", "SERVICE=worker-io")
    assert result.ready(), "the restart waited for the running task"
    assert result.successful()


def test_the_scheduler_has_sent_its_task_and_missed_none_of_the_faults_above(cluster: LocalCluster) -> None:
    assert "SchedulingError" not in cluster.log_of_schedule()


def test_queues_can_be_seen_by_the_monitor_alone(cluster: LocalCluster) -> None:
    url = f"http://127.0.0.1:{cluster.model.ports.management}/api/overview"
    assert httpx.get(url, auth=("guest", "guest"), trust_env=False).status_code == 401
