"""A worker node and a real result store: reused task ids, error replies and hidden arguments."""

from __future__ import annotations

import json
import os
import signal
import socket
import threading
import uuid
from typing import TYPE_CHECKING, Any

import pytest
from billiard.einfo import ExceptionInfo
from billiard.exceptions import WorkerLostError
from celery import Celery, chord, signals
from celery.app.task import Context
from celery.backends.cache import CacheBackend
from celery.concurrency import solo
from celery.exceptions import Ignore, SoftTimeLimitExceeded
from celery.worker import state

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.core.publish import frames
from clusterkit.runtime.core.store import backend
from clusterkit.runtime.core.store import revokes as revoked
from clusterkit.runtime.worker.consumer import Consumer
from clusterkit.runtime.worker.execute import revokes
from tests.support.fakes.workernode import Node
from tests.support.harness import WAIT_TIMEOUT
from tests.support.inputs.malformed_messages import Fuzzed
from tests.support.servers.resultstore import ADDRESSES, Store, error_count, running, unwritable, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

UNSTORABLE: dict[str, Callable[[], object]] = {"no JSON": object, "too large": lambda: "x" * MAX_MESSAGE_SIZE}


class Worker:
    """Publishes and runs one task id; ``runs`` lists the argument of each run."""

    def __init__(self, store: Store) -> None:
        self.app = protect(Celery("unit", broker="memory://", set_as_current=False))
        backend.attach(self.app, store.file("worker"))
        self.id = str(uuid.uuid4())
        self.runs: list[Any] = []

        @self.app.task(name="unit.echo", bind=True, shared=False)
        def echo(task: Any, value: Any = None, **_: Any) -> Any:
            self.runs.append(value)
            if value == "fail":
                raise ValueError(value)
            if value == "give up":
                raise task.retry(max_retries=0)
            if value == "retry" and not task.request.retries:
                raise task.retry(countdown=0)
            if value == "update_state" and len(self.runs) == 1:
                task.delay("child")
                task.update_state(state="SUCCESS")
                raise Ignore  # like a crash, this sends no later step
            if value == "mark_as_done" and len(self.runs) == 1:
                task.backend.mark_as_done(self.id, value, task.request)
                raise Ignore
            if value == "progress":
                try:
                    task.update_state(state="STARTED", meta={"done": 1})
                except SoftTimeLimitExceeded:
                    return "cleaned up"
            return UNSTORABLE[value]() if value in [*UNSTORABLE] else value

        self.task = echo
        self.node = Node(self.app, solo.TaskPool, Consumer)

    def publish(self, *args: Any, **options: Any) -> Fuzzed:
        with frames.captured(self.app) as sent:
            self.task.apply_async(args, task_id=self.id, **options)
        return _message(sent[0])

    def run(self, message: Fuzzed, *, again: bool = False) -> str:
        """Deliver ``message``; return "ack", "requeue" or "dead"."""
        self.node.receive(message, again=again)
        return self.node.outcome(self.node.number)

    def sent_by(self, message: Fuzzed, *, again: bool = False) -> list[Any]:
        """Deliver ``message``; return the first argument of each task that the worker then sends."""
        with frames.captured(self.app) as sent:
            self.run(message, again=again)
        return [captured.args_body[0][0] for captured in sent]

    def retry_of(self, message: Fuzzed) -> Fuzzed:
        with frames.captured(self.app) as sent:
            self.run(message)
        return _message(sent[0])

    def hold(self, message: Fuzzed) -> Any:
        """Deliver ``message`` without running it; return its request."""
        held: list[Any] = []
        consumer, pool = self.node.consumer, self.node.consumer.on_task_request
        consumer.on_task_request = held.append
        consumer.update_strategies()
        self.node.receive(message)
        consumer.on_task_request = pool
        consumer.update_strategies()
        return held[0]

    def lose(self, message: Fuzzed) -> str:
        """Deliver ``message`` to a pool process that dies; return "ack", "requeue" or "dead"."""
        request = self.hold(message)
        try:
            raise WorkerLostError
        except WorkerLostError:
            request.on_failure(ExceptionInfo())
        return self.node.outcome(self.node.number)

    @property
    def result(self) -> Any:
        meta = self.app.backend.get_task_meta(self.id)
        return meta["status"], meta["result"]


def _message(sent: frames.Captured) -> Fuzzed:
    return Fuzzed(sent.content.properties["application_headers"], sent.content.body.encode())


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture
def worker(store: Store, monkeypatch: pytest.MonkeyPatch) -> Iterator[Worker]:
    monkeypatch.setattr("clusterkit.runtime.worker.receive.redelivery._TIMEOUT", 60.0)
    started = Worker(store)
    with started.node.activated():
        yield started


# Reused ids.


@pytest.mark.parametrize("ignore_result", [False, True])
def test_skips_a_redelivery_only_after_a_success_of_the_same_publish(
    worker: Worker, ignore_result: bool
) -> None:
    first, second = (worker.publish("same", ignore_result=ignore_result) for _ in range(2))
    assert [worker.run(first), worker.run(first, again=True)] == ["ack", "ack"]
    assert worker.runs == ["same"]
    assert [worker.run(second, again=True), worker.run(second, again=True)] == ["ack", "ack"]
    assert worker.runs == ["same", "same"]


def test_runs_every_redelivery_from_a_stock_producer(worker: Worker) -> None:
    message = worker.publish("stock")
    del message.headers[SENT]
    worker.run(message)
    worker.run(message, again=True)
    assert worker.runs == ["stock", "stock"]


def test_a_failure_replaces_the_success_of_an_earlier_call_only(worker: Worker) -> None:
    older, succeeds, newer = (worker.publish(value) for value in ("fail", "ok", "fail"))
    worker.run(succeeds)
    worker.run(older)
    assert worker.result == ("SUCCESS", "ok")
    worker.run(newer)
    assert isinstance(worker.result[1], ValueError)


def test_a_late_retry_state_keeps_the_success_of_the_retry_despite_clock_skew(worker: Worker) -> None:
    message = worker.publish("retry")
    message.headers[SENT] += 3_600
    worker.run(worker.retry_of(message))
    worker.retry_of(message)
    assert worker.result == ("SUCCESS", "retry")


def test_the_last_attempt_is_stored_although_the_task_resets_its_retries(worker: Worker) -> None:
    message = worker.publish("retry")
    message.headers[SENT] += 3_600
    second = worker.retry_of(message)
    second.headers["retries"] = 0  # as after `self.request.retries -= 1`
    third = Context(worker.retry_of(second).headers)
    worker.app.backend.store_result(worker.id, ValueError(), "FAILURE", request=third)
    worker.retry_of(second)
    assert worker.result[0] == "FAILURE"


@pytest.mark.parametrize(("lost", "outcome"), [("first", "ack"), ("second", "requeue")])
def test_a_lost_process_counts_as_a_success_only_for_the_same_publish(
    worker: Worker, lost: str, outcome: str
) -> None:
    messages = {value: worker.publish(value) for value in ("first", "second")}
    worker.run(messages["first"])
    assert worker.lose(messages[lost]) == outcome


def test_an_earlier_success_does_not_hide_an_exit_before_the_task(worker: Worker) -> None:
    def leave(**_: Any) -> None:
        raise SystemExit

    worker.run(worker.publish("first"))
    signals.task_prerun.connect(leave)
    try:
        worker.run(worker.publish("second"))
    finally:
        signals.task_prerun.disconnect(leave)
    assert (worker.result[0], worker.runs) == ("FAILURE", ["first"])


def test_runs_a_redelivery_if_the_app_has_its_own_result_backend(worker: Worker) -> None:
    worker.task.backend = CacheBackend(worker.app, backend="memory")
    worker.run(worker.publish("own"), again=True)
    assert worker.runs == ["own"]


def test_runs_a_stamped_task_that_is_neither_revoked_nor_expired(worker: Worker) -> None:
    revokes.marks[revokes.COMPLETE] = 1
    try:
        worker.run(worker.publish("valid", expires=3_600, stamped_headers=["order"], order=worker.id))
    finally:
        revokes.invalidate()
    assert worker.runs == ["valid"]


def test_an_expired_message_does_not_revoke_its_id(worker: Worker) -> None:
    message = worker.publish("expired")
    message.headers["expires"] = "2020-01-01T00:00:00+00:00"
    worker.run(message)
    assert worker.result[0] == "REVOKED"
    worker.run(worker.publish("fresh"))
    assert worker.runs == ["fresh"]


@pytest.mark.parametrize("arrives", ["before the revoke", "after the revoke"])
def test_revoking_a_stamp_does_not_revoke_the_id(worker: Worker, arrives: str) -> None:
    stamp = {"order": worker.id}
    message = worker.publish("stamped", stamped_headers=["order"], **stamp)
    request = worker.hold(message) if arrives == "before the revoke" else None
    revokes.revoke_by_stamped_headers(worker, stamp)
    if request:
        assert request.revoked()
    else:
        worker.run(message)
    assert worker.result[0] == "REVOKED"
    assert worker.id not in state.revoked
    worker.run(worker.publish("unstamped"))
    assert worker.runs == ["unstamped"]


# Later steps.


@pytest.mark.parametrize(("has_succeeded", "expected"), [(False, "REVOKED"), (True, "PENDING")])
def test_an_expired_task_revokes_the_later_steps_unless_it_has_already_succeeded(
    worker: Worker, has_succeeded: bool, expected: str
) -> None:
    step = worker.task.si("next")
    later = step.freeze()
    message = worker.publish("first", chain=[step])
    if has_succeeded:
        assert worker.sent_by(message) == ["next"]
    message.headers["expires"] = "2020-01-01T00:00:00+00:00"
    assert worker.run(message, again=has_succeeded) == "ack"
    assert later.state == expected


@pytest.mark.parametrize("value", UNSTORABLE)
@pytest.mark.parametrize("option", ["chain", "link"])
def test_a_result_that_cannot_be_stored_stops_the_later_steps(
    worker: Worker, option: str, value: str
) -> None:
    step = worker.task.si("next")
    later, options = step.freeze(), {option: [step], "link_error": worker.app.signature("elsewhere")}
    assert worker.sent_by(worker.publish(value, **options)) == [worker.id], "only the error callback"
    assert (worker.result[0], later.state) == ("FAILURE", "FAILURE" if option == "chain" else "PENDING")
    assert worker.sent_by(worker.publish(value, ignore_result=True, **options)) == ["next"]


@pytest.mark.parametrize("how", ["update_state", "mark_as_done"])
@pytest.mark.parametrize("option", ["chain", "link"])
def test_a_success_that_the_task_stored_itself_does_not_skip_its_later_steps(
    worker: Worker, option: str, how: str
) -> None:
    message = worker.publish(how, **{option: [worker.task.si("next")]})
    assert "next" not in worker.sent_by(message)
    assert worker.result[0] == "SUCCESS"
    if how == "update_state":
        assert worker.lose(message) == "requeue"
    assert worker.sent_by(message, again=True) == ["next"]
    assert worker.sent_by(message, again=True) == []
    assert worker.runs == [how, how]


def test_a_header_task_whose_result_was_stored_but_not_counted_finishes_its_chord(worker: Worker) -> None:
    with frames.captured(worker.app) as sent:
        chord([worker.task.s("part").set(task_id=worker.id)], worker.task.s(), app=worker.app).delay()
    message = _message(sent[0])
    worker.app.backend.store_result(worker.id, "stored", "SUCCESS", request=Context(message.headers))
    assert worker.lose(message) == "requeue"
    assert (worker.sent_by(message, again=True), worker.runs) == ([["stored"]], [])


# Error replies.


def test_a_message_is_acknowledged_only_when_the_store_can_write_again(worker: Worker, store: Store) -> None:
    admin = store.admin(ADDRESSES[0])
    admin.config_resetstat()
    delivery = threading.Thread(target=worker.node.receive, args=(worker.publish("kept"),), daemon=True)

    def was_retried() -> bool:
        refused = error_count(admin, "MISCONF")
        return refused > 2 or not delivery.is_alive()

    with unwritable(admin):
        delivery.start()
        wait_until("the write is retried", was_retried)
        assert not worker.node.channel.settled
    assert worker.node.outcome(1) == "ack"
    delivery.join()
    assert (worker.result, worker.runs) == (("SUCCESS", "kept"), ["kept"])


def test_a_permanent_error_in_the_revoke_lookup_requeues_the_message(worker: Worker, store: Store) -> None:
    admin, message = store.admin(ADDRESSES[0]), worker.publish("kept")
    revokes.invalidate()
    admin.set(revoked.KEY, "not a sorted set")
    try:
        assert worker.run(message) == "requeue"
    finally:
        admin.delete(revoked.KEY)
    assert worker.runs == []


def test_a_result_that_the_store_refuses_permanently_requeues_the_message(
    worker: Worker, store: Store
) -> None:
    admin, message = store.admin(ADDRESSES[0]), worker.publish("kept")
    admin.execute_command("ACL", "SETUSER", "worker", "-set")
    try:
        with pytest.warns(RuntimeWarning, match="outside body"):
            assert worker.run(message) == "requeue"
    finally:
        admin.execute_command("ACL", "SETUSER", "worker", "+set")


@pytest.mark.parametrize(
    ("value", "track_started", "expected"),
    [
        ("kept", True, ("requeue", "PENDING", None)),
        ("progress", False, ("ack", "SUCCESS", "cleaned up")),
    ],
)
def test_a_soft_time_limit_while_waiting_for_the_store_does_not_fail_the_task(
    worker: Worker, store: Store, value: str, track_started: bool, expected: tuple[str, str, Any]
) -> None:
    worker.task.track_started = track_started
    admin, message = store.admin(ADDRESSES[0]), worker.publish(value)

    def on_limit(*_: Any) -> None:
        """Raise in the main thread, as billiard's handler in a pool process does."""
        raised.set()
        raise SoftTimeLimitExceeded

    def fault() -> None:
        with unwritable(admin):
            admin.config_resetstat()
            started.set()
            wait_until("a write is refused", lambda: "errorstat_MISCONF" in admin.info("errorstats"))
            os.kill(os.getpid(), signal.SIGUSR1)
            raised.wait(WAIT_TIMEOUT)

    started, raised = threading.Event(), threading.Event()
    handler = signal.signal(signal.SIGUSR1, on_limit)
    faulty = threading.Thread(target=fault)
    faulty.start()
    try:
        assert started.wait(WAIT_TIMEOUT)
        outcome = worker.run(message)
    finally:
        faulty.join()
        signal.signal(signal.SIGUSR1, handler)
    assert (outcome, *worker.result) == expected


# Arguments.

#: Bytes in a stored result. The allocator's next size is 5,120, which is over 100 MB for 20,000 tasks.
MAX_STORED = 4_096


def stored_of(worker: Worker, task_id: str = "") -> Any:
    return worker.app.backend.get(worker.app.backend.get_key_for_task(task_id or worker.id))


@pytest.mark.parametrize("value", ["ok", "fail", "give up"])
@pytest.mark.parametrize("sender", ["celery", "own text", "no text"])
def test_a_result_stays_small_whatever_the_size_of_the_arguments(
    worker: Worker, value: str, sender: str
) -> None:
    large = "x" * 100_000
    follower = worker.task.si(large).set(task_id=f"{worker.id}-next")
    options = {"chain": [follower], "stamped_headers": ["order"], "order": large}
    message = worker.publish(value, kwargs={"more": large}, **options)
    message.headers["kwargsrepr"] = {"own text": large, "no text": None}.get(
        sender, message.headers["kwargsrepr"]
    )
    assert worker.run(message) == "ack"
    assert len(stored_of(worker)) <= MAX_STORED
    assert value == "ok" or len(stored_of(worker, follower.id)) <= MAX_STORED
    result = worker.app.AsyncResult(worker.id)
    assert (result.name, result.worker, result.queue) == ("unit.echo", socket.gethostname(), "default")
    assert (result.args, result.retries) == (f"({value!r},)", 0)
    assert "xxx" in result.kwargs


@pytest.mark.parametrize("extended", [False, True])
@pytest.mark.parametrize("value", ["ok", "fail", "retry", "give up"])
def test_hidden_arguments_are_stored_as_their_replacement_text(
    worker: Worker, value: str, extended: bool
) -> None:
    worker.app.conf.result_extended = extended
    message = worker.publish(value, kwargs={"card": "4111-secret"}, kwargsrepr="{'card': '****'}")
    worker.run(worker.retry_of(message) if value == "retry" else message)
    stored = stored_of(worker)
    assert b"secret" not in stored
    assert json.loads(stored)["kwargs"] == "{'card': '****'}"
    assert json.loads(stored)["args"] == ([value] if extended else f"({value!r},)")


def test_a_custom_request_can_store_its_own_failure(worker: Worker) -> None:
    worker.run(worker.publish("an earlier call"))
    request = worker.hold(worker.publish("4111-secret", argsrepr="(hidden)"))
    worker.app.backend.store_result(worker.id, ValueError("timed out"), "FAILURE", request=request)
    stored = json.loads(stored_of(worker))
    assert (stored["status"], stored["args"]) == ("FAILURE", "(hidden)")


@pytest.mark.parametrize("extended", [False, True])
def test_hidden_arguments_of_a_failed_chains_next_task_are_not_stored(worker: Worker, extended: bool) -> None:
    worker.app.conf.result_extended = extended
    follower = worker.task.si("4111-secret").set(argsrepr="(hidden)", task_id=f"{worker.id}-next")
    worker.run(worker.publish("fail", chain=[follower]))
    meta = worker.app.backend.get_task_meta(follower.id)
    assert (meta["status"], meta["args"]) == ("FAILURE", "(hidden)")


@pytest.mark.parametrize(
    "value",
    [
        1,
        "it's",
        (1,),
        {1: (2, [3, (4, (5,))])},
        pytest.param("x" * 5_000, id="long"),
        list(range(5_000)),
        uuid.UUID(int=1),
    ],
)
def test_result_extended_stores_other_arguments_as_they_are(worker: Worker, value: Any) -> None:
    worker.app.conf.result_extended = True
    worker.run(worker.publish(value, kwargs={"more": value}))
    meta = worker.app.backend.get_task_meta(worker.id)
    assert (meta["args"], meta["kwargs"]) == (worker.runs, {"more": worker.runs[0]})
