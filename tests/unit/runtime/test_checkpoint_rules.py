"""Ordinary task code in which a checkpoint could skip work. It must repeat the work or fail instead."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import checkpointjob
import pytest
import sqlalchemy
from celery.exceptions import Ignore
from celery.states import FAILURE, SUCCESS
from checkpointjob import DEAD, AutoretriedError, ExpectedError, Job, crash, stop
from dateutil import tz  # type: ignore[import-untyped]
from sqlalchemy import orm

from clusterkit.runtime import checkpoint
from clusterkit.runtime._store import checkpoints
from clusterkit.runtime._util.digests import digest
from clusterkit.runtime.checkpoint import CheckpointError
from clusterkit.runtime.contract.headers import CHECKPOINT, ORIGIN

ALL = list(range(6))


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Job]:
    with checkpointjob.running(tmp_path_factory.mktemp("store")) as made:
        yield made


def throw(error: type[BaseException] = LookupError) -> Any:
    raise error


class Work(list[Any]):
    """The items that are done. ``fault`` happens once, when ``at`` items are done."""

    def __init__(self, fault: Callable[[], Any] = list, at: int = 3) -> None:
        self.faults = {at: fault}

    def do(self, item: Any) -> None:
        self.faults.pop(len(self), list)()
        self.append(item)

    def loop(self, items: Any = ALL, **options: Any) -> Any:
        checkpoint.each("items", items, self.do, **options)

    async def ado(self, item: Any) -> None:
        await asyncio.sleep(0)
        self.do(item)


def assert_refused(job: Job, text: str) -> None:
    assert (job.state, type(job.result)) == (FAILURE, CheckpointError)
    assert text in str(job.result)


@pytest.mark.parametrize("at", [0, 3])
@pytest.mark.parametrize("fault", [stop, crash, lambda: throw(AutoretriedError)])
@pytest.mark.parametrize("end", [list, lambda: throw(Ignore), lambda: throw(ExpectedError)])
def test_a_resumed_run_that_ends_before_its_position_fails(job: Job, end: Any, fault: Any, at: int) -> None:
    work, unclaimed = Work(fault, at), [True]
    job.run(lambda: work.loop() if unclaimed and unclaimed.pop() else end())
    assert_refused(job, "has returned where an earlier run had the step 'items'")
    assert job.retry_failed() == FAILURE
    unclaimed.append(True)
    assert (job.retry_failed(), work) == (SUCCESS, ALL)


def test_a_guard_in_before_start_cannot_end_a_resumed_task(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job, "before_start", lambda: job.runs == 1 or throw(Ignore))
    job.run(Work(stop).loop)
    assert_refused(job, "has returned where")


def test_a_redelivered_task_is_requeued_while_its_position_cannot_be_read(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, work, calls = checkpoints.client_of(job.app), Work(crash), []
    key, saved = checkpoints.key_of({"id": "unreadable", ORIGIN: 1.0}), []

    def break_the_second_run() -> None:
        if job.runs == 2:
            saved.append(store.get(key))
            store.delete(key)
            store.rpush(key, "reading this key as a string fails")
        elif saved:
            store.set(key, saved.pop())

    def guarded() -> None:
        calls.append(job.runs)
        if not work:
            work.loop()

    monkeypatch.setattr(job, "before_start", break_the_second_run)
    job.run(guarded, task_id="unreadable", headers={ORIGIN: 1.0})
    assert_refused(job, "has returned where an earlier run had the step 'items'")
    assert 2 not in calls


@pytest.mark.parametrize(("sent", "state"), [(None, SUCCESS), (1.0, FAILURE)])
def test_only_the_message_that_has_succeeded_may_end_early(job: Job, sent: float | None, state: str) -> None:
    task_id = f"succeeded-{sent}"
    position = {"format": 2, "count": 1, "steps": [["items", "", 6, 6, True, True]], "succeeded": True}
    position |= {"sent": sent, "key": checkpoints.key_of({"id": task_id, ORIGIN: 1.0})}
    assert job.run(list, task_id=task_id, headers={CHECKPOINT: json.dumps(position), ORIGIN: 1.0}) == state


def test_abandon_ends_a_resumed_task_on_purpose(job: Job) -> None:
    work = Work(stop)
    assert (job.run(lambda: checkpoint.abandon() if work else work.loop()), work) == (SUCCESS, ALL[:4])


def test_a_retry_with_explicit_arguments_starts_afresh_even_if_they_are_equal(job: Job) -> None:
    work = Work()

    def task(ids: list[int]) -> None:
        failed: list[int] = []
        checkpoint.each("ids", ids, failed.append if job.runs == 1 else work.do)
        checkpoint.once("report", work.do, "report")
        if failed:
            raise job.task.retry(args=[failed])

    assert (job.run(task, ALL), work) == (SUCCESS, ["report", *ALL, "report"])


def test_a_retry_starts_afresh_if_the_task_has_changed_its_arguments_in_place(job: Job) -> None:
    work = Work()

    def task(query: dict[str, int]) -> None:
        checkpoint.once("fetch", work.do, query["page"])
        query["page"] += 1
        if query["page"] in ALL:
            raise job.task.retry()

    assert (job.run(task, {"page": 0}), work) == (SUCCESS, ALL)


@pytest.mark.parametrize(("options", "repeated"), [({"headers": {"own": 1}}, []), ({"args": []}, ALL[:4])])
def test_a_retry_before_the_first_step_follows_the_same_rules(job: Job, options: Any, repeated: Any) -> None:
    work = Work(stop)
    assert job.run(lambda: job.task.retry(**options) if job.runs == 2 else work.loop()) == SUCCESS
    assert work == repeated + ALL


def test_loops_run_again_after_an_error_outside_any_step_and_once_steps_stay_done(job: Job) -> None:
    work = Work(throw, at=1)

    def task() -> None:
        checkpoint.once("begin", work.do, "begin")
        errors = []

        def attempt(item: int) -> None:
            try:
                work.do(item)
            except LookupError as error:
                errors.append(error)

        checkpoint.each("items", ALL, attempt)
        if errors:
            raise errors[0]

    assert (job.run(task), job.retry_failed(), work) == (FAILURE, SUCCESS, ["begin", *ALL[1:], *ALL])


def test_loops_run_again_if_the_store_has_missed_the_failure(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    work = Work()
    monkeypatch.setattr(checkpoints.StoredRun, "_end", lambda *_, **__: None)
    assert job.run(lambda: (work.loop(), job.runs > 1 or throw())) == FAILURE
    assert (job.retry_failed(), work) == (SUCCESS, ALL * 2)


@pytest.mark.parametrize("retries", [False, True])
def test_loops_of_a_resumed_task_run_again_if_the_store_has_missed_its_end(
    job: Job, monkeypatch: pytest.MonkeyPatch, retries: bool
) -> None:
    work = Work(stop)
    monkeypatch.setattr(checkpoints.StoredRun, "_end", lambda *_, **__: None)
    job.run(lambda: (work.loop(), job.runs > 2 or throw(AutoretriedError if retries else LookupError)))
    assert (job.state if retries else job.retry_failed(), work) == (SUCCESS, ALL * 2)


def test_loops_run_again_if_a_step_fails_during_an_error_outside_any_step(job: Job) -> None:
    work = Work(throw, at=6)

    def task() -> None:
        try:
            work.loop()
            if job.runs == 1:
                throw(ConnectionError)
        finally:
            checkpoint.once("tidy", work.do, "tidy")

    assert (job.run(task), job.retry_failed(), work) == (FAILURE, SUCCESS, [*ALL, *ALL, "tidy"])


@pytest.mark.parametrize("handling", ["none", "retry", "wrap", "autoretry"])
def test_an_error_inside_a_step_resumes_there(job: Job, handling: str) -> None:
    work = Work(lambda: throw(AutoretriedError if handling == "autoretry" else LookupError))

    def task() -> None:
        try:
            work.loop()
        except LookupError as error:
            if handling == "retry":
                raise job.task.retry() from None
            if handling == "wrap":
                raise RuntimeError from error
            raise

    assert job.run(task) == SUCCESS or job.retry_failed() == SUCCESS
    assert work == ALL


@pytest.mark.parametrize(("at", "repeated"), [(3, []), (6, ALL)])
def test_an_async_task_tells_errors_inside_and_outside_a_step_apart(job: Job, at: int, repeated: Any) -> None:
    work = Work(lambda: throw(AutoretriedError), at)

    async def task() -> None:
        await checkpoint.aeach("items", ALL, work.ado)
        work.do("end")

    assert (job.run(task, is_async=True), work) == (SUCCESS, [*repeated, *ALL, "end"])


@pytest.mark.parametrize("retries", [False, True])
def test_a_step_in_a_finally_block_runs_only_after_the_failed_loop_has_finished(
    job: Job, retries: bool
) -> None:
    work = Work(lambda: job.task.retry() if retries else throw())

    def task() -> None:
        try:
            work.loop()
        finally:
            checkpoint.once("index", work.do, "index")

    job.run(task)
    if not retries:
        assert_refused(job, "no step can follow a step that raised LookupError")
        job.retry_failed()
    assert (job.state, work) == (SUCCESS, [*ALL, "index"])


def test_a_retry_from_the_start_forgets_every_step(job: Job) -> None:
    work = Work(throw)
    work.faults[1] = stop
    assert job.run(lambda: (checkpoint.once("begin", work.do, "begin"), work.loop())) == FAILURE
    assert (job.retry_failed(from_start=True), work) == (SUCCESS, ["begin", 0, 1, "begin", *ALL])


@pytest.mark.parametrize(
    "row",
    [
        int,
        float,
        lambda n: {"id": n},
        lambda n: (n,),
        lambda n: Path(str(n)),
        lambda n: SimpleNamespace(pk=n),
    ],
)
def test_verifies_the_whole_list(job: Job, row: Any) -> None:
    rows, work = [row(number) for number in range(1_001)], Work(stop, at=1)
    swapped = [rows[0], rows[3], rows[2], rows[1], *rows[4:]]
    job.run(lambda: work.loop(swapped if work else rows))
    assert_refused(job, "had a list of 1,001 items")


@pytest.mark.parametrize("kind", ["each", "once"])
def test_does_not_skip_a_finished_step_that_now_has_other_work(job: Job, kind: str) -> None:
    later = Work(stop)

    def body() -> None:
        if kind == "each":
            checkpoint.each("first", [job.runs], id)
        else:
            checkpoint.once("first", slice, object(), job.runs)
        later.loop()

    job.run(body)
    assert_refused(job, "cannot resume: the step 'first' had")


def test_verifies_a_list_of_which_no_item_is_done(job: Job) -> None:
    claimed = [[], ALL]
    job.run(lambda: ((stop if job.runs == 1 else list)(), Work().loop(claimed.pop())))
    assert_refused(job, "but now has a list of 0 items")


def test_a_list_of_other_objects_needs_a_cursor(job: Job) -> None:
    rows, work = [SimpleNamespace(id=item_id) for item_id in ALL], Work(stop)
    job.run(lambda: work.loop(rows))
    assert_refused(job, "Pass cursor=")
    assert (job.run(lambda: work.loop(rows, cursor=lambda row: row.id)), work) == (SUCCESS, rows)


@pytest.mark.parametrize("at", [3, 5])
@pytest.mark.parametrize("change", [lambda rows: rows.append(6), lambda rows: rows.pop(0), list.clear])
def test_refuses_a_list_that_changes_size_during_its_loop(job: Job, change: Any, at: int) -> None:
    rows = ALL.copy()
    job.run(lambda: Work(lambda: change(rows), at).loop(rows))
    assert_refused(job, "has changed size")


@pytest.mark.parametrize(
    ("cursors", "problem"),
    [
        ([1, 2, 2, 3], "two items have the cursor 2"),
        (["a", "b", "a"], 'two items have the cursor "a"'),
        ([1, 5, 2], "the cursor 2 follows 5"),
        ([[1, 1], [1, 2], [1, 0]], "the cursor [1, 0] follows [1, 2]"),
    ],
)
def test_refuses_a_repeated_or_unsorted_cursor_before_it_stops_there(
    job: Job, cursors: Any, problem: str
) -> None:
    work = Work(stop, at=1)
    job.run(lambda: work.loop(lambda last: [n for n in cursors if not last or n > last], cursor=lambda n: n))
    assert_refused(job, problem)
    assert work == cursors[:2]


@pytest.mark.parametrize("fault", [stop, crash])
def test_passes_batches_with_a_checkpoint_between_them(job: Job, fault: Any) -> None:
    work = Work(fault, at=1)
    assert job.run(lambda: work.loop(range(8), batch_size=3)) == SUCCESS
    assert work == [[0, 1, 2], [3, 4, 5], [6, 7]]


class Base(orm.DeclarativeBase):
    """The models of the SQLAlchemy tests."""


class Row(Base):
    """An item that is done."""

    __tablename__ = "rows"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[sqlalchemy.Engine]:
    made = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/rows")
    Base.metadata.create_all(made)
    yield made
    made.dispose()


@pytest.mark.parametrize("through", ["connection", "session"])
def test_refuses_a_checkpoint_inside_a_sqlalchemy_transaction(job: Job, engine: Any, through: str) -> None:
    def task() -> None:
        with engine.begin() as connection, orm.Session(engine) as session, session.begin():

            def insert(item: int) -> None:
                if through == "session":
                    session.add(Row(id=item))
                else:
                    connection.execute(sqlalchemy.text(f"-- a row\nINSERT INTO rows VALUES ({item})"))

            checkpoint.each("items", ALL, insert)

    job.run(task)
    assert_refused(job, "inside a database transaction")


@pytest.mark.parametrize("autocommit", [False, True])
def test_accepts_committed_batches_and_a_transaction_that_only_reads(
    job: Job, engine: Any, autocommit: bool
) -> None:
    def task() -> list[int]:
        with orm.Session(
            engine.execution_options(isolation_level="AUTOCOMMIT") if autocommit else engine
        ) as session:
            stored: list[int] = []

            def insert(batch: list[int]) -> None:
                session.add_all(Row(id=item_id) for item_id in batch)
                (session.flush if autocommit else session.commit)()
                stored[:] = list(session.scalars(sqlalchemy.select(Row.id)))
                stop()

            checkpoint.each("items", ALL, insert, batch_size=2)
            return stored

    assert (job.run(task), job.result, job.runs) == (SUCCESS, ALL, 3)


@pytest.mark.parametrize("fault", [stop, throw])
def test_a_failed_flush_fails_the_task_and_its_retry_covers_the_unflushed_items(job: Job, fault: Any) -> None:
    written: list[int] = []

    def task() -> None:
        buffer = Work(fault if job.runs == 1 else list)
        try:
            buffer.loop()
        finally:
            if job.runs == 1:
                raise ConnectionError
            written.extend(buffer)

    assert (job.run(task), type(job.result)) == (FAILURE, ConnectionError)
    assert (job.retry_failed(), written) == (SUCCESS, ALL)


def test_a_retry_for_an_error_in_a_finally_or_with_block_runs_the_failed_loop_again(job: Job) -> None:
    def flush() -> None:
        try:
            if job.runs == 1:
                throw(ConnectionError)
        except ConnectionError:
            raise job.task.retry() from None

    def in_finally() -> None:
        try:
            work.loop()
        finally:
            flush()

    def in_with() -> None:
        with contextlib.closing(SimpleNamespace(close=flush)):
            work.loop()

    for task in (in_finally, in_with):
        work = Work(throw)
        assert (job.run(task), work) == (SUCCESS, ALL[:3] + ALL)


@pytest.mark.parametrize(("at", "expires"), [(3, False), (0, True)])
def test_the_retry_of_a_task_with_progress_does_not_expire(job: Job, at: int, expires: bool) -> None:
    assert job.run(Work(lambda: throw(AutoretriedError), at).loop, expires=3_600) == SUCCESS
    retry = job.message.content
    assert (bool(retry["headers"]["expires"]), "expiration" in retry["properties"]) == (expires, expires)


@pytest.mark.parametrize("fault", [stop, lambda: throw(AutoretriedError)])
def test_a_batch_is_done_only_when_its_task_group_has_ended(job: Job, fault: Any) -> None:
    work = Work(fault, at=13)

    async def together(batch: list[int]) -> None:
        async with asyncio.TaskGroup() as group:
            for item in batch:
                group.create_task(work.ado(item))

    job.run(lambda: checkpoint.aeach("items", range(40), together, batch_size=7), is_async=True)
    assert (job.state, job.runs) == (SUCCESS, 2)
    assert work == [*range(13), *range(13 if fault is stop else 7, 40)]


async def stream(item: Any) -> Any:
    yield item


@pytest.mark.parametrize("batch_size", [None, 9])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    "lazy",
    [
        Work().ado,
        stream,
        lambda item: (yield item),
        lambda _: Future(),
        lambda item: [None, Work().ado(item)],
        lambda _: {"upload": Future()},
    ],
)
def test_an_item_is_not_done_if_its_function_returns_unfinished_work(
    job: Job, lazy: Any, is_async: bool, batch_size: int | None
) -> None:
    work = Work()

    def function(item: Any) -> Any:
        result = (lazy if job.runs == 1 else work.do)(item)
        return asyncio.sleep(0, result) if is_async else result

    each: Any = checkpoint.aeach if is_async else checkpoint.each
    job.run(lambda: each("items", ALL, function, batch_size=batch_size), is_async=is_async)
    assert_refused(job, "so its work is not done")
    assert (job.retry_failed(), work) == (SUCCESS, [ALL] if batch_size else ALL)


def test_stop_iteration_from_the_function_does_not_end_the_loop(job: Job) -> None:
    work = Work(lambda: throw(StopIteration))
    assert (job.run(work.loop), job.retry_failed(), work) == (FAILURE, SUCCESS, ALL)


def test_refuses_steps_that_run_side_by_side(job: Job) -> None:
    async def task() -> None:
        await asyncio.gather(
            *(checkpoint.aeach(name, ALL, Work().ado) for name in "ab"), return_exceptions=True
        )

    job.run(task, is_async=True)
    assert_refused(job, "before another step had finished")


def test_a_task_cannot_succeed_while_its_step_is_running(job: Job) -> None:
    steps = []

    async def task() -> None:
        steps.append(asyncio.create_task(checkpoint.aonce("wait", asyncio.Event().wait)))
        await asyncio.sleep(0)

    job.run(task, is_async=True)
    steps[0].get_loop().call_soon_threadsafe(steps[0].cancel)
    assert_refused(job, "while a step was still running")


def test_no_step_follows_a_step_whose_error_was_swallowed(job: Job) -> None:
    work = Work(throw)

    def task() -> None:
        with contextlib.suppress(Exception):
            work.loop()
        with contextlib.suppress(Exception):
            checkpoint.once("report", work.do, "report")

    job.run(task)
    assert_refused(job, "no step can follow")
    assert (job.retry_failed(), work) == (SUCCESS, [*ALL, "report"])


def test_a_stop_does_not_hide_the_error_during_which_a_step_begins(job: Job) -> None:
    def task() -> None:
        try:
            if job.runs == 1:
                stop()
                throw()
        finally:
            checkpoint.once("tidy", int)

    assert (job.run(task), type(job.result)) == (FAILURE, LookupError)


def test_does_not_take_the_cursor_of_another_kind_of_step_for_an_index(job: Job) -> None:
    def save(step: checkpoint.Step) -> None:
        stop()
        step.save(4)

    job.run(lambda: checkpoint.step("items", save) if job.runs == 1 else Work().loop())
    assert_refused(job, "had a cursor, but now has a list")


@pytest.mark.parametrize("result", [object(), "x" * 9_000], ids=["not JSON", "too large"])
def test_once_records_that_it_ran_even_if_its_result_cannot_be_stored(job: Job, result: Any) -> None:
    results, work = [result], Work(lambda: throw(AutoretriedError))
    assert job.run(lambda: checkpoint.once("send", results.pop) is None or work.loop()) == SUCCESS
    assert work == ALL

    work = Work(stop)
    job.run(lambda: checkpoint.once("send", lambda: result) == result and work.loop())
    assert_refused(job, "its result was not stored")
    assert work == ALL[:4]


@pytest.mark.parametrize(
    "value",
    [
        {1: 2},
        [(1, 2)],
        {3},
        HTTPStatus.OK,
        {"__type__": "a", "__value__": b"b"},
        [dt.datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")), 7],
        dt.time(9, tzinfo=ZoneInfo("Europe/Berlin")),
        dt.datetime(2026, 1, 1, tzinfo=dt.UTC),
    ],
)
def test_results_and_cursors_keep_their_types(job: Job, value: Any) -> None:
    seen = []

    def save(step: checkpoint.Step) -> None:
        seen.append(step.cursor)
        stop() if job.runs == 1 else None
        step.save(value)

    def task() -> None:
        seen.append(checkpoint.once("load", lambda: value))
        checkpoint.step("save", save, start=value)

    assert (job.run(task), repr(seen)) == (SUCCESS, repr([value] * 4))


def test_refuses_a_cursor_whose_time_zone_it_cannot_restore(job: Job) -> None:
    cursor = dt.datetime(2026, 1, 1, tzinfo=tz.gettz("Europe/Berlin"))
    job.run(lambda: checkpoint.step("days", lambda step: step.save(cursor)))
    assert_refused(job, "use zoneinfo.ZoneInfo or UTC")


def test_the_type_of_a_result_that_was_not_stored_decides_nothing(job: Job) -> None:
    job.run(lambda: (isinstance(checkpoint.once("load", Path), Path), Work(stop).loop()))
    assert_refused(job, "its result was not stored")


def test_a_failed_step_and_its_fallback_never_both_take_effect(job: Job) -> None:
    payments, work = Work(throw, at=0), Work(stop)

    def task() -> None:
        try:
            checkpoint.once("card", payments.do, "card")
        except LookupError:
            checkpoint.once("invoice", payments.do, "invoice")
        work.loop()

    job.run(task)
    assert_refused(job, "Handle the error inside")
    assert (job.retry_failed(), payments) == (SUCCESS, ["card"])


def test_saving_an_unchanged_cursor_does_not_escape_the_delivery_limit(job: Job) -> None:
    def poison(step: checkpoint.Step) -> None:
        step.save(0)
        step.save(1)
        crash()

    assert job.run(lambda: checkpoint.step("poison", poison)) == DEAD


@pytest.mark.parametrize(
    "misuse", [lambda: Work().loop({1}), lambda: checkpoint.step("a", lambda step: step.save(object()))]
)
def test_a_task_cannot_hide_a_misuse(job: Job, misuse: Any) -> None:
    def task() -> None:
        with contextlib.suppress(Exception):
            misuse()

    assert job.run(task) == FAILURE


def test_does_not_adopt_the_checkpoint_of_another_task(job: Job) -> None:
    work = Work(stop)

    def task() -> None:
        checkpoint.once("begin", work.do, "begin")
        work.loop()

    job.run(task)
    assert job.run(task, headers={CHECKPOINT: job.message.content["headers"][CHECKPOINT]}) == SUCCESS
    assert work == ["begin", *ALL] * 2


@pytest.mark.parametrize("is_cleanup", [False, True])
def test_keeps_the_steps_of_0_6_0_but_repeats_its_open_loop(job: Job, is_cleanup: bool) -> None:
    work, task_id = Work(stop), f"0.6.0-{is_cleanup}"

    def task() -> None:
        checkpoint.each("finished", ALL, work.do)
        assert checkpoint.once("begin", throw) == 7
        work.loop()

    steps = [
        ["finished", "", 6, 0, True, True, "a function", False],
        ["begin", "7", 0, 0, True, False, "", is_cleanup],
        ["items", "3", 3, 6, False, True, f"a list of 6 items (checksum {digest(ALL)})", False],
    ]
    position = {"count": 14, "steps": steps, "key": checkpoints.key_of({"id": task_id, ORIGIN: 1.0})}
    job.run(task, task_id=task_id, headers={CHECKPOINT: json.dumps(position), ORIGIN: 1.0})
    if is_cleanup:
        assert_refused(job, "went on after a failed step")
    assert (job.state, work) == ((FAILURE, []) if is_cleanup else (SUCCESS, ALL))


DJANGO = """
import pathlib, django, pytest
from celery import Celery
from django.conf import settings
from django.db import connection, models, transaction
import checkpointjob
from clusterkit.runtime import checkpoint
from clusterkit.runtime.testing import _queue

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "rows"}})
django.setup()

class Row(models.Model):
    tags = models.ManyToManyField("self", symmetrical=False)
    class Meta:
        app_label, ordering = "unit", ["?"]

with connection.schema_editor() as editor:
    editor.create_model(Row)
Row.objects.bulk_create(Row() for _ in range(250))
done = []

def replace(row):
    done.append(row.pk)
    Row.objects.create(), row.delete()
    if len(done) == 120:
        checkpointjob.stop()

async def read(rows):
    done.extend(row.pk for row in rows)
    checkpointjob.stop()

def replace_all():
    checkpoint.each("none", Row.objects.filter(pk=0), replace)
    checkpoint.each("rows", Row.objects.all(), replace)

async def read_all():
    await checkpoint.aeach("rows", Row.objects.all(), read, batch_size=150)

def loop(rows=range(2)):
    checkpoint.each("rows", rows, lambda _: checkpointjob.stop())

with checkpointjob.running(pathlib.Path.cwd()) as job:
    assert job.run(replace_all) == job.run(read_all, is_async=True) == "SUCCESS", job.result
    assert done == list(range(1, 501))
    job.run(lambda: loop(list(Row.objects.all())))
    assert "had a list of 250 items" in str(job.result)
    for rows in (Row.objects.order_by("-id"), Row.objects.values("id"), Row.objects.all()[:5]):
        job.run(lambda: loop(rows))
        assert "in the order of the primary key" in str(job.result)
    assert job.run(lambda: checkpoint.each("rows", ["a", "b"], transaction.atomic(len))) == "SUCCESS"
    Link = Row.tags.through
    Link.objects.bulk_create(Link(from_row_id=pk, to_row_id=251) for pk in range(251, 501))
    Link.objects.create(from_row_id=350, to_row_id=252)  # the join repeats the last row of a page
    job.run(lambda: checkpoint.each("rows", Row.objects.filter(tags__pk__gt=0), id))
    assert "two items have the cursor [350, 500]" in str(job.result), job.result
    job.run(transaction.atomic(loop))
    assert "inside a database transaction" in str(job.result)

app = Celery()
with _queue.recording() as queue, transaction.atomic():  # as around a test
    queue.run(app.task(loop, name="plain").s())
    with pytest.raises(checkpoint.CheckpointError, match="inside a database transaction"):
        queue.run(app.task(transaction.atomic(loop), name="atomic").s())
"""


def test_pages_a_queryset_and_refuses_atomic_on_the_worker_and_in_the_plugin(tmp_path: Path) -> None:
    """Runs in a subprocess, because Django is configured once per process."""
    program = f"import sys; sys.path.append({str(Path(checkpointjob.__file__).parent)!r}){DJANGO}"
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert not done.returncode, done.stderr
