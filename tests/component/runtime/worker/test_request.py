"""clusterkit's request class applies to every task, including one with a custom request class."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import celery
import celery.worker.request
import pytest
from celery import Celery, signals
from celery.concurrency import solo
from celery.events.dispatcher import EventDispatcher

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract.counters import counters
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.core.store import history, rejections
from clusterkit.runtime.worker.consumer import Consumer
from clusterkit.runtime.worker.lifecycle import Request
from tests.support.fakes.steppedworker import Start, Worker
from tests.support.fakes.workernode import Node
from tests.support.harness import WAIT_TIMEOUT
from tests.support.inputs.malformed_messages import Fuzzed


class OwnRequest(celery.worker.request.Request):
    """A custom request class, as in Celery's documentation."""

    failed: list[str] = []  # noqa: RUF012 - shared by all requests

    def on_failure(self, *args: Any, **options: Any) -> None:
        super().on_failure(*args, **options)
        self.failed.append(self.name)


class WithBase(celery.Task):
    """A custom task class that is unrelated to clusterkit."""


class WithRequest(celery.Task):
    """Has a request class of its own."""

    Request = f"{__name__}:OwnRequest"


@pytest.mark.parametrize("base", [None, WithBase, WithRequest])
def test_records_why_a_task_was_dead_lettered(base: type | None, monkeypatch: pytest.MonkeyPatch) -> None:
    app = protect(Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False))
    recorded: list[Any] = []
    monkeypatch.setattr(
        rejections.Recorder, "write", lambda _, message, error, ran: recorded.append((type(error), ran))
    )

    monkeypatch.setattr(OwnRequest, "failed", [])

    @app.task(name="unit.fail", base=base, acks_on_failure=False, shared=False)
    def fail() -> None:
        raise LookupError

    node = Node(app, solo.TaskPool, Consumer)
    with node.activated():
        node.receive(Fuzzed({"task": "unit.fail", "id": "1"}, b"[[], {}, {}]"))
        assert node.outcome(1) == "dead"
    assert recorded == [(LookupError, True)]
    assert OwnRequest.failed == (["unit.fail"] if base is WithRequest else [])


@pytest.mark.parametrize("pool", ["prefork", "unbatched", "gevent"])
@pytest.mark.parametrize(
    ("options", "fate"), [({}, "ack"), ({"acks_on_timeout": False}, "requeue"), ({"acks_late": False}, "ack")]
)
def test_a_hard_time_limit_is_reported_once(
    start_worker: Start, pool: str, options: dict[str, bool], fate: str
) -> None:
    worker, reports = start_worker(pool), []
    task, failed = worker.app.tasks["limited"], counters.tasks().get("limited")
    failed_before = failed.failed if failed else 0
    vars(task).update(options, time_limit=0.2)
    worker.consumer.update_strategies()

    @worker.app.task(name="unit.errback", shared=False)
    def errback(request: Any, error: Exception, traceback: Any) -> None:
        reports.append("errback")

    def on_failure(**_: Any) -> None:
        reports.append("signal")

    body = [[str(worker.folder), "a", "block"], {}, {"errbacks": [errback.s()]}]
    signals.task_failure.connect(on_failure)
    try:
        message = worker.receive(Fuzzed({"task": "limited", "id": "a"}, json.dumps(body).encode()))
        worker.until(lambda: "signal" in reports and message.delivery_tag in worker.channel.settled)
    finally:
        signals.task_failure.disconnect(on_failure)
    assert reports == ["errback", "signal"]
    assert counters.tasks()["limited"].failed == failed_before + 1
    assert worker.channel.settled[message.delivery_tag] == fate


def test_a_hard_time_limit_during_a_cold_shutdown_requeues_the_task(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Celery stores no failure then, so an acknowledgement would lose the task."""
    worker = start_worker()
    monkeypatch.setattr("celery.worker.state.should_terminate", 1)
    worker.send("a", "limited", again=False, a="block")
    assert worker.settled("a") == ["requeue"]


def recording(worker: Worker) -> Worker:
    """Enable events, as on every node: otherwise Celery does not report a success to the request class."""
    events = worker.consumer.event_dispatcher = EventDispatcher(app=worker.app, groups=["worker"])
    events.enabled = True
    worker.consumer.update_strategies()
    history.pending.clear()
    return worker


def attempts(task_id: str) -> list[dict[str, Any]]:
    """Return the attempts of a task as the pending records would leave them in the store."""
    records = (record[0] for record in history.pending)
    found = {field: json.loads(str(text)) for key, field, text in records if key == f"task:{task_id}"}
    return list(found.values())


@pytest.mark.parametrize("pool", ["prefork", "unbatched", "threads", "gevent", "solo"])
def test_records_the_success_of_a_replayed_task(start_worker: Start, pool: str) -> None:
    """If the task ignores its result, its page would otherwise keep showing the failure."""
    worker = recording(start_worker(pool))
    worker.send("plain replayed")
    worker.settled("plain replayed")
    worker.until(lambda: [attempt["state"] for attempt in attempts("replayed")] == ["SUCCESS"])
    assert not attempts("plain")


@pytest.mark.parametrize(
    ("pool", "task", "action", "error"),
    [
        *((pool, "short", "die", "WorkerLostError(") for pool in ("prefork", "unbatched")),
        *((pool, "short", "unpicklable", "reject ") for pool in ("prefork", "threads", "gevent", "solo")),
        *((pool, "limited", "wait", "TimeLimitExceeded(") for pool in ("prefork", "unbatched", "gevent")),
    ],
)
def test_records_a_requeued_attempt_with_its_error_and_then_the_next_attempt(
    start_worker: Start, pool: str, task: str, action: str, error: str
) -> None:
    worker = recording(start_worker(pool))
    worker.send("a", task, again=False, a=action)
    assert worker.settled("a") == ["requeue"]
    worker.send("a", again=True)
    assert worker.settled("a") == ["ack"]
    worker.until(lambda: attempts("a")[-1]["state"] == "SUCCESS")
    first, second = attempts("a")
    assert (first["state"], first["error"][: len(error)]) == ("REQUEUED", error)
    assert (first["node"], "error" in second) == (worker.consumer.hostname, False)


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
@pytest.mark.parametrize(("action", "state"), [("fail", "FAILURE"), ("retry", "RETRY")])
def test_records_the_tasks_own_error(start_worker: Start, pool: str, action: str, state: str) -> None:
    worker = recording(start_worker(pool))
    worker.send("a", again=False, a=action)
    worker.until(lambda: attempts("a"))
    assert [(attempt["state"], attempt["error"]) for attempt in attempts("a")] == [
        (state, "LookupError('no row')")
    ]


def test_counts_tasks_while_events_are_off() -> None:
    app = protect(Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False))

    @app.task(name="unit.counted", shared=False)
    def divide(number: int) -> float:
        return 1 / number

    node = Node(app, solo.TaskPool, Consumer)
    with node.activated():
        for number in (1, 0, 2):
            headers = {"task": "unit.counted", "id": str(number), SENT: time.time() - 20}
            node.receive(Fuzzed(headers, f"[[{number}], {{}}, {{}}]".encode()))
        assert [node.outcome(number) for number in (1, 2, 3)] == ["ack"] * 3
    found = counters.tasks()["unit.counted"]
    assert (found.started, found.succeeded, found.failed, found.retried) == (3, 2, 1, 0)
    assert (sum(found.waited.buckets), sum(found.ran.buckets)) == (3, 2)
    assert 60 <= found.waited.sum < 60 + WAIT_TIMEOUT


def test_a_redelivered_success_is_acknowledged_and_counted_once() -> None:
    app = protect(Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False))

    @app.task(name="unit.once", shared=False, ignore_result=True)
    def once() -> None:
        """Do nothing."""

    node = Node(app, solo.TaskPool, Consumer)
    message = Fuzzed({"task": "unit.once", "id": "once", SENT: time.time()}, b"[[], {}, {}]")
    with node.activated():
        node.receive(message)
        assert node.outcome(1) == "ack"
        node.receive(message, again=True)
        assert node.outcome(2) == "ack"
    assert counters.tasks()["unit.once"].succeeded == 1


def test_counts_a_start_once_and_measures_the_wait_from_the_eta() -> None:
    due = datetime(2026, 1, 1, tzinfo=UTC)
    request: Any = SimpleNamespace(
        _counted=False,
        type="unit.delayed",
        eta=due,
        time_start=due.timestamp() + 3,
        request_dict={SENT: due.timestamp() - 60},
        delivery_info={"redelivered": True},
    )
    Request._count_start(request)
    Request._count_start(request)
    found = counters.tasks()["unit.delayed"]
    assert (found.started, found.redelivered, found.waited.sum) == (1, 1, 3)
