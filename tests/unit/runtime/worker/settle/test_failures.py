"""Whatever a task, handler or signal receiver raises, the task has one outcome and is settled once."""

from __future__ import annotations

import asyncio
import functools
import gc
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import celery
import celery.worker.consumer.consumer
import pytest
from amqp.exceptions import MessageNacked
from celery import Celery, signals
from celery.concurrency import solo, thread
from celery.exceptions import Ignore, Reject, Retry
from greenlet import GreenletExit, greenlet

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.core.publish.producer import Producer
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.worker.consumer import Consumer
from tests.support.fakes.workernode import Node
from tests.support.inputs.malformed_messages import Fuzzed

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator


class OwnError(BaseException):
    """An app's custom BaseException."""


class UnprintableError(BaseException):
    """Raises from repr() and str()."""

    def __repr__(self) -> str:
        raise ValueError("no")

    __str__ = __repr__


class OddError(Exception):
    """Cannot be printed or pickled."""

    def __init__(self) -> None:
        super().__init__(lambda: None)

    def __repr__(self) -> str:
        raise ValueError("no")

    __str__ = __repr__


class Plain(celery.Task):
    """A custom task class that defines ``__call__``."""

    abstract = True

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the task through the base class."""
        return super().__call__(*args, **kwargs)


@pytest.fixture(params=[solo.TaskPool, thread.TaskPool], ids=["solo", "threads"], scope="module")
def node(request: pytest.FixtureRequest) -> Iterator[Node]:
    app = protect(Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False))
    made = Node(app, request.param, Consumer)
    with made.activated():
        yield made


def run(node: Node, function: Callable[..., Any], **options: Any) -> tuple[str, Any]:
    """Run ``function`` as a task; return how its message was settled, and its result."""
    node.app.task(function, name="unit.own", shared=False, **options)
    node.consumer.update_strategies()
    id_ = str(uuid.uuid4())
    node.receive(Fuzzed({"task": "unit.own", "id": id_}, b"[[], {}, {}]"))
    outcome = node.outcome(node.number)
    del node.app.tasks["unit.own"]
    return outcome, node.app.AsyncResult(id_)


def done() -> str:
    return "done"


def failing(error: BaseException) -> Callable[..., Any]:
    def fail(*_: Any, **__: Any) -> None:
        raise error

    return fail


@pytest.mark.parametrize("base", [None, Plain], ids=["usual class", "own class"])
@pytest.mark.parametrize(
    "error",
    [
        SystemExit(3),
        KeyboardInterrupt(),
        GeneratorExit(),
        asyncio.CancelledError(),
        GreenletExit(),
        OwnError(),
        UnprintableError(),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_base_exception_becomes_a_task_failure(node: Node, error: BaseException, base: Any) -> None:
    calls: list[Any] = []
    options = {"base": base} if base else {}
    outcome, result = run(node, failing(error), on_failure=lambda *given: calls.append(given), **options)
    assert (outcome, result.state, type(result.result).__name__) == ("ack", "FAILURE", "TaskExitedError")
    assert "the task raised" in str(result.result)
    assert type(error).__name__ in result.traceback
    assert len(calls) == 1


def test_a_base_exception_becomes_a_failure_with_an_instrumented_tracer(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    build = celery.worker.consumer.consumer.build_tracer

    def traced(*args: Any, **options: Any) -> Callable[..., Any]:  # as Sentry does it
        tracer = build(*args, **options)
        return functools.wraps(tracer)(functools.partial(tracer))

    monkeypatch.setattr(celery.worker.consumer.consumer, "build_tracer", traced)
    outcome, result = run(node, failing(SystemExit(3)))
    assert (outcome, result.state) == ("ack", "FAILURE")


def test_refuses_a_replaced_tracer_and_names_the_task(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(celery.worker.consumer.consumer, "build_tracer", lambda *_, **__: lambda: None)
    with pytest.raises(BadInputError, match=r"task \S+ is not run by Celery but by \S*test_failures:"):
        node.consumer.update_strategies()


def test_a_memory_error_is_stored_as_the_tasks_failure(node: Node) -> None:
    outcome, result = run(node, failing(MemoryError("no memory")), base=Plain)
    assert (outcome, result.state, repr(result.result)) == ("ack", "FAILURE", "MemoryError('no memory')")


def generates() -> Iterator[int]:
    yield 1


@pytest.mark.parametrize("work", [generates, failing(OddError())], ids=["generator", "odd error"])
def test_an_unserializable_result_or_exception_fails_the_task(node: Node, work: Callable[..., Any]) -> None:
    outcome, result = run(node, work)
    assert (outcome, result.state) == ("ack", "FAILURE")


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Ignore(), ("ack", "PENDING")),
        (Reject("no", requeue=True), ("requeue", "PENDING")),
        (Reject("no"), ("dead", "FAILURE")),
    ],
    ids=["Ignore", "Reject, requeue", "Reject"],
)
def test_ignore_and_reject_keep_their_meaning(node: Node, error: Exception, expected: Any) -> None:
    outcome, result = run(node, failing(error))
    state = result.state.replace("STARTED", "PENDING")  # the solo pool tracks the STARTED state
    assert (outcome, state) == expected


def in_thread(function: Callable[[], Any]) -> Any:
    with ThreadPoolExecutor(1) as helper:
        return helper.submit(function).result()


def subtask(task: Any) -> Any:
    """Return another task, which retries once."""

    def once(self: Any) -> Any:
        return self.request.retries or self.retry()

    return task.app.tasks.get("unit.sub") or task.app.task(once, name="unit.sub", bind=True, shared=False)


def wrapped(task: Any) -> None:
    try:
        task.retry()
    except Retry as error:
        raise Retry("wrapped") from error


def full(task: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Producer, "publish", failing(MessageNacked()))
        with pytest.raises(Reject):
            task.retry()


#: Each is followed by ``raise Retry()``. The text is a part of the task's error.
UNSENT: dict[str, tuple[Callable[[Any], Any], str]] = {
    "nothing": (lambda _: None, "raising Retry sends nothing"),
    "another task": (lambda task: subtask(task).delay(), "raising Retry sends nothing"),
    "a refused publish": (full, "raising Retry sends nothing"),
    "in a thread": (lambda task: in_thread(task.retry), "in a thread"),
    "in a thread, after a child": (lambda task: (task.delay(), in_thread(task.retry)), "in a thread"),
    "a called subtask": (lambda task: subtask(task)(), "called as a function"),
    "a propagating subtask": (lambda task: subtask(task).apply(throw=True), "apply()"),
}
SENT: dict[str, Callable[[Any], Any]] = {
    "retry": lambda task: task.retry(),
    "autoretry": failing(KeyError()),
    "no throw": lambda task: task.retry(throw=False),
    "wrapped": wrapped,
    "a new id": lambda task: task.retry(task_id="new"),
    "after an eager subtask": lambda task: (subtask(task).apply().result, task.retry()),
    "own copy": lambda task: task.apply_async(task_id=task.request.id),
    "own copy, new id": lambda task: task.delay(),
    "own copy from a thread": lambda task: in_thread(task.signature_from_request().delay),
    "own copy from a thread, new id": lambda task: in_thread(task.delay),
}


def retrying(first: Callable[[Any], Any]) -> Callable[[Any], None]:
    def work(task: Any) -> None:
        first(task)
        raise Retry

    return work


@pytest.mark.parametrize("way", UNSENT)
def test_a_retry_that_was_never_sent_fails_the_task(node: Node, way: str) -> None:
    first, cause = UNSENT[way]
    calls: list[Any] = []
    outcome, result = run(node, retrying(first), bind=True, on_failure=lambda *given: calls.append(given))
    assert (outcome, result.state, type(result.result).__name__) == ("ack", "FAILURE", "RetryNotSentError")
    assert cause in str(result.result)
    assert len(calls) == 1


@pytest.mark.parametrize("way", SENT)
def test_a_retry_that_was_sent_is_no_failure(node: Node, way: str) -> None:
    outcome, result = run(node, retrying(SENT[way]), bind=True, autoretry_for=(KeyError,))
    assert (outcome, result.state) == ("ack", "RETRY")


@pytest.mark.parametrize("copied", [(), functools.WRAPPER_ASSIGNMENTS], ids=["override", "functools.wraps"])
def test_a_task_class_may_send_a_retry_later(
    node: Node, caplog: pytest.LogCaptureFixture, copied: tuple[str, ...]
) -> None:
    outbox: list[Any] = []
    apply_async = functools.wraps(celery.Task.apply_async, copied)(lambda *call, **_: outbox.append(call))
    options = {"bind": True, "apply_async": apply_async}
    outcome, result = run(node, retrying(SENT["retry"]), **options)
    assert (outcome, result.state, len(outbox)) == ("ack", "RETRY", 1)
    assert "has yet to send it" in caplog.text
    assert run(node, retrying(UNSENT["nothing"][0]), **options)[1].state == "FAILURE"


@pytest.mark.parametrize("error", [ValueError("handler"), SystemExit(3), MemoryError()], ids=repr)
@pytest.mark.parametrize("handler", ["on_failure", "on_success", "after_return"])
def test_an_error_in_a_task_handler_does_not_change_the_outcome(
    node: Node, handler: str, error: BaseException
) -> None:
    work = failing(KeyError("task")) if handler == "on_failure" else done
    outcome, result = run(node, work, **{handler: failing(error)})
    expected = ("FAILURE", "KeyError('task')") if handler == "on_failure" else ("SUCCESS", "'done'")
    assert (outcome, result.state, repr(result.result)) == ("ack", *expected)


@pytest.mark.parametrize(
    ("signal", "state"),
    [(signals.task_prerun, "FAILURE"), (signals.task_success, "SUCCESS"), (signals.task_postrun, "SUCCESS")],
    ids=["before", "success", "after"],
)
def test_system_exit_in_a_signal_receiver_affects_only_one_task(node: Node, signal: Any, state: str) -> None:
    receiver = failing(SystemExit(3))
    signal.connect(receiver)
    try:
        outcome, result = run(node, done)
    finally:
        signal.disconnect(receiver)
    assert (outcome, result.state) == ("ack", state)


def test_a_terminated_greenlet_stores_no_result(node: Node) -> None:
    """The code that terminates the task settles its message: it is redelivered, or was revoked."""

    @node.app.task(name="unit.waits", shared=False)
    def waits() -> None:
        greenlet.getcurrent().parent.switch()

    node.consumer.update_strategies()
    running = greenlet(waits.__trace__)
    running.switch("terminated", [], {}, {"id": "terminated"})
    running.terminated_by_worker = True
    with pytest.raises(KeyboardInterrupt):  # GreenletExit would only be returned
        running.throw(KeyboardInterrupt())
    assert not node.app.AsyncResult("terminated").ready()


async def coroutine() -> None:
    pass


def generator() -> Iterator[None]:
    yield


async def async_generator() -> AsyncIterator[None]:
    yield


@pytest.mark.parametrize("base", [celery.Task, Plain], ids=["usual class", "own class"])
@pytest.mark.parametrize("body", [coroutine, generator, async_generator])
def test_a_task_that_returns_a_coroutine_or_generator_fails(
    node: Node, body: Callable[[], Any], base: Any
) -> None:
    def wrapper() -> Any:
        return body()

    _, result = run(node, wrapper, base=base, ignore_result=True, store_errors_even_if_ignored=True)
    assert result.state == "FAILURE"
    assert f"object {body.__name__}" in str(result.result)
    gc.collect()  # the coroutine warns when it is collected


@pytest.mark.parametrize("base", [celery.Task, Plain], ids=["usual class", "own class"])
def test_direct_and_eager_calls_do_not_see_the_wrappers(node: Node, base: Any) -> None:
    task = node.app.task(generator, name="unit.direct", base=base, shared=False)
    node.consumer.update_strategies()
    assert task.run is generator
    assert not vars(task).keys() & {"run", "before_start", "on_success", "after_return"}
    assert list(task()) == list(task.apply().get()) == [None]
