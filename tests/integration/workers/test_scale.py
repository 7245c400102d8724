"""Resizing under load, warm shutdowns and timeouts: no task is lost or runs twice concurrently.

These tests change the sizes of nodes, so they run last on the `everypool` cluster (tests/conftest.py).
"""

from __future__ import annotations

import contextlib
import functools
import json
import subprocess
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import pytest
from celery import Celery
from celery.result import AsyncResult

from clusterkit.ops.cli import views
from clusterkit.ops.health import status
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.core.builtin.drill import DRILL, key
from tests.support.clusters import everypool
from tests.support.clusters.workers import ENTRY, Workers, vacated
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually, suspended

SETTINGS = everypool.SETTINGS
pytestmark = [pytest.mark.redeploys(SETTINGS), pytest.mark.last]
#: The first is the prefork node `default`.
NODES = SETTINGS["worker_nodes"]


@dataclass
class Load:
    """Numbered tasks that record their start and end times, independently of Celery."""

    cluster: LocalCluster
    app: Celery
    id: str = field(default_factory=lambda: uuid.uuid4().hex)
    results: list[AsyncResult] = field(default_factory=list)

    def send(self, number: int, seconds: float, queue: str, **options: Any) -> None:
        for _ in range(number):
            arguments = [self.id, len(self.results), int(seconds * 1000)]
            self.results.append(self.app.send_task(DRILL, arguments, queue=queue, **options))

    @functools.cached_property
    def store(self) -> Any:
        return operator_app(self.cluster.model).backend.client

    def records(self, what: str) -> list[dict[str, Any]]:
        found = [json.loads(line) for line in self.store.lrange(key(self.id), 0, -1)]
        return [record for record in found if record["what"] == what]

    def wait(self, within: float = WAIT_TIMEOUT) -> None:
        assert [result.get(timeout=within) for result in self.results] == list(range(len(self.results)))

    def ran_once(self) -> None:
        self.wait()
        for what in ("start", "end"):
            counts = Counter(record["number"] for record in self.records(what))
            assert counts == dict.fromkeys(range(len(self.results)), 1)

    def most_at_once(self) -> int:
        steps = [(record["at"], 1) for record in self.records("start")]
        steps += [(record["at"], -1) for record in self.records("end")]
        most = now = 0
        for _, step in sorted(steps):
            now += step
            most = max(most, now)
        return most


@pytest.fixture
def load(cluster: LocalCluster, app: Celery) -> Load:
    return Load(cluster, app)


def supervisorctl(cluster: LocalCluster, *arguments: str) -> None:
    command = [str(cluster.home / "bin" / "supervisorctl"), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


def service(cluster: LocalCluster, node: str) -> str:
    """Return the supervisor's name for the running slot of a worker node."""
    return cluster.running_slot(f"worker-{node}")


def pid(cluster: LocalCluster, node: str) -> int:
    return cluster.pid_of(service(cluster, node))


@contextlib.contextmanager
def stopping(cluster: LocalCluster, name: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start stopping a service in the background; start it again on exit, even if the test fails."""
    stop = subprocess.Popen([cluster.home / "bin" / "supervisorctl", "stop", name], stdout=subprocess.DEVNULL)
    try:
        yield stop
    finally:
        stop.wait(timeout=WAIT_TIMEOUT)
        supervisorctl(cluster, "start", name)


def rabbitmqctl(cluster: LocalCluster, *arguments: str) -> str:
    command = [str(cluster.home / "bin" / "rabbitmqctl"), "-q", *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def children(cluster: LocalCluster, node: str) -> int:
    return len(psutil.Process(pid(cluster, node)).children())


def waiting(cluster: LocalCluster, queue: str) -> tuple[int, int]:
    """Return a queue's ready and unacknowledged counts from rabbitmqctl; the HTTP API's counts lag."""
    output = rabbitmqctl(
        cluster,
        "list_queues",
        "-p",
        cluster.name,
        "--no-table-headers",
        "name",
        "messages_ready",
        "messages_unacknowledged",
    )
    found = {line.split()[0]: line.split()[1:] for line in output.splitlines() if line.strip()}
    return int(found[queue][0]), int(found[queue][1])


def wait_until_started(load: Load, number: int) -> None:
    eventually(
        lambda: len(load.records("start")) >= number,
        what=f"{number} tasks have started",
        cluster=load.cluster,
    )


def scale(cluster: LocalCluster, node: str, size: int) -> dict[str, Any]:
    report = json.loads(cluster.make("worker-scale", f"NODE={node}", f"N={size}", "JSON=1").stdout)
    (found,) = report["nodes"]
    assert report["complete"]
    result: dict[str, Any] = found
    return result


@contextlib.contextmanager
def backlog(load: Load, queue: str) -> Iterator[None]:
    """Keep 60 tasks unfinished during the block, so that no pool process is ever short of work."""
    ended = threading.Event()

    def refill() -> None:
        while not ended.wait(0.2):
            load.send(60 - len(load.results) + len(load.records("end")), 0.3, queue)

    with ThreadPoolExecutor() as threads:
        refilling = threads.submit(refill)
        try:
            yield
        finally:
            ended.set()
    refilling.result()


def test_scales_from_two_processes_to_eight_to_one_under_load(cluster: LocalCluster, load: Load) -> None:
    main = pid(cluster, "default")
    cluster.variables.write_text("# Kept.\n" + cluster.variables.read_text())
    with backlog(load, "default"):
        up = scale(cluster, "default", 8)
        assert (up["before"], up["after"], up["processes"]) == (2, 8, 8)
        assert children(cluster, "default") == 8
        down = scale(cluster, "default", 1)
    assert (down["before"], down["after"], down["processes"]) == (8, 1, 1)
    eventually(lambda: children(cluster, "default") == 1, what="seven processes have gone")
    load.ran_once()
    assert load.most_at_once() <= 8
    assert pid(cluster, "default") == main, "it was not restarted"
    assert cluster.variables.read_text().startswith("# Kept.\n")


def test_shrinks_although_prefetched_tasks_keep_every_process_busy(
    cluster: LocalCluster, load: Load, tmp_path: Path
) -> None:
    """Billiard admits one more task for each process that exits, so the other surplus ones are never idle."""
    size = tmp_path / "size"
    size.write_text('{"concurrency": 8}')
    with vacated(cluster, "default"), contextlib.closing(Workers(cluster, "default", tmp_path)) as workers:
        variables = {"CLUSTERKIT_APP": SETTINGS["celery_app"], "CLUSTERKIT_NODE_FILE": str(size)}
        node = workers.launch(ENTRY, "--prefetch-multiplier", "8", **variables)
        workers.wait_until_ready(node)
        main = psutil.Process(workers.nodes[node].pid)
        load.send(3, 6, "default")  # these processes are still busy when the others exit
        with backlog(load, "default"):
            wait_until_started(load, 16)
            size.write_text('{"concurrency": 1}')
            eventually(lambda: len(main.children()) == 1, what="seven processes have gone")
            size.write_text('{"concurrency": 8}')
        load.ran_once()


def test_scales_greenlets_and_their_prefetch(cluster: LocalCluster, load: Load) -> None:
    assert scale(cluster, "gevent", 6)["after"] == 6
    load.send(8, 6, "gevent")  # long enough for the sixth to start before the first finishes
    load.ran_once()
    assert load.most_at_once() == 6
    more = Load(cluster, load.app)
    more.send(6, 6, "gevent")
    wait_until_started(more, 6)
    scale(cluster, "gevent", 1)
    more.send(3, 0.2, "gevent")
    more.ran_once()
    end_times = sorted(record["at"] for record in more.records("end") if record["number"] < 6)
    assert (
        min(record["at"] for record in more.records("start") if record["number"] >= 6) >= end_times[-1] - 0.5
    )


def test_scale_rejects_an_unknown_node_or_an_invalid_size(cluster: LocalCluster) -> None:
    assert "Did you mean 'default'?" in cluster.make("worker-scale", "NODE=defaultt", "N=2", code=2).stderr
    assert "Invalid value" in cluster.make("worker-scale", "NODE=default", "N=0", code=2).stderr


def test_requeues_prefetched_messages_at_the_start_of_shutdown(
    cluster: LocalCluster, load: Load, tmp_path: Path
) -> None:
    def requeued() -> bool:
        return waiting(cluster, "default") == (2, 2)

    with vacated(cluster, "default"), contextlib.closing(Workers(cluster, "default", tmp_path)) as workers:
        options = (ENTRY, "--concurrency", "2", "--prefetch-multiplier", "4")
        node = workers.launch(*options, CLUSTERKIT_APP=SETTINGS["celery_app"])
        workers.wait_until_ready(node)
        main = workers.nodes[node]
        load.send(2, 15, "default")  # a busy machine may take seconds to suspend their processes
        load.send(2, 0.1, "default")
        wait_until_started(load, 2)
        with suspended(psutil.Process(main.pid).children()):
            workers.stop(node)
            eventually(requeued, what="two messages are back in the queue", cluster=cluster)
            assert main.poll() is None, "two tasks run still"
        workers.join(node)
        assert len(load.records("end")) == 2
        workers.launch(*options, CLUSTERKIT_APP=SETTINGS["celery_app"])
        load.ran_once()


@pytest.mark.parametrize("node", ["default", pytest.param("gevent", marks=pytest.mark.long)])
def test_connection_loss_during_shutdown_terminates_and_redelivers_the_task(
    node: str, cluster: LocalCluster, load: Load
) -> None:
    # Just below the soft time limit, which would end the first run too.
    sent = load.app.send_task("promises.app.sleep_once", [280], queue=node)
    runs = f"clusterkit:executions:{sent.id}"
    eventually(lambda: load.store.llen(runs), what="the task runs", cluster=cluster)
    name = service(cluster, node)
    log = cluster.home / "log" / f"{name}.log"
    before = log.read_text().count("1 tasks run")
    with stopping(cluster, name) as stop:
        eventually(
            lambda: log.read_text().count("1 tasks run") > before,
            what="the worker is stopping",
        )
        rabbitmqctl(cluster, "close_all_connections", "--global", "a test")
        stop.wait(timeout=WAIT_TIMEOUT)
    assert sent.get(timeout=WAIT_TIMEOUT) == "delivered again", "it did not wait for the rest of the task"
    assert load.store.llen(runs) == 2


@pytest.mark.gate
def test_delayed_tasks_survive_a_broker_restart_without_workers(cluster: LocalCluster, load: Load) -> None:
    with cluster.without(*(service(cluster, str(node["name"])) for node in NODES)):
        sent = time.time()
        load.send(10, 0.01, "default", countdown=9)
        load.send(10, 0.01, "gevent", countdown=12)
        supervisorctl(cluster, "restart", "rabbitmq")
    load.ran_once()
    assert min(record["at"] for record in load.records("start")) >= sent + 8


@pytest.mark.long
def test_delayed_tasks_arrive_soon_after_their_queue_recovers(cluster: LocalCluster, load: Load) -> None:
    """With RabbitMQ's default retry interval, a queue without a leader makes them 3 to 6 minutes late."""

    def control_queue(step: str) -> None:
        name = f'rabbit_misc:r(<<"{cluster.name}">>, queue, <<"gevent">>)'
        queue = f"amqqueue:get_pid(element(2, rabbit_amqqueue:lookup({name})))"
        rabbitmqctl(cluster, "eval", f"ok = ra:{step}(quorum_queues, {queue}).")

    supervisorctl(cluster, "restart", "rabbitmq")  # makes the delay queue look up its target again
    eventually(cluster.serves, what="the broker and its worker nodes are back", cluster=cluster, every=1)
    control_queue("stop_server")
    try:
        load.send(5, 0.01, "gevent", countdown=1)
        time.sleep(4)
    finally:
        control_queue("restart_server")
    load.wait(within=150)
    assert Counter(record["number"] for record in load.records("start")) == dict.fromkeys(range(5), 1)


@pytest.mark.long
def test_task_exceeding_the_consumer_timeout_is_dead_lettered(
    cluster: LocalCluster, load: Load, tmp_path: Path
) -> None:
    """`consumer_timeout` is derived from `time_limit`, so the test has to lower it by hand."""
    (policy,) = (policy for policy in cluster.broker().declared()["policies"] if policy["name"] == "gevent")

    def set_consumer_timeout(milliseconds: int, tick: int) -> None:
        own = policy["definition"].get("consumer-timeout")
        if own:  # RabbitMQ 3.12 and later; the broker-wide value is the longest of all queues
            definition = {**policy["definition"], "consumer-timeout": min(milliseconds, own)}
            rabbitmqctl(
                cluster,
                *("set_policy", "-p", cluster.name),
                *("--apply-to", "queues", "gevent", policy["pattern"], json.dumps(definition)),
            )
        rabbitmqctl(cluster, "eval", f"application:set_env(rabbit, consumer_timeout, {milliseconds}).")
        rabbitmqctl(cluster, "eval", f"application:set_env(rabbit, channel_tick_interval, {tick}).")

    before = cluster.waiting(DEAD_LETTERS)
    normal = int(rabbitmqctl(cluster, "eval", "element(2, application:get_env(rabbit, consumer_timeout))."))
    with vacated(cluster, "gevent"), contextlib.closing(Workers(cluster, "gevent", tmp_path)) as workers:
        set_consumer_timeout(500, 250)  # the task is delivered 21 times before it is dead-lettered
        try:
            variables = {"CLUSTERKIT_APP": SETTINGS["celery_app"], "CLUSTERKIT_LONGEST_HOLD": "0"}
            node = workers.launch(ENTRY, "--pool", "gevent", "--concurrency", "2", **variables)
            workers.wait_until_ready(node)
            load.send(1, 30, "gevent")
            eventually(
                lambda: cluster.waiting(DEAD_LETTERS) == before + 1,
                every=1,
                what="it is in the dead letters",
                cluster=cluster,
            )
            assert workers.nodes[node].poll() is None
        finally:
            set_consumer_timeout(normal, 60_000)
    after = Load(cluster, load.app)
    after.send(1, 3, "gevent")
    after.ran_once()


def test_autosizing_starts_without_a_restart_and_follows_the_load(cluster: LocalCluster, load: Load) -> None:
    main = pid(cluster, "default")
    nodes = [{**NODES[0], "concurrency": {"min": 1, "max": 8, "target_wait": 1}}, *NODES[1:]]
    cluster.settings(**{**SETTINGS, "worker_nodes": nodes})
    cluster.up()
    eventually(lambda: children(cluster, "default") == 1, what="it needs one process")
    load.send(1, 0.5, "default")
    load.wait()
    load.send(40, 0.5, "default")
    eventually(lambda: children(cluster, "default") > 1, what="it has more processes", cluster=cluster)
    load.send(1, 0.5, "default")
    load.ran_once()
    eventually(lambda: children(cluster, "default") == 1, what="they have gone again", cluster=cluster)
    (sizing,) = (node["sizing"] for node in cluster.status()["nodes"] if node["name"].startswith("default@"))
    assert "no more were needed" in sizing["why"]
    assert pid(cluster, "default") == main, "it was not restarted"


@pytest.mark.long
def test_autosizing_dry_run_reports_the_size_and_keeps_the_maximum(
    cluster: LocalCluster,
) -> None:
    nodes = [{**NODES[0], "concurrency": {"max": 3, "target_wait": 1, "dry_run": True}}, *NODES[1:]]
    cluster.ensure_deployed(**{**SETTINGS, "worker_nodes": nodes})

    def sizing_text() -> str:
        return " ".join(views.sizing_lines(status.nodes(cluster.model, operator_app(cluster.model))))

    eventually(
        lambda: "concurrency would be 1 (dry run)" in sizing_text(),
        what="the log reports it",
        cluster=cluster,
    )
    eventually(lambda: children(cluster, "default") == 3, what="it has its largest size", cluster=cluster)
