"""The `task_queue` fixture, used as in an app's own tests.

`support/commands/userproject.py` runs this file.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import uuid
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from typing import Any
from unittest.mock import ANY

import pytest
from amqp.exceptions import FrameSyntaxError
from celery import Celery, Task, chord, group, shared_task
from celery.exceptions import Ignore, Reject
from kombu import Exchange, Queue
from kombu.exceptions import EncodeError

from clusterkit.runtime import MessageTooLargeError, aio, arguments, configure, submit_many
from clusterkit.runtime.testing import TaskQueue

CLOSED = {"broker": "amqp://127.0.0.1:1", "backend": "redis://127.0.0.1:1", "set_as_current": False}
app = Celery("tested", **CLOSED)
eager = Celery("eager", broker="memory://", set_as_current=False)
eager.config_from_object({"CELERY_TASK_ALWAYS_EAGER": True}, namespace="CELERY")
rows: list[Any] = []


class InContext(Task):
    """A base class like the one that Flask's documentation recommends."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return super().__call__(*args, **kwargs)


@shared_task(name="echo")
def _echo(value: Any = None) -> Any:
    return value


echo = app.tasks["echo"]


@app.task(name="insert", bind=True, base=InContext)
def insert(self: Task, *_: Any) -> None:
    rows.append((self.request.id, self.request.delivery_info["redelivered"]))


@app.task(name="flaky", bind=True, autoretry_for=(OSError,), max_retries=2)
def flaky(self: Task, failures: int) -> Any:
    if self.request.retries < failures:
        raise OSError("down")
    return self.request.retries


def task_of(function: Any, **options: Any) -> Any:
    def run(*args: Any) -> Any:
        return function(*args)

    return app.task(run, name=str(uuid.uuid4()), shared=False, **options)


def throw(error: Exception) -> None:
    raise error


@pytest.fixture(autouse=True)
def _empty_table() -> None:
    rows.clear()


def test_records_every_way_of_sending(task_queue: TaskQueue) -> None:
    echo.delay(0)
    echo.apply_async([1], compression="gzip")
    app.send_task("remote", [2])
    group(echo.s(3), echo.s(4)).delay()
    (echo.s(5) | echo.s()).delay()
    chord([echo.s(6), echo.s(7)], echo.s()).delay()
    assert submit_many(echo, [8, arguments(9)]).confirmed == 2
    with ThreadPoolExecutor() as pool:
        pool.submit(echo.delay, 10).result()
    with app.connection_for_write() as connection:
        echo.apply_async([11], connection=connection).revoke()
    assert [call.args for call in task_queue.sent] == [[number] for number in range(12)]


def test_a_job_has_outcomes_once_it_is_drained(task_queue: TaskQueue) -> None:
    job = submit_many(echo, ["tea"], job="prices")
    with pytest.raises(AssertionError, match=r"call task_queue.drain\(\)"):
        next(job.as_completed())
    task_queue.drain()
    assert [outcome.get() for _, outcome in job.as_completed()] == ["tea"]


def test_records_options(task_queue: TaskQueue) -> None:
    eta = dt.datetime(2100, 1, 1, tzinfo=dt.UTC)
    result = echo.apply_async(kwargs={"value": 1}, queue="slow", eta=eta, headers={"tenant": "a"})
    [sent] = task_queue.assert_sent("echo", args=(), kwargs={"value": ANY}, queue="slow")
    assert (sent.id, sent.eta, sent.headers["tenant"]) == (result.id, eta, "a")


@pytest.mark.parametrize(
    "settings",
    [
        {"task_always_eager": True},
        {"task_protocol": 1},
        {"task_send_sent_event": True},
        {"task_serializer": "pickle"},
        {"task_default_queue_type": "quorum"},
        {"task_queues": [Queue("mail", Exchange("events", "topic"), "send.mail")]},
    ],
    ids=str,
)
@pytest.mark.parametrize("configured", [False, True])
def test_records_an_app_created_in_the_test(
    task_queue: TaskQueue, settings: dict[str, Any], configured: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CELERY_BROKER_URL", "amqp://127.0.0.1:2")
    late = configure(Celery(**CLOSED)) if configured else Celery(**CLOSED)
    late.conf.update(settings, task_default_queue="mail")
    result = late.tasks["echo"].apply_async([1], countdown=60)
    assert task_queue.assert_sent(echo, args=[1], queue="mail") == task_queue.sent
    task_queue.drain()
    assert result.get() == 1


@pytest.mark.parametrize("recorded", [True, False, True, False])  # noqa: PT014 - the order is the test
def test_apps_are_restored(recorded: bool, request: pytest.FixtureRequest) -> None:
    if recorded:
        request.getfixturevalue("task_queue").assert_nothing_sent()
    assert eager.tasks["echo"].delay().ready() is not recorded
    assert (app.producer_pool.connections.connection.port == 1) is not recorded
    assert (type(app.backend).__name__ == "RedisBackend") is not recorded


@pytest.mark.parametrize(
    "wrong", [{"args": [2]}, {"args": []}, {"kwargs": {"a": 1}}, {"queue": "a"}, {"count": 0}]
)
def test_mismatch_lists_the_closest_tasks_first(task_queue: TaskQueue, wrong: dict[str, Any]) -> None:
    submit_many(insert, range(30))
    echo.delay(1)
    with pytest.raises(AssertionError, match=r"(?s)Sent:\n  echo\(1\) to queue 'celery'.*and 11 more"):
        task_queue.assert_sent(echo, **wrong)


def test_clear_drops_waiting_tasks(task_queue: TaskQueue) -> None:
    insert.delay()
    with pytest.raises(AssertionError, match="expected no task"):
        task_queue.assert_nothing_sent()
    task_queue.clear()
    task_queue.drain()
    assert (rows, task_queue.sent) == ([], [])


def test_wrong_kinds_of_argument_are_refused(task_queue: TaskQueue) -> None:
    with pytest.raises(TypeError, match="args="):
        task_queue.assert_sent(echo.s(1), count=0)
    for wrong in (echo, echo.s() | echo.s()):
        with pytest.raises(TypeError, match="signature of one task"):
            task_queue.run(wrong)


def test_arguments_headers_and_results_are_serialized(task_queue: TaskQueue) -> None:
    assert task_queue.run(task_of(repr).s((1, Decimal(2)))) == "[1, Decimal('2')]"
    with pytest.raises(EncodeError):
        task_queue.run(task_of(set).s())
    assert task_queue.run(task_of(set, ignore_result=True).s()) == set()
    with pytest.raises(FrameSyntaxError):
        echo.apply_async(headers={"tenant": uuid.uuid4()})
    with pytest.raises(MessageTooLargeError):
        echo.delay("x" * 2**24)


def test_run_leaves_other_tasks_waiting(task_queue: TaskQueue) -> None:
    task_queue.run(task_of(lambda: insert.delay().id).s())
    assert task_queue.assert_sent(insert) == task_queue.sent
    assert rows == []


def test_run_follows_retries(task_queue: TaskQueue) -> None:
    assert task_queue.run(flaky.s(2)) == 2
    task_queue.assert_sent(flaky, count=2)
    with pytest.raises(OSError, match="down") as raised:
        task_queue.run(flaky.s(3))
    assert raised.traceback[-1].name == "flaky"


def test_run_handles_replace_ignore_and_reject(task_queue: TaskQueue) -> None:
    assert task_queue.run(task_of(lambda self: self.replace(echo.s(1)), bind=True).s()) == 1
    assert task_queue.run(task_of(lambda: throw(Ignore())).s()) is None
    with pytest.raises(Reject):
        task_queue.run(task_of(lambda: throw(Reject())).s())


def test_get_fails_instead_of_blocking(task_queue: TaskQueue) -> None:
    for signature in (echo.s(), group(echo.s(), echo.s())):
        with pytest.raises(AssertionError, match=r"call task_queue\.drain"):
            signature.delay().get()
    with pytest.raises(RuntimeError, match="Never call"):
        task_queue.run(task_of(lambda: echo.delay().get()).s())


def test_drain_runs_a_nested_canvas(task_queue: TaskQueue) -> None:
    quiet = task_of(abs, ignore_result=True)
    result = (echo.s(-1) | group(quiet.s(), echo.s() | echo.s()) | echo.s()).delay()
    task_queue.drain()
    assert result.get() == [1, -1]


def test_drain_raises_a_failure_or_runs_its_errback(task_queue: TaskQueue) -> None:
    flaky.delay(3)
    with pytest.raises(OSError, match="down"):
        task_queue.drain()
    result = flaky.apply_async([3], link_error=insert.si())
    task_queue.drain(propagate=False)
    assert (result.state, len(rows)) == ("FAILURE", 1)


def test_endless_retries_fail(task_queue: TaskQueue) -> None:
    endless = task_of(lambda self: self.retry(), bind=True, max_retries=None)
    with pytest.raises(AssertionError, match="max_retries"):
        task_queue.run(endless.s())
    endless.delay()
    with pytest.raises(AssertionError, match="more than 5"):
        task_queue.drain(limit=5)


def test_unknown_task_gets_a_suggestion(task_queue: TaskQueue) -> None:
    with pytest.raises(AssertionError, match="Did you mean 'insert'"):
        task_queue.run(app.signature("insrt"))


def test_duplicate_effect_is_reported(task_queue: TaskQueue) -> None:
    with pytest.raises(AssertionError, match="insert is not idempotent"):
        task_queue.assert_idempotent(insert.s().set(task_id="a"), state=lambda: rows)
    assert rows == [("a", False), ("a", True)]


def test_failed_redelivery_is_reported(task_queue: TaskQueue) -> None:
    rows.append(1)
    with pytest.raises(IndexError, match="only its second delivery failed"):
        task_queue.assert_idempotent(task_of(rows.pop).s(), state=lambda: rows)


@pytest.mark.parametrize(("state", "message"), [(list, "prove nothing"), (object, "plain values")])
def test_unsuitable_state_is_refused(task_queue: TaskQueue, state: Any, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        task_queue.assert_idempotent(insert.s(), state=state)


@app.task(name="awaiting", bind=True)
async def awaiting(self: Task) -> Any:
    await asyncio.sleep(0)
    if not self.request.retries:
        raise self.retry()
    await aio.send(echo.s(self.request.id))
    return self.request.retries


def test_runs_an_async_task_with_its_retries(task_queue: TaskQueue) -> None:
    assert task_queue.run(awaiting.s()) == 1
    retry, sent = task_queue.sent
    assert (sent.name, sent.args) == ("echo", [retry.id])
    assert sent.headers["parent_id"] == retry.id


def test_aio_sends_and_waits(task_queue: TaskQueue) -> None:
    result = asyncio.run(aio.send(group(echo.s(1), echo.s(2)), countdown=5))
    with pytest.raises(AssertionError, match="drain"):
        asyncio.run(aio.wait(result[0]))
    task_queue.drain()
    assert asyncio.run(aio.wait(result)) == [1, 2]


@app.task(name="awaiting_errback")
async def awaiting_errback(_: Any, error: Exception, __: Any) -> None:
    await asyncio.to_thread(echo.delay, type(error).__name__)


def test_runs_an_async_error_callback(task_queue: TaskQueue) -> None:
    with pytest.raises(ZeroDivisionError):
        task_queue.run(task_of(lambda: 1 / 0).s().on_error(awaiting_errback.s()))
    task_queue.assert_sent(echo, args=["ZeroDivisionError"])
