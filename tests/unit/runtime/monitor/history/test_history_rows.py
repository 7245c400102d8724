"""A task survives its row unchanged, and the queries find exactly the tasks that they describe."""

from __future__ import annotations

import dataclasses
import itertools
import sqlite3
import statistics
import time
import uuid
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from clusterkit.runtime.compat.profiling.pool_probes import explain_exit
from clusterkit.runtime.contract.attempts import Attempt, Link, State
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.pruning import Pruner
from clusterkit.runtime.monitor.history.queries import Filter, History, Percentiles
from clusterkit.runtime.monitor.history.tasks import Doubt, Task
from clusterkit.runtime.monitor.history.writer import Event, Writer
from tests.support.inputs.task_events import event, record, run

THEN = time.time() // 3600 * 3600 - 3600
UUID = "0badcafe-1234-4321-8765-0123456789ab"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / schema.FILE


def store(path: Path, tasks: Iterable[Task]) -> History:
    by_id = {task.id: task for task in tasks}
    history = record(path, [event("sent", task_id) for task_id in by_id])
    writer = Writer(path)
    with closing(writer.database), writer.revising([*by_id, "unknown"]) as stored:
        for task, field in itertools.product(stored, dataclasses.fields(Task)):
            setattr(task, field.name, getattr(by_id[task.id], field.name))
    return history


def ended(task_id: str, *outcomes: tuple[State, float], **fields: Any) -> Task:
    """Return a task with an attempt for each state and number of seconds after `THEN`."""
    attempts = [Attempt(state, "a@one", started=THEN, ended=THEN + seconds) for state, seconds in outcomes]
    return Task(task_id, updated=THEN + outcomes[-1][1], attempts=attempts, **fields)


def ids(history: History, text: str = "", **conditions: Any) -> list[str]:
    wanted = Filter(text, **conditions)
    tasks = history.search(wanted, limit=-1)
    listed = [task.id for task in tasks]
    assert history.kept(wanted).keys() == {task.id for task in tasks if task.is_kept}
    assert history.count(wanted) == len(listed)
    return listed


def filled(kind: Any, **given: Any) -> Any:
    """Return a dataclass whose other fields all differ, so that a new field is tested too."""
    durations = {"waited": 0.000_123, "runtime": 86_400.5, "cpu": 2}
    values: dict[str, Callable[[str], object]] = {
        "str": lambda name: f"{name} é {uuid.uuid4()}",
        "bool": lambda _: True,
        "int": lambda name: 10 ** len(name),
        "float": lambda name: durations.get(name) or time.time(),
    }
    others = (field for field in dataclasses.fields(kind) if field.name not in given)
    return kind(**given, **{field.name: values[str(field.type).split()[0]](field.name) for field in others})


@pytest.mark.parametrize("task_id", [UUID, UUID.upper(), UUID.replace("-", ""), "order:7", "4711"])
@pytest.mark.parametrize("labels", [0, 3, 100])
def test_a_row_keeps_every_field(
    path: Path, monkeypatch: pytest.MonkeyPatch, task_id: str, labels: int
) -> None:
    monkeypatch.setattr(schema, "_MAX_LABELS", labels)
    attempts = [filled(Attempt, state=state, links=()) for state in State]
    links = (Link("chord", UUID, position=7), Link("task", "body", "shop.sum"))
    task = filled(Task, id=task_id, parent_id=UUID, attempts=attempts, links=links, doubt=Doubt.GONE)
    bare = Task("bare", updated=THEN, attempts=[Attempt(State.SUCCESS, runtime=0, memory=0)])
    history = store(path, [task, bare])
    assert (history.task(task_id), history.task("bare")) == (task, bare)
    last = attempts[-1]
    wanted = {"name": task.name, "queue": task.queue, "node": last.node, "release": last.release}
    for field, value in (wanted | {"text": task.name, "parent_id": UUID}).items():
        assert ids(history, **{field: value}) == [task_id], field


def test_a_task_takes_less_than_297_bytes(path: Path) -> None:
    calls = (run(str(uuid.uuid4()), THEN + n / 100, args=f"('customer{n}', 42)") for n in range(5_000))
    record(path, itertools.chain.from_iterable(calls))
    assert path.stat().st_size / 5_000 < 297


ARGUMENTS = [
    "('10.0.0.1',)",
    "('10.0.0.15', 1)",
    "('110.0.0.1', 10)",
    "('1.10.0.0.1',)",
    "('order_12', 'Zoë')",
    "('order_13', 12)",
    "('order_123', 12)",
    "('pre_order_12', 'ticket_12345678')",
    "('Ping 10.0.0.1.', 'order:7', '_private')",
    "('order:8', 7)",
]


@pytest.mark.parametrize(
    ("text", "positions"),
    [
        ("10.0.0.1", [0, 8]),
        ("10.0.0.1*", [0, 1, 8]),
        ("ORDER_12", [4]),
        ("order_12 zoe", [4]),
        ("order_12*", [4, 6]),
        ("order_*", [4, 5, 6]),
        ("order:7", [8]),
        ("_private", [8]),
        ("12345678", [7]),
        ("zo*", [4]),
        ("zo", []),
        ("i*", []),
        ("*", []),
        ("invoice-3", [3]),
        ("invoice-*", range(10)),
        ("invoice-3*", [3]),
    ],
)
def test_a_term_matches_as_a_whole_or_as_a_prefix(path: Path, text: str, positions: Iterable[int]) -> None:
    history = store(path, [Task(f"invoice-{n}", updated=THEN, args=args) for n, args in enumerate(ARGUMENTS)])
    assert sorted(ids(history, text)) == [f"invoice-{n}" for n in positions]


def test_the_start_of_an_id_matches_beyond_its_eighth_character(path: Path) -> None:
    history = store(path, [Task(task_id, updated=THEN) for task_id in (UUID, "0badcafe-1299", "0badcafe77")])
    assert ids(history, UUID[:12]) == ids(history, UUID) == [UUID]
    assert ids(history, "0badcafe7") == ["0badcafe77"]
    assert len(ids(history, "0badcafe")) == 3


def test_groups_failures_and_finds_them_after_a_retry(path: Path) -> None:
    failure, success = State.FAILURE, State.SUCCESS
    history = store(
        path,
        [
            ended("a", (failure, 10), name="pay", error="KeyError(1)"),
            ended("b", (failure, 11), name="pay", error="KeyError(2)", queue="io"),
            ended("c", (failure, 12), name="mail", error="KeyError('c')"),
            ended("fixed", (failure, 13), (success, 50), name="pay", error="OSError(5)"),
            ended("again", (failure, 14), (failure, 51), name="pay", error="OSError(5)"),
            ended("around", (failure, 1), (failure, 52), name="pay", error="Boom()"),
            ended("retried", (State.RETRY, 15), (success, 16), name="pay", error="KeyError('d')"),
        ],
    )
    groups = history.error_groups(Filter(state="FAILURE"))
    assert groups[0] == ("pay", groups[0].cause, 2, THEN + 11, "KeyError(2)", "", 2)
    assert [group.tasks for group in groups] == [2, 1, 1, 1]
    assert [group.error for group in history.error_groups(Filter(queue="io"))] == ["KeyError(2)"]
    assert [group.name for group in history.error_groups(Filter("mail"))] == ["mail"]
    assert ids(history, name="pay", error_class="KeyError") == ["b", "a"]
    incident: dict[str, Any] = {"name": "pay", "failed_since": THEN + 11, "failed_until": THEN + 20}
    assert ids(history, **incident) == ["again", "fixed", "b"]
    counts = history.counts(Filter(state="FAILURE", **incident))
    assert {view: count for view, count in counts.items() if count} == {"FAILURE": 2, "SUCCESS": 1}


def test_finds_reruns_after_a_crash(path: Path) -> None:
    earlier = {
        "node": Attempt(State.INTERRUPTED, started=THEN),
        "process": Attempt(State.REQUEUED, started=THEN, error="WorkerLostError('signal 9')"),
        "exit": Attempt(State.REQUEUED, started=THEN, detail=explain_exit(1, SystemExit(-9))),
        "prefetched": Attempt(State.INTERRUPTED, received=THEN),
        "rejected": Attempt(State.REQUEUED, started=THEN),
        "retried": Attempt(State.RETRY, started=THEN),
    }
    tasks = [
        Task(name, updated=THEN, attempts=[first, Attempt(State.SUCCESS)]) for name, first in earlier.items()
    ]
    history = store(path, [*tasks, Task("not yet", updated=THEN, attempts=[earlier["node"]])])
    assert sorted(ids(history, rerun=True)) == ["exit", "node", "process"]
    assert not ids(history, rerun=True, state="no such state")


def test_a_chord_leads_to_its_members_until_they_are_deleted(path: Path) -> None:
    outcomes = {3: State.SUCCESS, 0: State.SUCCESS, 7: State.FAILURE, 2: State.STARTED}
    members = [
        ended(f"m{n}", (state, 1), links=(Link("chord", UUID, position=n), Link("task", "body")))
        for n, state in outcomes.items()
    ]
    first = ended("first", (State.SUCCESS, 1), links=(Link("chord", UUID, size=9), Link("task", "body")))
    after = ended("after", (State.SUCCESS, 1), links=(Link("group", UUID, position=0),))
    history = store(path, [first, *members, after])
    assert [task.id for task in history.members("chord", UUID)] == ["m7", "m2", "m0", "m3"]
    assert history.member_counts("chord", UUID) == {State.SUCCESS: 2, State.FAILURE: 1, State.STARTED: 1}
    assert history.before("chord", UUID) == history.before("task", "body") == first
    assert history.before("group", UUID) is None
    with closing(Writer(path).database) as database:
        Pruner(database).by_age(60, 2**25)
    assert store(path, [Task("reuses a number", updated=THEN)]).before("task", "body") is None


def test_lists_the_stale_tasks_of_some_queues(path: Path) -> None:
    running = ended(UUID, (State.STARTED, 0), queue="cpu")
    running.attempts[0].node = "default@one"
    tasks = [Task("a", queue="io", updated=THEN), Task("later", queue="io", updated=THEN, due=THEN + 9)]
    history = store(path, [running, *tasks, Task("new", queue="io", updated=THEN + 9)])
    assert history.stale(State, before=THEN + 1, queues=["io", "unused"]) == [("a", "", THEN)]
    assert history.stale(State, queues=[]) == []
    assert history.stale([State.STARTED]) == [(UUID, "default@one", THEN)]
    assert history.stale(State, since=THEN + 1) == [("new", "", THEN + 9)]


def test_totals_have_cpu_time_memory_and_percentiles(path: Path) -> None:
    def success(number: int, runtime: float) -> Event:
        attempt = Attempt(State.SUCCESS, "default@one", runtime=runtime, cpu=0.5, memory=1_000)
        return event("succeeded", f"task-{number}", THEN + number / 10, name="pay") | attempt.to_event()

    runtimes = [round(1.01**number / 100, 6) for number in range(1_000)]
    events = list(itertools.starmap(success, enumerate(runtimes)))
    for start in range(3):
        history = record(path, events[start::3])
    record(path, run("unmeasured", THEN, name="mail"))
    totals = history.by_name(THEN, THEN + 120)
    assert (totals["pay"].run_sum, totals["pay"].cpu_sum) == pytest.approx((sum(runtimes), 500))
    assert (totals["pay"].memory_sum, totals["mail"].memory_sum) == (1_000_000, None)
    cuts = statistics.quantiles(runtimes, n=20)
    for step in (120, 3_600):
        points = history.percentiles(THEN, THEN + 2 * step, step, name="pay")
        assert points[int(THEN)][2:] == pytest.approx((cuts[9], cuts[18]), rel=0.1)
        assert points[int(THEN) + step] == Percentiles()
    assert history.percentiles(THEN, THEN + 60, 60, name="mail")[int(THEN)] == pytest.approx(
        (1, 1, 2, 2), rel=0.1
    )


@pytest.mark.parametrize(
    "wanted", [Filter(), Filter(name="shop.pay"), Filter(queue="default", until=THEN + 99)]
)
def test_the_first_page_does_not_read_the_other_tasks(
    path: Path, monkeypatch: pytest.MonkeyPatch, wanted: Filter
) -> None:
    counter = itertools.count()

    class Counting(sqlite3.Connection):
        def set_progress_handler(self, *_: object, **__: object) -> None:
            super().set_progress_handler(lambda: next(counter) < 0, 100)

    def instructions(tasks: int) -> int:
        calls = (run(str(n), THEN + n / 99, error="" if n % 3 else "Boom()") for n in range(tasks))
        history = record(path.with_name(str(tasks)), itertools.chain.from_iterable(calls))
        before = next(counter)
        assert len(history.search(wanted)) == 50
        return next(counter) - before

    connect = sqlite3.connect
    monkeypatch.setattr(
        sqlite3, "connect", lambda *args, **options: connect(*args, **options, factory=Counting)
    )
    assert instructions(tasks=3_000) <= instructions(tasks=300) + 1


def test_the_query_and_the_task_agree_on_whose_message_is_kept(path: Path) -> None:
    def task(task_id: str, state: State = State.FAILURE, node: str = "a@one", **fields: Any) -> Task:
        attempt = Attempt(state, node, sent=THEN - 1, ended=THEN, **fields)
        return Task(task_id, updated=THEN, attempts=[attempt], stored="" if task_id == "ok" else "FAILURE")

    tasks = [
        task("failed"),
        task("dead", node="", dead=True),
        task("no event", State.STARTED),
        task("unsent", node=""),
        task("dropped", discarded=True),
        task("ignored", State.IGNORED),
        task("ok", State.SUCCESS),
    ]
    history = store(path, tasks)
    assert len(ids(history)) == len(tasks)
    expected = {"failed": (THEN - 1, False), "dead": (THEN - 1, True), "no event": (None, False)}
    assert {task_id: kept[:2] for task_id, kept in history.kept(Filter()).items()} == expected
