"""The events of real senders and workers give each task its right state in the history."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import amqp
import pytest
from celery import chord, group
from kombu import Connection

from clusterkit.ops.queues import dead_letters
from clusterkit.ops.remote import session
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.contract import notices, pauses
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.monitor.history.tasks import Task
from clusterkit.runtime.monitor.queues import pausing
from clusterkit.runtime.monitor.queues.dead_message import Selection
from tests.support.clusters import everypool, faults
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.harness import ENVIRONMENT, WAIT_TIMEOUT, eventually
from tests.support.inputs import task_events
from tests.support.stock import stockcelery

pytestmark = [pytest.mark.alone, pytest.mark.gate]
LIVE = everypool.LIVE
HOUR = 3_600
HIDDEN: dict[str, Any] = {"kwargs": {"card": "s3cret"}, "kwargsrepr": "(hidden)"}


class Watch:
    """Feeds a history from both exchanges of events, and keeps the messages."""

    def __init__(self, channel: Any, path: Path) -> None:
        self.channel = channel
        self.path = path
        self.batches: list[list[dict[str, Any]]] = []
        self.queue = channel.queue_declare(exclusive=True).queue
        for exchange in (notices.EXCHANGE, notices.TRUSTED_EXCHANGE):
            channel.exchange_declare(exchange, "topic", durable=True, auto_delete=False)
            channel.queue_bind(self.queue, exchange, "task.#")

    def tasks(self, *ids: str) -> dict[str, Task]:
        events: dict[str, list[Any]] = {notices.TRUSTED_EXCHANGE: [], notices.EXCHANGE: []}
        while message := self.channel.basic_get(self.queue, no_ack=True):
            body = json.loads(message.body)
            self.batches.append(body if isinstance(body, list) else [body])
            events[message.delivery_info["exchange"]] += self.batches[-1]
        history = task_events.record(self.path, *events.values())
        return {task_id: history.task(task_id) or Task(task_id) for task_id in ids}

    def wait_for(self, wanted: dict[str, str]) -> dict[str, Task]:
        """Wait until each task id has its state in ``wanted``, and return the tasks."""

        def states() -> dict[str, str]:
            return {task_id: task.state for task_id, task in self.tasks(*wanted).items()}

        with contextlib.suppress(pytest.fail.Exception):  # the assertion shows the difference
            eventually(lambda: states() == wanted, what="the states", every=0.3)
        assert states() == wanted
        return self.tasks(*wanted)


@pytest.fixture
def watch(live: LiveCluster, tmp_path: Path) -> Iterator[Watch]:
    with Connection(live.file("operator").broker_url) as connection:
        yield Watch(connection.channel(), tmp_path / "history.db")


@pytest.fixture
def workers(live: LiveCluster, tmp_path: Path) -> Iterator[Workers]:
    with contextlib.closing(Workers(live, "default", tmp_path, "statesapp")) as workers:
        workers.file = replace(workers.file, defer_calls_by_name=True, unknown_task_timeout=1)
        yield workers


SCRIPT = """
import multiprocessing, os, threading
from celery import Celery

app = Celery(backend="disabled")
if "CLUSTERKIT_CONFIG" in os.environ:
    from clusterkit.runtime import configure
    configure(app)

def send(name):
    app.send_task("go", ["s3cret"], task_id=name, queue="cpu", countdown=3600, argsrepr="(hidden)")

send("before-fork")
child = multiprocessing.get_context("fork").Process(target=send, args=["in-child"])
child.start()
assert threading.active_count() == 1
child.join()
send("at-exit")
"""


def run_script(live: LiveCluster, folder: Path, sender: str) -> None:
    variables = {CONFIG_VARIABLE: str(live.model.state_dir / "client.json")}
    if sender == "celery.env":
        variables = stockcelery.export(live.model.all_producers[0], live.file("producer"), folder)
    # A busy machine may take longer than a real exit may.
    package = "clusterkit.runtime.compat.monitoring"
    patient = f"from {package} import announcer; announcer._FINISH_TIMEOUT = {WAIT_TIMEOUT}"
    command = [sys.executable, "-c", patient + SCRIPT]
    subprocess.run(command, env=ENVIRONMENT | variables, check=True, timeout=WAIT_TIMEOUT)


@pytest.mark.parametrize("sender", ["library", "celery.env"])
def test_a_short_script_announces_its_tasks_at_a_fork_and_at_its_exit(
    live: LiveCluster, watch: Watch, tmp_path: Path, sender: str
) -> None:
    started = time.time()
    run_script(live, tmp_path, sender)
    for task in watch.wait_for(dict.fromkeys(("before-fork", "in-child", "at-exit"), "PENDING")).values():
        assert (task.name, task.queue, task.args) == ("go", "cpu", "(hidden)")
        assert started <= (task.due or 0) - HOUR <= time.time()
    assert sum(map(len, watch.batches)) == 3
    assert "s3cret" not in str(watch.batches)


def test_groups_and_bulk_calls_are_announced_once_and_in_batches(live: LiveCluster, watch: Watch) -> None:
    app = live.producer()
    submit_many("go", ["x" * 900] * 200, app=app, queue="cpu")
    members = group([app.signature("go", [], {"n": n}, queue="cpu") for n in range(200)], app=app).delay()
    tasks = watch.wait_for({member.id: "PENDING" for member in members}).values()
    assert [(task.kwargs, task.queue) for task in tasks] == [(str({"n": n}), "cpu") for n in range(200)]
    assert len(watch.batches) < sum(map(len, watch.batches)) == 400


def test_announces_no_task_that_is_refused_or_sends_no_events(live: LiveCluster, watch: Watch) -> None:
    app = live.producer()

    def quiet() -> None: ...

    app.task(quiet, send_events=False, shared=False).apply_async(queue="cpu")
    with faults.of(live) as broker, broker.missing_route("celery"):
        for signature in (app.signature("go"), group([app.signature("go")] * 2, app=app)):
            with pytest.raises(amqp.ChannelError, match="NO_ROUTE"):
                signature.apply_async(queue="cpu")
    watch.wait_for({app.send_task("go", queue="cpu").id: "PENDING"})
    assert sum(map(len, watch.batches)) == 1


@pytest.mark.parametrize("fault", ["no exchange", "no permission", "full queue"])
def test_no_fault_of_the_announcements_fails_a_send(
    live: LiveCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(announcer, "_announcers", {})
    app = live.producer()
    with faults.of(live) as broker, contextlib.ExitStack() as stack:
        broker.channel.queue_purge("cpu")
        if fault == "no permission":
            stack.callback(live.declare)
            path = f"permissions/{live.name}/{app.connection_for_write().userid}"
            live.shared.api.request("PUT", path, {"configure": "^$", "write": "^celery$", "read": "^$"})
        else:
            inject = broker.closed_channel if fault == "no exchange" else broker.full_queue
            stack.enter_context(inject(notices.EXCHANGE))
        for _ in range(3):
            app.send_task("go", queue="cpu", retry=False)
            announcer.finish()
        if fault != "full queue":
            eventually(lambda: notices.EXCHANGE in caplog.text, what="the refusal is logged")
        assert broker.channel.queue_purge("cpu") == 3


def test_a_producer_can_report_no_state_and_alter_no_task(live: LiveCluster, watch: Watch) -> None:
    app = live.producer()
    before = watch.wait_for({app.send_task("go", queue="cpu", task_id="other").id: "PENDING"})
    events = [task_events.event(kind, "other", name="changed") for kind in ("sent", "succeeded", "revoked")]
    events += [task_events.event("succeeded", "new"), task_events.event("sent", "last")]
    with app.connection_for_write() as connection:
        message = amqp.Message(json.dumps(events))
        connection.channel().basic_publish(message, notices.EXCHANGE, "task.succeeded")
        with pytest.raises(amqp.AccessRefused):
            connection.channel().basic_publish(message, notices.TRUSTED_EXCHANGE, "task.succeeded")
    watch.wait_for({"new": "UNKNOWN", "last": "PENDING"})
    assert watch.tasks("other") == before


#: The argument of the task `go` -> its final state, and the states of its attempts.
WAYS = {
    "sleep": ("SUCCESS", ["SUCCESS"]),
    "fail": ("FAILURE", ["FAILURE"]),
    "retry": ("SUCCESS", ["RETRY", "SUCCESS"]),
    "retry later": ("RETRY", ["RETRY"]),
    "give up": ("FAILURE", ["RETRY", "FAILURE"]),
    "requeue": ("SUCCESS", ["REQUEUED", "SUCCESS"]),
    "reject": ("FAILURE", ["FAILURE"]),
    "ignore": ("IGNORED", ["IGNORED"]),
    "replace later": ("REPLACED", ["REPLACED"]),
    "replace": ("SUCCESS", ["REPLACED", "SUCCESS"]),
    "send": ("SUCCESS", ["SUCCESS"]),
}
POOLS = ["prefork", *(pytest.param(pool, marks=pytest.mark.long) for pool in ("gevent", "threads"))]


@pytest.mark.parametrize("pool", POOLS)
def test_each_way_of_a_task_gives_its_state(
    live: LiveCluster, watch: Watch, workers: Workers, pool: str
) -> None:
    app = live.producer()
    control = session.operator_app(live.model).control
    wanted: dict[str, str] = {}

    def call(state: str, way: str = "", task: str = "go", **options: Any) -> Any:
        task_id = f"{pool}-{len(wanted)}-{task}-{way}"
        wanted[task_id] = state
        return app.signature(
            task, [way], task_id=task_id, queue="default", immutable=True, **HIDDEN | options
        )

    call("REVOKED", expires=0.001).delay()
    node = workers.launch("statesapp", "--pool", pool, "--concurrency", "2", POOL=pool)
    workers.wait_until_ready(node)
    for _ in range(20):  # only tasks that are known to be short take the fast path
        call("SUCCESS").delay().get(timeout=WAIT_TIMEOUT)
    ids = {way: call(state, way).delay().id for way, (state, _) in WAYS.items()}
    wanted[f"{ids['send']}-child"] = "PENDING"
    call("SUCCESS", countdown=1).delay()
    call("REVOKED", headers={"expires": "2020-01-01T00:00:00+00:00"}).delay()
    unknown = call("FAILURE", task="unknown").delay().id
    revoked = call("REVOKED")
    control.revoke(revoked.id, reply=True, limit=1, timeout=WAIT_TIMEOUT)
    (revoked | call("REVOKED")).delay()
    (call("FAILURE", "fail") | call("FAILURE")).delay()
    chord([call("SUCCESS"), call("FAILURE", "fail")], call("FAILURE"), app=app).delay()
    watch.wait_for(wanted)  # a pool process that is killed below loses the events that it has not sent yet
    call("SUCCESS", task="rare", kwargs={"key": pool}).delay().get(timeout=WAIT_TIMEOUT)
    limited = call("DEFERRED", task="rare", kwargs={"key": pool}).delay().id
    if pool != "gevent":
        wanted[app.send_task("awaits", queue="default").id] = "SUCCESS"
    if pool != "threads":
        call("FAILURE", "hold", time_limit=1).delay()
    if pool == "prefork":
        call("SUCCESS", "die").delay()
        call("SUCCESS", "die", task="lost").delay()
    tasks = watch.wait_for(wanted)
    assert [task.id for task in tasks.values() if "s3cret" in str(task)] == []

    running = call("STARTED", "hold").delay().id
    watch.wait_for(wanted)
    workers.stop(node)
    eventually(lambda: "stopping: " in workers.log(node), what="the node drains")
    (workers.folder / f"open-{running}").touch()
    workers.join(node)
    tasks = watch.wait_for(wanted | {running: "SUCCESS"})

    for way, (_, attempts) in WAYS.items():
        assert [each.state for each in tasks[ids[way]].attempts if each.started] == attempts, way
    slept = tasks[ids["sleep"]].attempts[-1]
    assert min(slept.runtime or 0, (slept.ended or 0) - (slept.started or 0)) >= 0.099
    for task_id in (limited, ids["retry later"], f"{ids['send']}-child"):
        assert (tasks[task_id].due or 0) > tasks[task_id].updated, task_id
    assert tasks[unknown].attempts[0].detail.startswith("Deferred")
    assert all(tasks[task_id].attempts[-1].dead for task_id in (unknown, ids["reject"]))
    assert {task.queue for task in tasks.values() if task.node} == {"default"}

    dead_letters.replay(live.model, Selection(names=(ids["reject"],)), force=True, report=print)
    watch.wait_for({ids["reject"]: "PENDING"})


@pytest.mark.long
def test_a_task_that_a_pause_or_a_shutdown_returns_is_waiting_again(
    live: LiveCluster, watch: Watch, workers: Workers
) -> None:
    app = live.producer()
    operator = session.operator_app(live.model)
    options = ("--concurrency", "1", "--prefetch-multiplier", "4")
    node = workers.launch("statesapp", *options)
    app.send_task("go", ["hold"], task_id="running")
    app.send_task("go", task_id="next", time_limit=HOUR)
    watch.wait_for({"running": "STARTED", "next": "RECEIVED"})
    pausing.save(operator.backend.client, "default", "test", "a test")
    pausing.sync_pauses(operator, 1)
    watch.wait_for({"next": "REQUEUED"})
    operator.backend.client.delete(f"{pauses.PREFIX}default")
    pausing.sync_pauses(operator, 1)
    watch.wait_for({"next": "RECEIVED"})
    workers.stop(node)
    watch.wait_for({"next": "REQUEUED", "running": "STARTED"})


@pytest.mark.long
def test_a_pool_process_announces_its_last_task(live: LiveCluster, watch: Watch, workers: Workers) -> None:
    workers.launch("statesapp", "--concurrency", "1", "--max-tasks-per-child", "1")
    live.producer().send_task("go", ["send"], task_id="parent")
    watch.wait_for({"parent-child": "PENDING"})
