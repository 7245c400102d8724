"""Failed tasks are kept on every pool, and the `failed` commands list, retry and drop them."""

from __future__ import annotations

import contextlib
import json
import threading
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import amqp
import httpx
import pytest
from celery import Celery, chord
from celery.result import AsyncResult
from kombu import Message

from clusterkit.ops.config import topology
from clusterkit.ops.queues import dead_letters, transport
from clusterkit.ops.remote import session
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import configure
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.configuration import join
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE, ClusterFile
from clusterkit.runtime.contract.failure_record import FAILED, Failure
from clusterkit.runtime.contract.headers import FAILURE
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor import task_info
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.queries import History
from clusterkit.runtime.monitor.queues.dead_message import DEAD, FAILURES, DeadLetter, Selection, Source
from clusterkit.runtime.worker.settle import failed_tasks
from tests.support.clusters import everypool
from tests.support.clusters.everypool import POOLS
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers.freezing_proxy import Relay

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)
TASK = "promises.app.fail_until"


@pytest.fixture(scope="module")
def store(cluster: LocalCluster) -> Any:
    return session.operator_app(cluster.model).backend.client


@pytest.fixture
def gate() -> str:
    """The key without which the tasks fail. It is in their error, so it also selects one test's failures."""
    return str(uuid.uuid4())


def open_gate(store: Any, gate: str) -> None:
    store.set(f"clusterkit:executions:{gate}", 1, ex=3_600)


def runs(store: Any, result: AsyncResult) -> int:
    return int(store.llen(f"clusterkit:executions:{result.id}"))


def value_after_retry(result: AsyncResult) -> Any:
    """Wait for the stored success. ``get`` could still raise the failure that was announced before."""

    def stored() -> Any:
        return result.backend.get_task_meta(result.id, cache=False)

    eventually(lambda: stored()["status"] == "SUCCESS", what="the retry has succeeded")
    return stored()["result"]


def kept(cluster: LocalCluster, gate: str, source: Source = FAILURES) -> list[DeadLetter]:
    found = dead_letters.read(cluster.model, Selection(source=source), print)
    return [letter for _, letter in found if gate in letter.error]


def wait_for(cluster: LocalCluster, gate: str, number: int, source: Source = FAILURES) -> list[DeadLetter]:
    eventually(lambda: len(kept(cluster, gate, source)) >= number, what=f"{number} are kept", cluster=cluster)
    return kept(cluster, gate, source)


def retry(cluster: LocalCluster, gate: str, source: Source = FAILURES) -> int:
    selection = Selection(tuple(letter.name for letter in kept(cluster, gate, source)), source=source)
    return dead_letters.replay(cluster.model, selection, report=print).number


@pytest.mark.gate
def test_every_pool_records_attempts_and_a_running_task(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    file = ClusterFile.load(cluster.model.operator_file)
    history = History(cluster.home / "flower" / "state" / schema.FILE)

    def recorded(result: AsyncResult, *states: str) -> Any:
        def read() -> Any:
            found = task_info.describe(store, file, result.id, history)["attempts"]
            return tuple(letter["state"] for letter in found if letter["release"]) == states and found

        return eventually(read, what=f"the attempts are {states}", cluster=cluster)

    for retried in [app.send_task("promises.app.again", [2], queue=queue) for queue in POOLS]:
        *retries, last = recorded(retried, "RETRY", "RETRY", "SUCCESS")
        assert all(retry["due"] for retry in retries)
        assert last["wait"] is not None
    held = [app.send_task("promises.app.hold", [gate], queue=queue) for queue in POOLS]
    try:
        assert [recorded(held_result, "STARTED")[0]["queue"] for held_result in held] == list(POOLS)
    finally:
        open_gate(store, gate)
    for held_result in held:
        recorded(held_result, "SUCCESS")


@pytest.mark.gate
def test_failures_on_every_pool_are_kept_and_a_retry_runs_each_once(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    sent = {
        (task, queue): app.send_task(task, [gate, [queue]], queue=queue)
        for task in (TASK, f"{TASK}_acked_early")
        for queue in POOLS
    }
    found = wait_for(cluster, gate, len(sent))
    assert Counter((letter.task, letter.queue, letter.id) for letter in found) == Counter(
        (*key, result.id) for key, result in sent.items()
    )
    assert {letter.kind for letter in found} == {"LookupError"}
    assert all("in fail_until" in letter.traceback for letter in found)
    open_gate(store, gate)
    done = json.loads(cluster.make("failed-retry", f"ERROR={gate}", "SINCE=1d", "JSON=1").stdout)
    assert done["retried"] == len(sent)
    for (_, queue), result in sent.items():
        assert value_after_retry(result) == [queue], "the arguments are those that were sent"
        assert runs(store, result) == 2
    assert not kept(cluster, gate)
    assert audit.entries(cluster.model, 1)[0].command.startswith("failed retry")


def test_keeps_only_final_unexpected_failures_that_are_not_dead_letters(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    def send(kind: str, **options: Any) -> AsyncResult:
        return app.send_task(f"{TASK}_{kind}", [gate, []], queue="solo", **options)

    # The solo node settles in order, so the first two are settled when the others are listed.
    _, dead = send("expected"), send("dead")
    ignored, retried = send("ignored", ignore_result=True), send("retried")
    found = wait_for(cluster, gate, 2)
    assert [(letter.id, letter.message.headers["retries"]) for letter in found] == [
        (ignored.id, 0),
        (retried.id, 1),
    ]
    assert [letter.id for letter in wait_for(cluster, gate, 1, DEAD)] == [dead.id]
    assert retry(cluster, gate) == 2
    wait_for(cluster, gate, 2)
    assert (runs(store, ignored), runs(store, retried)) == (2, 3), "a retry by an operator is one run"
    open_gate(store, gate)
    retry(cluster, gate, DEAD)


def test_a_retry_resets_the_failures_of_a_chain_and_continues_it(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    first = app.signature(TASK, [gate, ["passed on"]], queue="default")
    last = (first | app.signature("promises.app.hold", [f"{gate}-end"], queue="threads", immutable=True))()
    wait_for(cluster, gate, 1)
    assert app.backend.get_task_meta(last.id, cache=False)["status"] == "FAILURE"
    open_gate(store, gate)
    try:
        retry(cluster, gate)
        assert app.backend.get_task_meta(last.id, cache=False)["status"] == "PENDING"
    finally:
        open_gate(store, f"{gate}-end")
    assert value_after_retry(last) == "finished"


def test_a_retry_names_the_chords_that_stay_failed(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    def call(name: str, *args: Any) -> Any:
        return app.signature(name, args, queue="default")

    echo = "promises.app.echo"
    headers = [[call(TASK, gate, [])], [call(TASK, gate, []) | call(echo), call(echo, 1)]]
    bodies = [chord(header, call(echo))() for header in headers]
    app.send_task(TASK, [gate, []], queue="default")
    wait_for(cluster, gate, 3)
    eventually(lambda: all(body.failed() for body in bodies), what="the chords have failed", cluster=cluster)
    open_gate(store, gate)
    done = cluster.make("failed-retry", f"ERROR={gate}", "JSON=1")
    assert json.loads(done.stdout)["chords"] == sorted(body.id for body in bodies)
    assert "2 chords have already failed" in done.stderr


def test_two_copies_of_a_compressed_call_are_retried_once(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    result = app.send_task(TASK, [gate, ["x"]], queue="solo", compression="zlib", expires=3_600)
    (failed,) = wait_for(cluster, gate, 1)
    assert "expiration" not in failed.message.properties
    with transport.connected(cluster.model) as connection:  # as after a crash before the acknowledgement
        transport.Publisher(connection, cluster.model).publish(failed.message, FAILED)
    open_gate(store, gate)
    retry(cluster, gate)
    app.send_task("promises.app.echo", queue="solo").get(timeout=WAIT_TIMEOUT)
    assert (value_after_retry(result), runs(store, result), kept(cluster, gate)) == (["x"], 2, [])


def test_a_retry_does_not_run_a_task_that_succeeded_after_a_redelivery(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    result = app.send_task(TASK, [gate, ["x"]], queue="solo")
    (failed,) = wait_for(cluster, gate, 1)
    open_gate(store, gate)
    with transport.connected(cluster.model) as connection:  # as after a lost acknowledgement
        transport.Publisher(connection, cluster.model).publish(failed.message, "solo")
    value_after_retry(result)
    done = dead_letters.replay(cluster.model, Selection((result.id,), source=FAILURES), report=print)
    assert (done.number, done.succeeded, kept(cluster, gate)) == (0, 1, [])


def test_commands_group_show_and_drop_without_revealing_hidden_arguments(
    cluster: LocalCluster, app: Celery, gate: str
) -> None:
    sent = [app.send_task(f"{TASK}_retried", [gate, ["s3cret"]], argsrepr="(***)") for _ in range(2)]
    wait_for(cluster, gate, 2)
    listed = cluster.make("failed-list", f"ERROR={gate}", "LIMIT=1", "JSON=1").stdout
    found = json.loads(listed)
    assert [(group["count"], group["kind"]) for group in found["groups"]] == [(2, "LookupError")]
    assert [failure["arguments"] for failure in found["failed"]] == ["(***)"]
    shown = cluster.make("failed-show", f"ID={sent[0].id[:13]}").stdout
    assert "raise LookupError" in shown
    assert "s3cret" not in listed + shown
    assert json.loads(cluster.make("failed-drop", f"ERROR={gate}", "YES=1", "JSON=1").stdout)["dropped"] == 2
    assert not kept(cluster, gate)


def test_simultaneous_readers_each_see_every_failure(cluster: LocalCluster, app: Celery, gate: str) -> None:
    for _ in range(5):
        app.send_task(TASK, [gate, []])
    wait_for(cluster, gate, 5)
    model, together = cluster.model, threading.Barrier(2)

    def count(_: int) -> int:
        with transport.connected(model) as connection:
            together.wait(WAIT_TIMEOUT)
            with transport.SoleReader(connection, FAILED) as reader:
                return sum(gate.encode() in message.body for message in reader.messages(reader.ready))

    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(count, range(4))) == [5] * 4


def test_keeps_a_failure_on_the_fast_path(cluster: LocalCluster, app: Celery) -> None:
    """Most calls of the task succeed at once, so its messages reach the pool in batches and unparsed."""
    options: dict[str, Any] = {"app": app, "queue": "batches", "ignore_result": True}
    before = len(kept(cluster, "multiply sequence"))
    submit_many(
        "promises.app.many", [(None if number % 100 == 99 else 0,) for number in range(300)], **options
    )
    assert len(wait_for(cluster, "multiply sequence", before + 3)) == before + 3


@pytest.mark.parametrize("phase", ["connecting", "connected"])
def test_a_failure_is_copied_through_another_broker_if_one_is_frozen(
    cluster: LocalCluster, gate: str, monkeypatch: pytest.MonkeyPatch, phase: str
) -> None:
    """As on hosts, all brokers have one name. The `Keeper` runs here, to freeze only its connection."""
    monkeypatch.setattr(failed_tasks, "TIMEOUT", WAIT_TIMEOUT)
    file = ClusterFile.load(cluster.home / "worker" / "cluster.json")
    failure = Failure("LookupError", gate, "", "default@localhost", "default", "")
    with Relay(cluster.model.ports.amqp) as relay:
        url = file.broker_url.replace(f":{relay.broker[1]}/", f":{relay.server_address[1]}/")
        worker = join(
            configure(Celery(set_as_current=False)), replace(file, broker_url=url, broker_name="all")
        )
        keeper = failed_tasks.Keeper(worker, failure.node)

        def keep(name: str) -> None:
            message = Message(
                b"[[], {}, {}]", content_type="application/json", headers={"id": f"{gate}-{name}"}
            )
            request: Any = SimpleNamespace(name=TASK, id=name, message=message)
            copy = failed_tasks.copy_of(message, failure)
            keeper.keep(failed_tasks._Entry(request, LookupError(), copy, is_held=False))
            keeper.finish()

        if phase == "connected":
            keep("before")
        relay.frozen.add(1)
        keep("meanwhile")
    assert f"{gate}-meanwhile" in {letter.id for letter in kept(cluster, gate)}


def test_malformed_dead_letters_do_not_stop_a_replay(cluster: LocalCluster, app: Celery) -> None:
    shapes: list[tuple[dict[str, Any], dict[str, Any]]] = [
        ({"chain": [{"task": TASK, "options": "x"}]}, {}),
        ({"chain": [{"task": TASK, "subtask_type": "chord", "kwargs": [1]}]}, {}),
        ({"chain": [{"options": {"task_id": "\ud800"}}]}, {}),
        ({}, {"clusterkit-failure-priority": 1_000}),  # cannot be published
        ({}, {"clusterkit-deaths": 2**40, "binary": b"\xff"}),
    ]
    task, sent = f"unknown.{uuid.uuid4()}", len(shapes)
    with app.connection_for_write() as connection:
        for embed, more in shapes:
            headers = {"task": task, "id": str(uuid.uuid4()), **more}
            message = amqp.Message(
                json.dumps([[], {}, embed]), application_headers=headers, content_type="application/json"
            )
            connection.default_channel.basic_publish_confirm(message, "celery", "default")
    model, selection = cluster.model, Selection(task=task)

    def wait_for_all() -> None:
        eventually(lambda: dead_letters.survey(model, selection, print).matched == sent, what="all are dead")

    wait_for_all()
    try:
        done = dead_letters.replay(model, selection, force=True, report=print)
        assert (done.number, done.left.total()) == (sent - 1, 1)
    finally:
        wait_for_all()
        cluster.make("failed-drop", "DEAD=1", f"TASK={task}", "YES=1")


@pytest.mark.parametrize("limit", [{"max-length": 3}, {"max-length-bytes": 3_500}], ids=["length", "bytes"])
def test_the_status_and_a_metric_show_that_the_queue_of_failures_is_full(
    cluster: LocalCluster, gate: str, limit: dict[str, int]
) -> None:
    model = cluster.model
    broker = cluster.broker()
    (policy,) = (policy for policy in broker.declared()["policies"] if policy["name"] == FAILED)
    failure = Failure("LookupError", gate, "", "default@localhost", "default", "")

    def is_reported() -> bool:
        url, login = f"http://127.0.0.1:{model.ports.metrics}/", next(iter(secrets.of(model).metrics.items()))
        metrics = httpx.get(url, auth=login, timeout=WAIT_TIMEOUT, trust_env=False).text
        return all(
            f"\nclusterkit_failed_tasks_{name} 3.0" in metrics for name in ("kept", "capacity")
        ) and any(
            f"queue {FAILED} is full with 3 failed tasks" in problem
            for problem in cluster.status()["problems"]
        )

    broker = session.administrator(model)
    with transport.connected(model) as connection:
        connection.default_channel.queue_purge(FAILED)
        broker.add_definitions({"policies": [policy | {"definition": policy["definition"] | limit}]})
        try:
            publisher = transport.Publisher(connection, model)
            for _ in range(3):
                publisher.publish(transport.Message(b"x" * 1_000, {}, {FAILURE: failure.to_header()}), FAILED)
            eventually(is_reported, what="the full queue is reported", every=1)
        finally:
            broker.add_definitions({"policies": [policy]})
            with transport.connected(model) as other:
                other.default_channel.queue_purge(FAILED)
    cluster.healthy()


def test_running_tasks_finish_when_their_queue_is_deleted(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    """The pools of these nodes can cancel a task. The task in the queue `batches` fails after its wait."""
    model = cluster.model
    sent = {
        queue: app.send_task("promises.app.hold", [gate, queue == "batches"], queue=queue)
        for queue in ("default", "batches", "gevent")
    }
    try:
        eventually(lambda: all(runs(store, result) for result in sent.values()), what="the tasks run")
        with transport.connected(model) as connection:
            for queue in sent:
                connection.default_channel.queue_delete(queue)

        def have_reconnected() -> bool:
            with contextlib.suppress(BadInputError), transport.connected(model) as connection:
                return all(transport.check_queue(connection, queue) == 0 for queue in sent)
            return False

        eventually(have_reconnected, what="the nodes have declared their queues again", cluster=cluster)
        assert "RETRY" not in {result.state for result in sent.values()}
    finally:
        open_gate(store, gate)
        broker = session.administrator(model)
        declared = topology.declared(model, broker.vhost)
        broker.add_definitions({kind: declared[kind] for kind in ("queues", "bindings")})
    assert [sent[queue].get(timeout=WAIT_TIMEOUT) for queue in ("default", "gevent")] == ["finished"] * 2
    assert [letter.id for letter in wait_for(cluster, gate, 1)] == [sent["batches"].id]
    assert {runs(store, result) for result in sent.values()} == {1}
    cluster.healthy()


@pytest.mark.long
def test_keeps_a_message_near_the_size_limit(cluster: LocalCluster, app: Celery, gate: str) -> None:
    app.send_task(TASK, [gate, ["x" * (MAX_MESSAGE_SIZE - 200)]])
    (failed,) = wait_for(cluster, gate, 1)
    assert len(failed.message.body) > MAX_MESSAGE_SIZE - 200
    cluster.make("failed-drop", f"ERROR={gate}", "YES=1")


@pytest.mark.gate
def test_a_failure_during_an_alarm_is_dead_lettered_and_does_not_rerun(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    queues = ("default", "gevent", "solo")
    for queue in queues:  # occupy every slot until the alarm has begun
        for _ in range(2):
            app.send_task("promises.app.hold", [f"{gate}-start"], queue=queue)
    sent = [app.send_task(TASK, [gate, []], queue=queue) for queue in queues for _ in range(2)]
    with cluster.memory_alarm():
        open_gate(store, f"{gate}-start")
        assert {letter.id for letter in wait_for(cluster, gate, len(sent), DEAD)} == {
            result.id for result in sent
        }
    assert {runs(store, result) for result in sent} == {1}
    assert all(f"{FAILED} did not take it" in letter.error for letter in kept(cluster, gate, DEAD))
    MEASUREMENTS.append(f"alarm: {len(sent)} failures dead-lettered, {len(kept(cluster, gate))} also kept")
    for queue in queues:
        app.send_task(TASK, [f"after {gate}", []], queue=queue)
    wait_for(cluster, f"after {gate}", len(queues))
    cluster.make("failed-drop", "DEAD=1", f"TASK={TASK}", "YES=1")
    cluster.healthy()


@pytest.mark.long
def test_a_failure_is_dead_lettered_and_logged_before_the_queue_is_declared(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        channel.exchange_delete(FAILED)
        channel.queue_delete(FAILED)
    try:
        result = app.send_task(TASK, [gate, []], queue="solo")
        eventually(
            lambda: f"[{result.id}] is dead-lettered" in cluster.logs(200), what="the log", cluster=cluster
        )
        app.send_task("promises.app.echo", queue="solo").get(timeout=WAIT_TIMEOUT)
        assert (runs(store, result), len(wait_for(cluster, gate, 1, DEAD))) == (1, 1)
        cluster.make("failed-drop", "DEAD=1", f"TASK={TASK}", "YES=1")
        assert "clusterkit up" in cluster.make("failed-list", code=2).stderr
    finally:
        broker = session.administrator(cluster.model)
        declared = topology.declared(cluster.model, broker.vhost)
        broker.add_definitions({kind: declared[kind] for kind in ("exchanges", "queues", "bindings")})
    app.send_task(TASK, [gate, []], queue="solo")
    wait_for(cluster, gate, 1)


@pytest.mark.long
def test_drill_keeps_every_failure_while_a_broker_is_killed(cluster: LocalCluster) -> None:
    run = cluster.make("drill", "DRILL=failed-tasks", "JSON=1", "TASKS=120", "RATE=20", "SEED=1")
    ledger = json.loads(run.stdout)["outcomes"][0]["ledger"]
    assert not ledger["lost"]
    assert not kept(cluster, "on purpose"), "the drill removes its own failures"
    MEASUREMENTS.append(f"drill failed-tasks: {ledger}")


def test_custom_options_reach_the_task_on_every_pool_and_after_a_replay(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    job = uuid.uuid4()

    def call(queue: str = "default", suffix: str = "", **kwargs: Any) -> Any:
        return app.signature(f"promises.app.read_option{suffix}", kwargs=kwargs, queue=queue, job=job)

    sent = [call(queue).delay() for queue in POOLS]
    sent += [call().apply_async(countdown=1), (call() | call()).delay(), chord([call()], call())()]
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == [repr(job)] * len(sent)
    assert call(retry=True).delay().get(timeout=WAIT_TIMEOUT) == "None", "as on Redis"

    failed = {FAILURES: call(gate=gate).delay(), DEAD: call(suffix="_dead", gate=gate).delay()}
    for source in failed:
        wait_for(cluster, gate, 1, source)
    open_gate(store, gate)
    for source, result in failed.items():
        assert retry(cluster, gate, source) == 1
        assert value_after_retry(result) == repr(job)
