"""clusterkit's request class applies to every task, including one with a custom request class."""

from __future__ import annotations

import json
import time
import traceback
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import celery
import celery.worker.request
import pytest
from celery import Celery, signals
from celery.concurrency import solo

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract.attempts import Attempt, State
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.core.store import periodic_runs, rejections
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.worker.consumer import Consumer
from clusterkit.runtime.worker.lifecycle import Request
from tests.support.fakes.steppedworker import BALLAST, TASKS, Start
from tests.support.fakes.workernode import Node
from tests.support.harness import WAIT_TIMEOUT
from tests.support.inputs.malformed_messages import Fuzzed


class OwnRequest(celery.worker.request.Request):
    """A custom request class, as in Celery's documentation."""

    failed: list[str] = []  # noqa: RUF012 - shared by all requests
    frames: list[str] = []  # noqa: RUF012

    def on_failure(self, exc_info: Any, *args: Any, **options: Any) -> None:
        self.frames.extend(frame.f_code.co_name for frame, _ in traceback.walk_tb(exc_info.tb))
        super().on_failure(exc_info, *args, **options)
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
    worker.record_events()

    @worker.app.task(name="unit.errback", shared=False)
    def errback(request: Any, error: Exception, _traceback: Any) -> None:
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
    worker.until(lambda: worker.attempts("a"))
    (attempt,) = worker.attempts("a")
    assert attempt.state == ("REQUEUED" if fate == "requeue" else "FAILURE")
    assert attempt.error.startswith("TimeLimitExceeded(")
    assert attempt.detail.startswith("Stack at the hard time limit")


def test_a_hard_time_limit_during_a_cold_shutdown_requeues_the_task(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Celery stores no failure then, so an acknowledgement would lose the task."""
    worker = start_worker()
    monkeypatch.setattr("celery.worker.state.should_terminate", 1)
    worker.send("a", "limited", again=False, a="block")
    assert worker.settled("a") == ["requeue"]


POOLS = ["prefork", "unbatched", "threads", "gevent", "solo"]


@pytest.mark.parametrize("pool", POOLS)
def test_each_delivery_ends_in_one_attempt(start_worker: Start, pool: str) -> None:
    expected = {
        "plain": ("ack", "SUCCESS", ""),
        "fail": ("ack", "FAILURE", "LookupError('no row')"),
        "retry": ("ack", "RETRY", "LookupError('no row')"),
        "reject": ("dead", "FAILURE", "reject requeue=False: no"),
        "ignore": ("ack", "IGNORED", ""),
        "replace": ("ack", "REPLACED", ""),
    }
    worker = start_worker(pool)
    worker.record_events()
    worker.send(" ".join(expected), again=False, **{name: name for name in expected})
    worker.until(lambda: all(worker.attempts(name) and worker.fate(name) for name in expected))
    for name, outcome in expected.items():
        (attempt,) = worker.attempts(name)
        assert (worker.fate(name), attempt.state, attempt.error) == outcome
        assert (attempt.node, attempt.dead) == (worker.consumer.hostname, name == "reject")
        assert (attempt.due is not None) == (name == "retry")
        assert None not in (attempt.started, attempt.runtime)
    events = worker.consumer.event_dispatcher.task_events
    stock = ["task-received", "task-started", "task-failed", "task-rejected"]
    assert [event["type"] for event in events if event["uuid"] == "reject"] == stock


@pytest.mark.parametrize(
    ("pool", "task", "action", "error", "detail"),
    [
        *((pool, "short", "die", "WorkerLostError(", "SIGKILL") for pool in ("prefork", "unbatched")),
        *((pool, "short", "unpicklable", "reject ", "") for pool in POOLS),
        *(
            (pool, "limited", "wait", "TimeLimitExceeded(", "in step")
            for pool in ("prefork", "unbatched", "gevent")
        ),
    ],
)
def test_reports_a_requeued_attempt_with_its_error_and_then_the_next_attempt(  # noqa: PLR0913, PLR0917
    start_worker: Start, pool: str, task: str, action: str, error: str, detail: str
) -> None:
    worker = start_worker(pool)
    worker.record_events()
    worker.send("a", task, again=False, a=action)
    assert worker.settled("a") == ["requeue"]
    worker.send("a", again=True)
    assert worker.settled("a") == ["ack"]
    worker.until(lambda: "SUCCESS" in [attempt.state for attempt in worker.attempts("a")])
    first, second = worker.attempts("a")
    assert (first.state, first.error[: len(error)], detail in first.detail) == ("REQUEUED", error, True)
    assert (first.redelivered, second.redelivered, second.error) == (False, True, "")


@pytest.mark.parametrize("pool", POOLS)
def test_measures_what_the_pool_can_attribute_to_a_task(start_worker: Start, pool: str) -> None:
    worker = start_worker(pool)
    worker.record_events()
    worker.send("a", again=False, a="work")
    worker.until(lambda: worker.attempts("a"))
    (attempt,) = worker.attempts("a")
    assert attempt.cpu is None if pool == "gevent" else (attempt.cpu or 0) > 0.04
    assert (attempt.memory is None) == (pool in {"threads", "gevent"})
    if worker.pool.uses_semaphore:  # this process may have had a higher peak before
        assert (attempt.memory or 0) > BALLAST / 2


@pytest.mark.parametrize("pool", ["prefork", "unbatched"])
def test_the_apps_request_class_gets_the_frames_of_a_failure(
    start_worker: Start, pool: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(OwnRequest, "frames", [])
    monkeypatch.setitem(TASKS, "own", {"base": WithRequest})
    worker = start_worker(pool)
    worker.send("a", "own", again=False, a="fail")
    assert worker.settled("a") == ["ack"]
    assert OwnRequest.frames[-1] == "step"


def test_notes_the_start_and_the_final_outcome_of_a_periodic_task(start_worker: Start) -> None:
    worker = start_worker()
    periodic_runs.pending.clear()
    worker.send("plain periodic1 periodic2 periodic3", again=False, periodic2="retry", periodic3="fail")
    worker.settled("plain periodic1 periodic2 periodic3")
    assert sorted(run[:2] for _, run in periodic_runs.pending) == [
        ("periodic1", "STARTED"),
        ("periodic1", "SUCCESS"),
        ("periodic2", "STARTED"),
        ("periodic3", "FAILURE"),
        ("periodic3", "STARTED"),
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
        attempt=Attempt(State.RECEIVED, sent=due.timestamp() - 60, redelivered=True),
        type="unit.delayed",
        eta=due,
        time_start=due.timestamp() + 3,
        request_dict={},
    )
    Request._count_start(request)
    Request._count_start(request)
    found = counters.tasks()["unit.delayed"]
    assert (found.started, found.redelivered, found.waited.sum) == (1, 1, 3)
