"""Ordinary task code in which a checkpoint could skip work. It must repeat the work or fail instead."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import checkpointjob
import pytest
import sqlalchemy
from celery.exceptions import Ignore
from celery.states import FAILURE, SUCCESS
from checkpointjob import DEAD, AutoretriedError, ExpectedError, Job, crash, stop
from sqlalchemy import orm

from clusterkit.runtime import checkpoint
from clusterkit.runtime._store import checkpoints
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
        for item in checkpoint.iterate("items", items, **options):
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


def test_abandon_ends_a_resumed_task_on_purpose(job: Job) -> None:
    work = Work(stop)
    assert (job.run(lambda: checkpoint.abandon() if work else work.loop()), work) == (SUCCESS, ALL[:4])


def test_a_retry_with_explicit_arguments_starts_afresh_even_if_they_are_equal(job: Job) -> None:
    work = Work()

    def task(ids: list[int]) -> None:
        failed: list[int] = []
        for one in checkpoint.iterate("ids", ids):
            (failed.append if job.runs == 1 else work.do)(one)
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


@pytest.mark.parametrize("last", [None, 5])
def test_loops_run_again_after_an_error_outside_any_step_and_once_steps_stay_done(
    job: Job, last: Any
) -> None:
    work = Work(throw, at=1)

    def task() -> None:
        checkpoint.once("begin", work.do, "begin")
        errors = []
        for one in checkpoint.iterate("items", ALL):
            try:
                work.do(one)
            except LookupError as error:
                errors.append(error)
            if one == last:
                break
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


def passed_on(items: Iterable[int]) -> Iterator[int]:
    with contextlib.nullcontext():
        for one in items:  # noqa: UP028 - as in tqdm
            yield one


@pytest.mark.parametrize("wrap", [iter, passed_on, lambda items: map(int, items)])
@pytest.mark.parametrize("handling", ["none", "retry", "wrap", "autoretry"])
def test_an_error_inside_a_step_resumes_there(job: Job, handling: str, wrap: Any) -> None:
    work = Work(lambda: throw(AutoretriedError if handling == "autoretry" else LookupError))

    def task() -> None:
        try:
            for one in wrap(checkpoint.iterate("items", ALL)):
                try:
                    with contextlib.nullcontext():
                        work.do(one)
                except KeyError:
                    continue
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
        async for one in checkpoint.iterate("items", range(9)):
            work.do(one)
            if one == 5:
                break
        work.do("end")

    assert (job.run(task, is_async=True), work) == (SUCCESS, [*repeated, *ALL, "end"])


def test_a_step_that_cleans_up_after_a_failed_loop_runs_again_with_that_loop(job: Job) -> None:
    work = Work(throw)

    def task() -> None:
        try:
            work.loop()
        finally:
            checkpoint.once("index", work.do, "index")

    assert (job.run(task), job.retry_failed()) == (FAILURE, SUCCESS)
    assert work == [*ALL[:3], "index", *ALL[3:], "index"]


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


def test_verifies_a_list_of_which_no_item_is_done(job: Job) -> None:
    claimed = [[], ALL]
    job.run(lambda: ((stop if job.runs == 1 else list)(), Work().loop(claimed.pop())))
    assert_refused(job, "but now has a list of 0 items")


def test_a_list_of_other_objects_needs_a_cursor(job: Job) -> None:
    rows, work = [SimpleNamespace(id=one) for one in ALL], Work(stop)
    job.run(lambda: work.loop(rows))
    assert_refused(job, "Pass cursor=")
    assert (job.run(lambda: work.loop(rows, cursor=lambda one: one.id)), work) == (SUCCESS, rows)


def test_refuses_a_list_that_grows_during_its_loop(job: Job) -> None:
    rows = ALL.copy()
    job.run(lambda: Work(lambda: rows.append(6)).loop(rows))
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
def test_yields_batches_with_a_checkpoint_between_them(job: Job, fault: Any) -> None:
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
            for one in checkpoint.iterate("items", ALL):
                if through == "session":
                    session.add(Row(id=one))
                else:
                    connection.execute(sqlalchemy.text(f"-- a row\nINSERT INTO rows VALUES ({one})"))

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
            for batch in checkpoint.iterate("items", ALL, batch_size=2):
                session.add_all(Row(id=one) for one in batch)
                (session.flush if autocommit else session.commit)()
                found = list(session.scalars(sqlalchemy.select(Row.id)))
                stop()
            return found

    assert (job.run(task), job.result, job.runs) == (SUCCESS, ALL, 3)


@pytest.mark.parametrize("fault", [stop, throw])
def test_a_failed_flush_fails_the_task_and_its_retry_covers_the_unflushed_items(job: Job, fault: Any) -> None:
    written: list[int] = []

    def task() -> None:
        buffer = Work(fault if job.runs == 1 else list)
        try:
            for one in checkpoint.iterate("items", ALL):
                buffer.do(one)
        finally:
            if job.runs == 1:
                raise ConnectionError
            written.extend(buffer)

    assert (job.run(task), type(job.result)) == (FAILURE, ConnectionError)
    assert (job.retry_failed(), written) == (SUCCESS, ALL)


def test_a_retry_from_a_finally_or_with_block_runs_the_failed_loop_again(job: Job) -> None:
    def flush() -> None:
        if job.runs == 1:
            raise job.task.retry()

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


@pytest.mark.parametrize("wrap", [iter, passed_on])
def test_the_next_step_closes_a_loop_that_was_left_with_break(job: Job, wrap: Any) -> None:
    charged = []

    def task() -> None:
        for card in wrap(checkpoint.iterate("cards", ALL)):
            if card == 2:
                charged.append(card)
                break
        for _ in checkpoint.iterate("later", range(3)):
            stop()

    assert (job.run(task), charged, job.runs) == (SUCCESS, [2], 3)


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
    "value", [{1: 2}, [(1, 2)], {3}, HTTPStatus.OK, {"__type__": "a", "__value__": b"b"}]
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


def test_the_type_of_a_result_that_was_not_stored_decides_nothing(job: Job) -> None:
    job.run(lambda: (isinstance(checkpoint.once("load", Path), Path), Work(stop).loop()))
    assert_refused(job, "its result was not stored")


def test_does_not_repeat_a_failed_step_after_its_fallback(job: Job) -> None:
    payments, work = Work(throw, at=0), Work(stop)

    def task() -> None:
        try:
            checkpoint.once("card", payments.do, "card")
        except LookupError:
            checkpoint.once("invoice", payments.do, "invoice")
        work.loop()

    job.run(task)
    assert_refused(job, "so both might take effect")
    assert payments == ["invoice"]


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


def test_resumes_a_cursor_of_0_5_0_and_repeats_its_unverified_list(job: Job) -> None:
    def after(last: int) -> list[int]:
        return ALL[last + 1 :]

    for value, items, options, expected in (
        ("2", after, {"cursor": int}, ALL[3:]),
        ("a list of 6 items (checksum 00000000)", ALL, {}, ALL),
    ):
        key, work = checkpoints.key_of({"id": value, ORIGIN: 1.0}), Work()
        position = json.dumps({"count": 3, "steps": [["items", value, 3, 6, False]], "key": key})
        headers = {CHECKPOINT: position, ORIGIN: 1.0}
        job.run(lambda: work.loop(items, **options), task_id=value, headers=headers)  # noqa: B023
        assert (job.state, work) == (SUCCESS, expected)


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
    class Meta:
        app_label, ordering = "unit", ["?"]

with connection.schema_editor() as editor:
    editor.create_model(Row)
Row.objects.bulk_create(Row() for _ in range(250))
done = []

def replace_all():
    for row in checkpoint.iterate("rows", Row.objects.all()):
        done.append(row.pk)
        Row.objects.create(), row.delete()
        if len(done) == 120:
            checkpointjob.stop()

async def read_all():
    async for rows in checkpoint.iterate("rows", Row.objects.all(), batch_size=150):
        done.extend(row.pk for row in rows)
        checkpointjob.stop()

def loop(rows=range(2)):
    for _ in checkpoint.iterate("rows", rows):
        checkpointjob.stop()

with checkpointjob.running(pathlib.Path.cwd()) as job:
    assert job.run(replace_all) == job.run(read_all, is_async=True) == "SUCCESS", job.result
    assert done == list(range(1, 501))
    job.run(lambda: loop(list(Row.objects.all())))
    assert "had a list of 250 items" in str(job.result)
    for rows in (Row.objects.order_by("-id"), Row.objects.values("id"), Row.objects.all()[:5]):
        job.run(lambda: loop(rows))
        assert "in the order of the primary key" in str(job.result)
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
