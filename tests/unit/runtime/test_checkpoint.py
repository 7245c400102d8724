"""The checkpoint API: off the cluster, in the pytest plugin, and on a real result store."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import resultstore
from celery import Celery, states
from celery.app.trace import build_tracer
from celery.exceptions import Retry
from labcluster import MEASUREMENTS

from clusterkit.ops.common.progress import task_bar
from clusterkit.runtime import checkpoint, client
from clusterkit.runtime._compat.results import result_consumer
from clusterkit.runtime._config import stops, task_keys
from clusterkit.runtime._publish import producer
from clusterkit.runtime._store import backend, checkpoints
from clusterkit.runtime._store.steps import Handover
from clusterkit.runtime._util.backoff import Backoff
from clusterkit.runtime._worker import wrappers
from clusterkit.runtime._worker.admit import unique
from clusterkit.runtime.checkpoint import CheckpointError
from clusterkit.runtime.contract.headers import COPY_RESULT, SENT
from clusterkit.runtime.testing import TaskQueue, _queue


@pytest.fixture
def app() -> Celery:
    return Celery("unit", set_as_current=False)


@pytest.fixture
def queue() -> Iterator[TaskQueue]:
    with _queue.recording() as recorded:
        yield recorded


def task_of(app: Celery, function: Callable[[], Any], **options: Any) -> Any:
    """Return a task that calls ``function``. Celery refuses a lambda."""

    def call() -> Any:
        return function()

    return app.task(call, **{"name": uuid.uuid4().hex, "shared": False, "lazy": False, **options})


def visited(name: str, items: Any, **options: Any) -> list[Any]:
    """Return the items that this run of a step does."""
    done: list[Any] = []
    checkpoint.each(name, items, done.append, **options)
    return done


def test_steps_work_in_a_plain_call_and_in_eager_mode(app: Celery) -> None:
    def both() -> list[Any]:
        return [*visited("items", "ab"), checkpoint.once("pair", divmod, 7, 2)]

    task = app.task(both, shared=False)
    assert both() == both() == task() == task.apply().get() == ["a", "b", (3, 1)]


@pytest.mark.parametrize("items", [{1}, iter([1]), lambda _: [1]])
def test_refuses_items_in_which_it_cannot_resume(items: Any) -> None:
    with pytest.raises(CheckpointError, match="cannot resume in this"):
        visited("items", items)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (lambda: [checkpoint.once("a", int) for _ in range(2)], "two steps have the name 'a'"),
        (lambda: checkpoint.each("a", "b", lambda name: checkpoint.once(name, fail)), "before another step"),
        (lambda: checkpoint.step("a", lambda step: step.save(object())), "must be JSON values"),
        (lambda: checkpoint.once("a", asyncio.sleep, 0), "returned a coroutine, so its work is not done"),
        (lambda: checkpoint.once("a", map, print, "b"), "returned a map, so its work is not done"),
        (lambda: checkpoint.iterate("a", "b"), "replaced by checkpoint.each"),
        (lambda: visited("a", "b", batch_size=0), "needs a positive integer"),
        (lambda: checkpoint.step("a", lambda step: step).save(1), "after its function had returned"),
        (
            lambda: visited("a", [object()]),
            "contains a value of the type object. Pass cursor=",
        ),
        (lambda: checkpoint.step("a", lambda step: step.save("x" * 9_000)), "the limit is 8,192"),
        (
            lambda: [checkpoint.once(str(number), lambda: "x" * 999) for number in range(99)],
            "use fewer steps",
        ),
    ],
)
def test_a_misuse_fails_in_eager_mode_too(app: Celery, body: Callable[[], Any], expected: str) -> None:
    with pytest.raises(CheckpointError, match=expected):
        task_of(app, body).apply().get()


def test_the_plugin_interrupts_def_and_async_def_tasks_at_every_checkpoint(
    app: Celery, queue: TaskQueue
) -> None:
    done: list[Any] = []
    runs: list[None] = []
    ids = sorted(uuid.uuid4() for _ in range(3))

    def after(last: uuid.UUID | None) -> list[uuid.UUID]:
        return [item_id for item_id in ids if last is None or item_id > last]

    @app.task(shared=False)
    def plain() -> int:
        runs.append(None)
        checkpoint.each("ids", after, done.append, cursor=lambda item: item)
        return checkpoint.once("count", len, done)

    async def add(step: checkpoint.Step) -> Any:
        while step.cursor < 2:
            done.append(step.cursor)
            await step.asave(step.cursor + 1)
        return step.cursor

    @app.task(shared=False)
    async def awaiting() -> Any:
        runs.append(None)
        await checkpoint.aeach("ids", ids, lambda item: asyncio.to_thread(done.append, item))
        await checkpoint.aonce("nap", asyncio.sleep, 0)
        return await checkpoint.astep("add", add, start=0)

    for task, resumed_runs in ((plain, 4), (awaiting, 7)):
        done.clear()
        runs.clear()
        queue.assert_resumable(task.s(), state=lambda: done, reset=done.clear)
        assert len(runs) == 1 + resumed_runs


def test_the_plugin_finds_a_variable_that_an_interruption_resets(app: Celery, queue: TaskQueue) -> None:
    total = task_of(app, lambda: sum(visited("numbers", range(4))))
    with pytest.raises(AssertionError, match="is not resumable: 3 interruptions"):
        queue.assert_resumable(total.s(), state=list, reset=list)
    with pytest.raises(AssertionError, match="has no checkpoint"):
        queue.assert_resumable(task_of(app, int).s(), state=list, reset=list)


def test_the_plugin_finds_a_cursor_that_returns_to_its_start(app: Celery, queue: TaskQueue) -> None:
    def pages(step: checkpoint.Step) -> None:
        while True:
            step.save({None: "last"}.get(step.cursor))
            if step.cursor is None:
                return

    with pytest.raises(AssertionError, match="has returned to an earlier cursor"):
        queue.assert_resumable(task_of(app, lambda: checkpoint.step("a", pages)).s(), state=list, reset=list)


def test_the_plugin_refuses_a_guard_and_a_failed_flush_as_the_worker_does(
    app: Celery, queue: TaskQueue
) -> None:
    done: list[int] = []

    def guarded() -> None:
        if not done:
            checkpoint.each("a", range(2), done.append)

    def untidy() -> None:
        try:
            guarded()
        finally:
            if done == [0]:
                fail()

    for body, error in ((guarded, CheckpointError), (untidy, LookupError)):
        done.clear()
        with pytest.raises(error):
            queue.assert_resumable(task_of(app, body).s(), state=list, reset=done.clear)


def test_a_retry_in_the_plugin_resumes(app: Celery, queue: TaskQueue) -> None:
    done = []

    @app.task(bind=True, shared=False)
    def flaky(task: Any) -> None:
        def work(number: int) -> None:
            if number == 1 and not task.request.retries:
                raise task.retry()
            done.append(number)

        checkpoint.each("numbers", range(3), work)

    queue.run(flaky.s())
    assert done == [0, 1, 2]


def test_a_retry_with_other_arguments_starts_afresh_in_the_plugin(app: Celery, queue: TaskQueue) -> None:
    done: list[str] = []

    @app.task(bind=True, shared=False)
    def again(task: Any, names: list[str]) -> None:
        checkpoint.each("names", names, done.append)
        if not task.request.retries:
            raise task.retry(args=[["b"]])

    queue.run(again.s(["a", "b"]))
    assert done == ["a", "b", "b"]


class Runs:
    """Runs functions as deliveries of one message, in the worker's wrapper and Celery's tracer."""

    def __init__(self, store: resultstore.Store) -> None:
        self.app, self.id = store.app("worker"), uuid.uuid4().hex
        self.result = self.app.AsyncResult(self.id)

    def run(self, function: Callable[[], Any], headers: Any = None, **options: Any) -> Any:
        """Return the function's result or exception."""
        task = task_of(self.app, function, **{"acks_late": True, **options})
        task.run = wrappers._run_attempt(task, task.run)
        request = {"id": self.id, "delivery_info": {"routing_key": "default"}, SENT: 1.0, **(headers or {})}
        request = {name: value for name, value in request.items() if value is not None}
        outcome = unique.share_result(task, build_tracer(task.name, task, app=self.app))(
            self.id, (), {}, request
        )
        return outcome.info.retval if outcome.info else outcome.retval

    def progress(self) -> tuple[str, Any]:
        meta = self.app.backend.get_task_meta(self.id, cache=False)
        return meta["status"], meta["result"]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[resultstore.Store]:
    with resultstore.running(tmp_path_factory.mktemp("store"), replicated=False) as running:
        yield running


@pytest.fixture
def runs(store: resultstore.Store, monkeypatch: pytest.MonkeyPatch) -> Iterator[Runs]:
    monkeypatch.setattr(checkpoints, "INTERVAL", 0)
    monkeypatch.setattr(checkpoints, "_TIMEOUT", 60)
    stops.prepare(["default"], None, None)
    yield Runs(store)
    stops.prepare([], None, None)


def numbers(at: int = -1, action: Callable[[], Any] = list, count: int = 5) -> list[int]:
    """Return the items that this run does. Call ``action`` during the item ``at``."""
    done = []

    def work(number: int) -> None:
        if number == at:
            action()
        done.append(number)

    checkpoint.each("numbers", range(count), work)
    return done


def fail() -> None:
    raise LookupError


def test_a_superseded_run_stops_and_moves_neither_the_cursor_nor_the_progress(runs: Runs) -> None:
    def successor() -> None:
        assert isinstance(runs.run(lambda: numbers(2, fail), ignore_result=True), LookupError)

    stopped = runs.run(lambda: numbers(2, successor))
    assert (type(stopped), stopped.args[0]) == (Handover, checkpoints.SUPERSEDED)
    assert runs.progress()[1]["current"] == 2
    assert runs.run(numbers) == [2, 3, 4]


def test_progress_has_the_form_of_celery_progress_and_reaches_a_waiting_client(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(result_consumer, "_POLL_INTERVAL", 0)
    seen: list[Any] = []
    runs.run(lambda: numbers(2, lambda: seen.append(runs.progress())))
    form = {"pending": False, "current": 2, "total": 5, "percent": 40.0, "description": "numbers"}
    assert seen == [("PROGRESS", form)]

    runs.id = uuid.uuid4().hex
    runs.run(lambda: numbers(3, stops.stop_all))
    waiting = runs.app.AsyncResult(runs.id)

    def finish(*counts: int) -> None:
        seen.append(counts)
        runs.app.backend.mark_as_done(runs.id, "done")

    assert client.wait(waiting, timeout=120, on_progress=finish) == "done"
    assert seen[1] == (4, 5)


@pytest.mark.parametrize("is_terminal", [True, False])
def test_the_bar_of_submit_appears_only_on_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, *, is_terminal: bool
) -> None:
    for name in ("TTY_COMPATIBLE", "TTY_INTERACTIVE"):
        monkeypatch.setenv(name, str(int(is_terminal)))
    monkeypatch.setenv("TERM", "xterm")
    with task_bar() as show:
        show(1, 0)
        show(4, 5)
    out, err = capsys.readouterr()
    assert (out, bool(err), "4/5" in err) == ("", is_terminal, is_terminal)


@pytest.mark.parametrize("state", [states.SUCCESS, states.FAILURE, states.REVOKED])
def test_progress_replaces_only_the_final_state_of_an_earlier_call(runs: Runs, state: str) -> None:
    request, seen = SimpleNamespace(**{SENT: 1.0}), []
    runs.app.backend.store_result(runs.id, None if state == "SUCCESS" else KeyError(), state, request=request)
    for sent in (1.0, 2.0):
        runs.run(lambda: numbers(2, lambda: seen.append(runs.progress()[0])), {SENT: sent})
    assert seen == [state, "PROGRESS"]


def test_an_ignored_result_gets_no_progress(runs: Runs) -> None:
    runs.run(numbers, ignore_result=True)
    assert runs.progress() == ("PENDING", None)


def test_progress_goes_to_the_apps_own_backend_and_on_request_to_the_store(
    runs: Runs, tmp_path: Path
) -> None:
    own, seen = Celery(backend=f"file://{tmp_path}", set_as_current=False).backend, []

    def look() -> Any:
        seen.append((own.get_state(runs.id), runs.progress()[0]))
        own.mark_as_done(runs.id, None)

    for copied in (None, True):
        runs.id = uuid.uuid4().hex
        runs.run(lambda: (numbers(2, look), look()), {COPY_RESULT: copied}, backend=own)
    assert [state for state, _ in seen] == ["PROGRESS", "SUCCESS"] * 2
    assert [state for _, state in seen] == ["PENDING"] * 2 + [backend.PROGRESS] * 2


def test_a_task_that_catches_the_interruption_is_interrupted_anyway(runs: Runs) -> None:
    def stubborn() -> str:
        with contextlib.suppress(BaseException):
            numbers(1, stops.stop_all)
        return "done"

    assert isinstance(runs.run(stubborn), Handover)


def test_a_task_that_is_acknowledged_early_is_never_interrupted(runs: Runs) -> None:
    assert runs.run(lambda: numbers(1, stops.stop_all), acks_late=False) == list(range(5))


def test_a_task_that_is_called_directly_has_no_checkpoints(runs: Runs) -> None:
    inner = task_of(runs.app, lambda: numbers(count=2))
    results = []
    assert runs.run(lambda: checkpoint.each("numbers", range(2), lambda _: results.append(inner()))) is None
    assert results == [[0, 1]] * 2


def test_refuses_to_resume_with_fewer_steps_or_another_list(runs: Runs) -> None:
    runs.run(lambda: (checkpoint.once("first", int), numbers(2, fail)))
    assert "has returned where an earlier run had" in str(runs.run(lambda: checkpoint.once("first", fail)))
    longer = runs.run(lambda: (checkpoint.once("first", fail), numbers(count=6)))
    assert re.search("had a list of 5 items .*, but now has a list of 6 items", str(longer))
    assert runs.run(lambda: (checkpoint.once("first", fail), numbers())) == (0, [2, 3, 4])


@pytest.mark.parametrize(
    ("items", "options"), [(["c", "b", "a"], {}), (range(3), {}), (lambda last: [last], {"cursor": str})]
)
def test_refuses_to_resume_in_a_list_that_was_reordered_or_replaced(
    runs: Runs, items: Any, options: dict[str, Any]
) -> None:
    runs.run(lambda: checkpoint.each("names", ["a", "b", "c"], {"a": 1}.pop))  # fails at "b"
    assert isinstance(runs.run(lambda: visited("names", items, **options)), CheckpointError)
    assert runs.run(lambda: visited("names", ("a", "b", "c"))) == ["b", "c"]


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize(("args", "expected"), [(None, [1]), (["other"], [0, 1])])
def test_a_retry_resumes_unless_it_has_other_arguments(
    runs: Runs, protocol: int, args: list[str] | None, expected: list[int]
) -> None:
    runs.app.conf.update(task_protocol=protocol, task_default_queue=runs.id)
    runs.app.amqp = producer.AMQP(runs.app)
    outcome = runs.run(
        lambda: numbers(1, lambda: runs.app.current_task.retry(args, countdown=0, queue=runs.id), count=2),
        typing=False,
    )
    assert isinstance(outcome, Retry)
    with runs.app.connection() as connection:
        headers = connection.default_channel.basic_get(runs.id, no_ack=True).headers
    assert runs.run(lambda: numbers(count=2), headers) == expected


@pytest.mark.parametrize("is_chained", [False, True])
def test_a_checkpoint_keeps_the_enclosing_chords_from_expiring(
    runs: Runs, store: resultstore.Store, *, is_chained: bool
) -> None:
    admin, inner, outer = store.admin(store.addresses[0]), uuid.uuid4().hex, uuid.uuid4().hex
    keys = [f"celery-taskset-meta-{name}{suffix}" for name in (inner, outer) for suffix in (".s", ".j")]
    for key in keys:
        admin.set(key, 2, ex=1_000)
    body = runs.app.signature("body", group_id=outer, group_index=0, chord=runs.app.signature("last"))
    member = {"group_index": 0, "chord": body}
    chained = {"chain": [runs.app.signature("next", group_id=inner, **member)]}
    runs.run(lambda: numbers(1, stops.stop_all), chained if is_chained else {"group": inner, **member})
    assert min(map(admin.ttl, keys)) > 1_000


def test_a_message_without_a_publish_time_resumes_only_if_it_is_redelivered(runs: Runs) -> None:
    runs.run(lambda: numbers(2, fail), {SENT: None})
    assert isinstance(runs.run(lambda: numbers(1, fail), {SENT: None}), LookupError)
    redelivery = {SENT: None, "delivery_info": {"redelivered": True}}
    assert "progress before its redelivery" in runs.run(numbers, redelivery).args[0]
    assert runs.run(numbers, redelivery) == [1, 2, 3, 4], "even if the copy could not be published"


def test_a_checkpoint_expires_soon_after_a_success(runs: Runs, store: resultstore.Store) -> None:
    key, admin = checkpoints.key_of({"id": runs.id, SENT: 1.0}), store.admin(store.addresses[0])
    runs.run(lambda: numbers(2, fail))
    assert admin.ttl(key) > 13 * 86_400
    runs.run(numbers)
    assert 0 < admin.ttl(key) <= 600


def test_the_main_process_does_not_wait_again_for_a_store_that_has_failed(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    fields, backoff = {"id": runs.id, SENT: 1.0}, Backoff()
    monkeypatch.setattr(checkpoints, "_backoff", backoff)
    assert not checkpoints.may_have_position(runs.app, fields)
    store = checkpoints.client_of(runs.app)
    store.rpush(checkpoints.key_of(fields), "reading this key as a string fails")
    backoff._seconds = 3_600
    assert checkpoints.may_have_position(runs.app, fields)
    store.delete(checkpoints.key_of(fields))
    assert checkpoints.may_have_position(runs.app, fields), "the store was queried again"
    backoff._until = 0
    assert not checkpoints.may_have_position(runs.app, fields)


def test_a_resumed_unique_task_does_not_share_its_result(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    shared: list[Any] = []
    monkeypatch.setattr(unique, "_share", lambda *call: shared.append(call[-1]))
    runs.run(lambda: numbers(2, fail))
    for sent in (1.0, 2.0):
        runs.run(numbers, {SENT: sent, task_keys.UNIQUE: ["name", "token"]}, clusterkit_unique_key="key")
    assert shared == [list(range(5))]


@pytest.mark.long
def test_measures_a_checkpoint_against_update_state(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both loops run for seconds, so the checkpoints include their share of the writes."""
    monkeypatch.setattr(checkpoints, "INTERVAL", 1.0)

    def update(count: int) -> None:
        for number in range(count):
            runs.app.current_task.update_state(state="PROGRESS", meta={"current": number, "total": count})

    def by_hand(count: int) -> None:
        def save_all(step: checkpoint.Step) -> None:
            for number in range(count):
                step.save([number, "text"])

        checkpoint.step("hand", save_all)

    loops = {
        "update_state": (update, 4_000),
        "each": (lambda count: numbers(count=count), 1_000_000),
        "save of a list": (by_hand, 200_000),
    }
    for name, (loop, count) in loops.items():
        runs.id, wall, cpu = uuid.uuid4().hex, time.perf_counter(), time.process_time()
        assert not isinstance(runs.run(lambda: loop(count)), BaseException)  # noqa: B023
        wall, cpu = (
            1e6 * seconds / count for seconds in (time.perf_counter() - wall, time.process_time() - cpu)
        )
        MEASUREMENTS.append(f"{name}: {wall:.1f} µs per item, {cpu:.1f} µs of the worker's CPU time")
