"""On every pool, a caller waiting for a task that will never run gets an error with the reason."""

from __future__ import annotations

import json
import time
import uuid
from typing import Any

import httpx
import psutil
import pytest
from celery import Celery, chain, chord, group
from celery.exceptions import ChordError, TaskRevokedError
from celery.result import AsyncResult

from clusterkit.ops.queues import transport
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.errors import DeadLetterError, MessageTooLargeError, ResultTooLargeError
from tests.support.clusters import everypool
from tests.support.clusters.everypool import POOLS
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually, suspended
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers.resultstore import error_count

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)
ECHO = "promises.app.echo"
UNKNOWN = "tasks.nobody.knows"
#: The start of a message body whose arguments contain an invalid date.
INVALID_DATE = b'[[{"__type__": "datetime", "__value__": "never"}], {}, '
EMPTY_EMBED = b'{"callbacks": null, "errbacks": null, "chain": null, "chord": null}]'
#: Name -> a body that no worker can decode, and extra message properties.
UNREADABLE: dict[str, tuple[bytes, dict[str, Any]]] = {
    "a value that only looks like a date": (INVALID_DATE + EMPTY_EMBED, {}),
    # On Python 3.15, only the size of the stack limits the depth.
    "nested too deep": (b"[[" + b"[" * 500_000 + b"]" * 500_000 + b"], {}, " + EMPTY_EMBED, {}),
    "another serializer": (b"- []\n- {}\n- {}\n", {"content_type": "application/x-yaml"}),
    "a megabyte that breaks off": (b'[["' + b"x" * 2**20, {}),
}


def put(cluster: LocalCluster, queue: str, body: bytes, **properties: Any) -> str:
    """Publish a task message with a raw body; return the task id."""
    task_id = str(uuid.uuid4())
    kept = {"content_type": "application/json", "content_encoding": "utf-8", "delivery_mode": 2, **properties}
    with transport.connected(cluster.model) as connection:
        message = transport.Message(body, kept, {"task": ECHO, "id": task_id})
        transport.Publisher(connection, cluster.model).publish(message, queue)
    return task_id


def error_of(result: AsyncResult) -> BaseException:
    """Return the exception that `result.get()` raises."""
    with pytest.raises(Exception) as caught:
        result.get(timeout=WAIT_TIMEOUT)
    return caught.value


def errback(app: Celery) -> tuple[Any, AsyncResult]:
    """Return an error callback that echoes its argument, and the callback's result."""
    signature = app.signature(ECHO, queue="default")
    return signature, signature.freeze()


@pytest.mark.gate
def test_unknown_task_raises_dead_letter_error_in_the_caller(app: Celery) -> None:
    for queue in POOLS:
        started = time.monotonic()
        result = app.send_task(UNKNOWN, queue=queue)
        error = error_of(result)
        MEASUREMENTS.append(
            f"notified of a dead letter, {queue}: {time.monotonic() - started:.2f} s after it was sent"
        )
        assert isinstance(error, DeadLetterError)
        assert f"rejected by the worker {queue}@localhost: NotRegistered" in str(error)
        assert result.state == "FAILURE"


@pytest.mark.gate
def test_send_task_gets_the_result_of_a_task_that_ignores_results(app: Celery) -> None:
    sent = {queue: app.send_task("promises.app.ignored", [queue], queue=queue) for queue in POOLS}
    assert {queue: result.get(timeout=WAIT_TIMEOUT) for queue, result in sent.items()} == {
        queue: queue for queue in POOLS
    }


def shown_as_failed(cluster: LocalCluster, sent: AsyncResult) -> dict[str, Any]:
    """Wait until Flower shows a task as failed; return Flower's record of it."""
    password = secrets.of(cluster.model).flower["admin"]
    url = f"http://127.0.0.1:{cluster.model.ports.flower}/api/task/info/{sent.id}"

    def shown() -> dict[str, Any]:
        answer = httpx.get(url, auth=("admin", password), trust_env=False, timeout=WAIT_TIMEOUT)
        found: dict[str, Any] = answer.json() if answer.is_success else {}
        return found if found.get("state") == "FAILURE" and found["name"] else {}

    failed: dict[str, Any] = eventually(
        shown, what="Flower shows the task as failed", cluster=cluster, every=1
    )
    return failed


@pytest.mark.gate
def test_long_exception_is_truncated_with_a_marker(cluster: LocalCluster, app: Celery) -> None:
    length = 5_000_000
    sent = {
        queue: app.send_task("promises.app.many", [length], {"raised": True}, queue=queue) for queue in POOLS
    }
    for result in sent.values():
        error = error_of(result)
        assert isinstance(error, ValueError)
        flower = shown_as_failed(cluster, result)
        assert len(flower["exception"]) <= 2_000
        for text in (str(error), result.traceback, flower["traceback"]):
            assert "characters left out ...]" in text
            assert len(text) < length / 100


@pytest.mark.gate
def test_oversized_result_fails_alone_and_in_a_chain(app: Celery) -> None:
    for queue in POOLS:
        first = app.signature("promises.app.many", [MAX_MESSAGE_SIZE], queue=queue)
        assert isinstance(error_of(first.apply_async()), ResultTooLargeError)
        storable = app.signature("promises.app.many", [MAX_MESSAGE_SIZE - 2], queue=queue)
        error = error_of((storable | app.signature(ECHO, queue=queue)).apply_async())
        assert isinstance(error, MessageTooLargeError)
        assert f"the message for {ECHO} has 16,777," in str(error)


@pytest.mark.parametrize("what", UNREADABLE)
def test_undecodable_task_raises_dead_letter_error_in_the_caller(
    cluster: LocalCluster, app: Celery, what: str
) -> None:
    body, properties = UNREADABLE[what]
    sent = {queue: put(cluster, queue, body, **properties) for queue in POOLS}
    for queue, task_id in sent.items():
        error = error_of(app.AsyncResult(task_id))
        assert isinstance(error, DeadLetterError)
        assert f"rejected by the worker {queue}@localhost" in str(error)


def test_expired_task_is_revoked_and_pending_again_after_replay(cluster: LocalCluster, app: Celery) -> None:
    """The `solo` pool prefetches one message and has no watchdog, so it can be suspended for long."""
    with suspended([psutil.Process(cluster.pid_of("worker-solo"))]):
        first = app.send_task(ECHO, ["first"], queue="solo")
        late = app.send_task(ECHO, ["late"], queue="solo", expires=1)
        error = error_of(late)
        assert isinstance(error, TaskRevokedError)
        assert "expired while it waited in the queue" in str(error)
        assert late.state == "REVOKED"
        cluster.make("failed-retry", "DEAD=1", f"ID={late.id}", "FORCE=1")
        again = app.AsyncResult(late.id)
        assert again.state == "PENDING"
    assert [result.get(timeout=WAIT_TIMEOUT) for result in (first, again)] == ["first", "late"]


def test_each_dead_letter_of_a_reused_id_is_reported(app: Celery) -> None:
    task_id = app.send_task(ECHO, [1], queue="default").id
    assert app.AsyncResult(task_id).get(timeout=WAIT_TIMEOUT) == 1
    for name in (f"{UNKNOWN}.first", f"{UNKNOWN}.second"):
        called, call = errback(app)
        app.send_task(name, task_id=task_id, queue="default", link_error=[called])
        assert call.get(timeout=WAIT_TIMEOUT) == task_id
        assert name in str(app.backend.get_result(task_id))


def test_dead_letter_result_does_not_reveal_hidden_arguments(app: Celery) -> None:
    result = app.send_task(UNKNOWN, ["4111-secret"], argsrepr="(hidden)", queue="default")
    assert isinstance(error_of(result), DeadLetterError)
    assert app.backend.get_task_meta(result.id)["args"] == "(hidden)"


@pytest.mark.gate
def test_dead_lettered_part_fails_the_chord_and_calls_error_callbacks(app: Celery) -> None:
    """The part's and the body's error callbacks run, and the ChordError names the part."""
    for queue in POOLS:
        called, call = errback(app)
        part = app.signature(UNKNOWN, queue=queue, link_error=[called])
        frozen = part.freeze()
        body_called, body_call = errback(app)
        body = app.signature(ECHO, queue="default").on_error(body_called)
        sent = chord([app.signature(ECHO, [1], queue=queue), part], body, app=app).apply_async()
        error = error_of(app.AsyncResult(sent.id))
        assert isinstance(error, ChordError)
        assert frozen.id in str(error)
        assert "NotRegistered" in str(error)
        assert call.get(timeout=WAIT_TIMEOUT) == frozen.id
        assert body_call.get(timeout=WAIT_TIMEOUT) == sent.id


def test_error_callback_runs_for_a_task_with_undecodable_arguments(
    cluster: LocalCluster, app: Celery
) -> None:
    """The callbacks follow the arguments in the body, and must be readable even if those are not."""
    called, call = errback(app)
    embed = {"callbacks": None, "errbacks": [dict(called)], "chain": None, "chord": None}
    put(
        cluster,
        "gevent",
        UNREADABLE["nested too deep"][0][: -len(EMPTY_EMBED)] + json.dumps([embed])[1:].encode(),
    )
    assert call.get(timeout=WAIT_TIMEOUT)


def test_dead_lettered_step_fails_the_last_result_of_a_chain(app: Celery) -> None:
    steps = [app.signature(UNKNOWN, queue="threads"), app.signature(ECHO, queue="default")]
    last = chain(*steps, app=app).apply_async()
    assert isinstance(error_of(app.AsyncResult(last.id)), DeadLetterError)


@pytest.mark.gate
def test_callers_are_notified_after_the_notifier_is_killed(cluster: LocalCluster, app: Celery) -> None:
    notifiers = [
        line
        for line, arguments in cluster.command_lines().items()
        if "clusterkit.runtime.services.deadletter_notifier" in arguments
    ]
    assert len(notifiers) == 1
    assert "notifier_launcher" not in str(cluster.command_lines()), "no process waits to take over"
    notifiers[0].kill()
    result = group([app.signature(UNKNOWN, queue=queue) for queue in POOLS], app=app).apply_async()
    for member in result.results:
        assert isinstance(error_of(member), DeadLetterError)


@pytest.mark.gate
def test_callers_are_notified_after_a_permanent_store_error_is_repaired(
    cluster: LocalCluster, app: Celery
) -> None:
    store = session.operator_app(cluster.model).backend.client
    called, call = errback(app)
    part = app.signature(UNKNOWN, queue="default", link_error=[called])
    key, errors = app.backend.get_key_for_task(part.freeze().id), error_count(store, "WRONGTYPE")
    store.rpush(key, "not a result")
    try:
        echo = app.signature(ECHO, queue="default")
        sent = chord([echo.clone([1]), part], echo.clone(), app=app).apply_async()
        eventually(lambda: error_count(store, "WRONGTYPE") > errors, what="the notifier gets the error")
        assert isinstance(error_of(app.send_task(UNKNOWN, queue="default")), DeadLetterError)
    finally:
        store.delete(key)
    assert isinstance(error_of(app.AsyncResult(part.id)), DeadLetterError)
    assert isinstance(error_of(app.AsyncResult(sent.id)), ChordError)
    assert call.get(timeout=WAIT_TIMEOUT) == part.id


def test_message_is_kept_until_a_deleted_dead_letter_queue_is_recreated(
    cluster: LocalCluster, app: Celery
) -> None:
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        channel.queue_delete(DEAD_LETTERS)
        result = app.send_task(UNKNOWN, queue="default")
        assert isinstance(error_of(result), DeadLetterError)
        eventually(
            lambda: not channel.queue_declare(NOTIFICATIONS, passive=True).message_count,
            what="the notification is consumed",
        )
        channel.queue_declare(
            DEAD_LETTERS, durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"}
        )
        channel.queue_bind(DEAD_LETTERS, DEAD_LETTERS, "#")
    eventually(lambda: cluster.waiting(DEAD_LETTERS) == 1, what="the dead letter arrives", cluster=cluster)
    cluster.make("failed-drop", "DEAD=1", "ALL=1", "YES=1")
