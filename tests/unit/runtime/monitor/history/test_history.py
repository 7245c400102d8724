"""The history merges events in any order, distrusts producers, and stays within its limits."""

from __future__ import annotations

import itertools
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from clusterkit.runtime.contract.attempts import EVENTS
from clusterkit.runtime.monitor.history import events as parsing
from clusterkit.runtime.monitor.history.pruning import Pruner
from clusterkit.runtime.monitor.history.queries import Filter, History, Totals
from clusterkit.runtime.monitor.history.tasks import Task
from clusterkit.runtime.monitor.history.writer import Event, Writer
from tests.support.inputs.task_events import event, record, run

THEN = time.time() // 3600 * 3600 - 3600
DAY = 86_400
MIB = 2**20
KINDS = ("task-sent", *EVENTS)
LATER = THEN + 365 * DAY


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "history.sqlite3"


def ids(history: History, text: str = "", **conditions: Any) -> list[str]:
    return [task.id for task in history.search(Filter(text, **conditions))]


def attempt(node: str, published: float, at: float, end: str, **fields: Any) -> list[Event]:
    kinds = enumerate(("received", "started", end))
    return [event(kind, "a", at + step, hostname=node, published=published, **fields) for step, kind in kinds]


def sent(at: float) -> list[Event]:
    return [event("sent", "a", at, published=at)]


def interleavings(streams: list[list[Event]]) -> Iterator[list[Event]]:
    if not any(streams):
        yield []
    for index, stream in enumerate(streams):
        if stream:
            for rest in interleavings([*streams[:index], stream[1:], *streams[index + 1 :]]):
                yield [stream[0], *rest]


LIVES: dict[str, tuple[Any, ...]] = {
    "retry": (
        "SUCCESS",
        attempt("x", 1, 10, "retried"),
        sent(12),
        attempt("x", 12, 20, "succeeded", retries=1),
    ),
    "slow clock": (
        "FAILURE",
        attempt("x", 1, 10, "retried"),
        sent(12),
        attempt("y", 12, 3, "failed", retries=1),
    ),
    "retry waits": ("RETRY", attempt("x", 1, 10, "retried"), sent(12)),
    "redelivery": ("SUCCESS", attempt("x", 1, 10, "cancelled"), attempt("y", 1, 11, "succeeded")),
    "killed node": ("SUCCESS", attempt("x", 1, 10, "")[:2], attempt("y", 1, 20, "succeeded")),
    "requeue": ("REQUEUED", attempt("x", 1, 10, "rejected", requeue=True)),
    "replay waits": ("PENDING", attempt("x", 1, 10, "failed"), sent(30)),
    "replay": (
        "SUCCESS",
        attempt("x", 1, 10, "failed", retries=3),
        sent(30),
        attempt("y", 30, 31, "succeeded"),
    ),
}


@pytest.mark.parametrize("life", LIVES)
def test_the_state_does_not_depend_on_the_order_of_the_senders(life: str) -> None:
    state, *streams = LIVES[life]
    for events in interleavings([sent(1), *streams]):
        task = Task("a")
        for each in events:
            parsed = parsing.parse(each, THEN)
            if isinstance(parsed, parsing.Sent):
                task.announce(parsed)
            elif isinstance(parsed, parsing.Delivery):
                task.apply(parsed)
        assert task.state == state, events


def test_a_producer_can_only_announce_a_message(path: Path) -> None:
    history = record(path, run("done", THEN))
    (before,) = history.search(Filter())
    forged = [
        event("", "done", type=kind, name="forged", args="forged", exception="forged") for kind in KINDS
    ]
    record(path, announced=[*forged, event("failed", "new"), {"type": "worker-online", "release": "forged"}])
    (task,) = history.search(Filter())
    assert (task.state, task.attempts) == ("PENDING", before.attempts)
    assert "forged" not in str(task)
    assert not history.releases()


def test_a_producer_cannot_add_a_task_to_a_workflow(path: Path) -> None:
    links: dict[str, Any] = {"parent_id": "parent", "root_id": "parent"}
    events = [*run("parent", THEN), event("sent", "child", **links)]
    history = record(path, events, [event("sent", "invented", **links)])
    assert history.children(["parent"]) == {"parent": ["child"]}
    assert [(task.parent_id, task.root_id) for task in history.search(Filter("invented"))] == [("", "")]


def test_a_due_time_keeps_only_a_task_that_can_still_wait(path: Path) -> None:
    old = THEN - 8 * DAY
    announced = [event("sent", name, old, eta=LATER) for name in ("waits", "revoked")]
    announced.append(event("sent", "invented", old, eta="2999-01-01"))
    history = record(path, [event("revoked", "revoked", old)], announced)
    with closing(Writer(path).database) as database:
        Pruner(database).by_age(7 * DAY, 32 * MIB)
    assert ids(history) == ["waits"]


def test_a_worker_corrects_what_a_producer_has_announced(path: Path) -> None:
    claim = event("sent", "a", 9e10, published=9e10, name="forged", args="forged", eta="2999-01-01")
    record(path, announced=[claim])
    history = record(path, run("a", THEN))
    assert history.task("a") == record(path.with_name("other"), run("a", THEN)).task("a")
    assert not ids(history, "forged")


def test_fields_of_any_type_are_harmless(path: Path) -> None:
    fields = {*itertools.chain(*run("a", THEN)), "eta", "expires", "retries", "exception", "parent_id"}
    values: list[object] = [None, [], {}, -1, 10**30, float("nan"), "\ud800\0", "0001-01-01T00:00+10:00"]
    cases = enumerate(itertools.product(KINDS, fields, values))
    events = [event("", str(index), type=kind) | {field: value} for index, (kind, field, value) in cases]
    history = record(path, [*events, *run("last", THEN)], events)
    assert "last" in {task.id for task in history.search(Filter(), limit=-1)}


def test_finds_tasks_by_id_words_and_fields(path: Path) -> None:
    first = str(uuid.uuid4())
    events = run(first, THEN, args="('ann@a.org', 'Zoë', 4711)")
    events += run("order:7", THEN + 60, "shop.mail", "('ann@b.org', 'bo@a.org')", "KeyError('street')")
    history = record(path, events, [event("sent", "now"), event("sent", "later", eta=LATER)])
    for text in (first, first[:8], first[:15], "ann@a.org", "ZOE 4711", "shop.pay"):
        assert ids(history, text) == [first], text
    for text in ("order:7", "keyerror", "'street'"):
        assert ids(history, text) == ["order:7"], text
    for text in ("471", '"', "* OR NOT (", "4711 street"):
        assert not ids(history, text), text
    assert ids(history, "ann", state="FAILURE", queue="default", name="shop.mail") == ["order:7"]
    assert ids(history, since=THEN, until=THEN + 60) == [first]
    assert (ids(history, state="WAITING"), ids(history, state="DELAYED")) == (["now"], ["later"])


def test_an_address_finds_no_longer_address(path: Path) -> None:
    wanted = ["('ann@a.org',)", "['Write to ANN@a.org.']", "('<ann@a.org>', 1)"]
    others = ["('mary.ann@a.org',)", "('ann@a.org.uk',)", "('x+ann@a.org',)", "('jürgen@münchen.de',)"]
    history = record(
        path, [each for args in wanted + others for each in run(str(uuid.uuid4()), THEN, args=args)]
    )

    def arguments(text: str) -> list[str]:
        return [task.args for task in reversed(history.search(Filter(text)))]

    assert arguments("ann@a.org") == wanted
    assert arguments("x+ann@a.org") == others[2:3]
    assert arguments("a.org") == wanted + others[:3]
    assert arguments("JÜRGEN@MÜNCHEN.de") == others[3:]


def test_totals_add_up_across_transactions(path: Path) -> None:
    for each in (*run("a", THEN), *run("b", THEN + 120, error="Boom()")):
        history = record(path, [each])
    assert [totals[:2] for totals in history.series(THEN, THEN + 180, 60).values()] == [
        (1, 0),
        (0, 0),
        (0, 1),
    ]
    assert history.series(THEN, THEN + 180, 3600) == {THEN: Totals(1, 1, 0, 1, 1, 2, 2, 4)}


def test_marks_a_release_and_a_rollback_once_each(path: Path) -> None:
    nodes = [("heartbeat", "r1"), ("online", "r2"), ("heartbeat", "r1"), ("online", "r2"), ("online", "r1")]
    for at, (kind, release) in enumerate(nodes, 1):
        history = record(path, [event("", "", at, type=f"worker-{kind}", release=release)])
    assert history.releases() == [(1, "r1", "seen"), (2, "r2", "release"), (5, "r1", "rollback")]
    assert history.releases(since=3) == [(5, "r1", "rollback")]


@pytest.mark.parametrize(
    ("events", "marks"),
    [
        ("heartbeat a@h r1, heartbeat a@i r1, online a@j r1", "seen r1"),
        ("online a@h r1, heartbeat a@h r1, heartbeat a.b@h r2", "release r1, seen r2"),
        (
            "online a@h r1, online a.b@h r2, offline a@h r1, online a@h r1, online a.c@h r2",
            "release r1, release r2, rollback r1, release r2",
        ),
        # A node of the old release restarts beside a canary.
        ("heartbeat a@h r1, online a@i r2, offline a@h r1, online a@h r1", "seen r1, release r2"),
        # The order of two first heartbeats does not say which release is older.
        ("heartbeat a@h r2, heartbeat a@i r1, online a.b@i r2", "seen r2, seen r1, release r2"),
    ],
)
def test_tells_a_start_a_first_heartbeat_and_a_rollback_apart(path: Path, events: str, marks: str) -> None:
    reported = [
        event("", "", at, type=f"worker-{kind}", hostname=node, release=release)
        for at, (kind, node, release) in enumerate(map(str.split, events.split(",")), 1)
    ]
    assert ", ".join(f"{mark.kind} {mark.name}" for mark in record(path, reported).releases()) == marks


def test_a_task_that_may_have_moved_on_in_a_gap_is_uncertain(path: Path) -> None:
    events = [*run("done", THEN), *run("ran", THEN)[:2], *run("runs", THEN + 99)[:2]]
    history = record(path, events, [event("sent", "later", THEN, eta=LATER)], [(THEN + 9, THEN + 60, "")])
    assert [task.id for task in history.search(Filter()) if task.state == "UNKNOWN"] == ["ran"]


def test_stores_no_arguments_or_results_if_they_are_turned_off(path: Path) -> None:
    writer = Writer(path, arguments=False)
    with closing(writer.database), writer.database:
        writer.record(run("a", THEN, args="secret"), [event("sent", "b", kwargs="secret")])
    assert [word in path.read_bytes() for word in (b"shop.pay", b"secret", b"'done'")] == [True, False, False]


def test_prunes_by_age_but_keeps_a_task_that_is_not_due(path: Path) -> None:
    old = THEN - 8 * DAY
    history = record(path, [*run("old", old), *run("new", THEN)], [event("sent", "later", old, eta=LATER)])
    with closing(Writer(path).database) as database:
        Pruner(database).by_age(7 * DAY, 32 * MIB)
    assert ids(history) == ["new", "later"]
    assert history.by_name(0, time.time())["shop.pay"].succeeded == 1


@pytest.mark.parametrize(("delayed", "is_spared"), [(600, True), (2_000, False)])
def test_the_size_limit_spares_unfinished_tasks_unless_they_would_crowd_out_the_rest(
    path: Path, *, delayed: int, is_spared: bool
) -> None:
    announced = [event("sent", f"later-{n}", THEN - 9_999 + n, eta=LATER) for n in range(delayed)]
    events = [each for n in range(2_500) for each in run(f"done-{n}", THEN + n, args="x" * 1_900)]
    history = record(path, events, announced)
    with closing(Writer(path).database) as database:
        assert Pruner(database).by_size(21 * MIB)
    assert (history.task("later-0") is not None) == is_spared
    assert history.task(f"later-{delayed - 1}")
    oldest = history.search(Filter(state="SUCCESS"), limit=-1)[-1]
    assert oldest.id != "done-0"
    assert history.coverage().pruned == oldest.updated - 1


@pytest.mark.parametrize(
    ("tasks", "words"),
    [pytest.param(12_000, 50, marks=pytest.mark.component), pytest.param(300_000, 1, marks=pytest.mark.long)],
)
def test_the_file_stays_within_its_limit_under_steady_traffic(path: Path, tasks: int, words: int) -> None:
    """Unique words make the index as large as the tasks. Its deleted entries must not crowd them out."""
    writer = Writer(path)
    pruner = Pruner(writer.database)
    kept = []
    with closing(writer.database):
        for start in range(0, tasks, 300):
            arguments = [" ".join(uuid.uuid4().hex for _ in range(words)) for _ in range(300)]
            with writer.database:
                writer.record(each for args in arguments for each in run(args[:32], THEN + start, args=args))
            if pruner.by_size(32 * MIB):
                kept.append(History(path).count(Filter(), -1))
            assert sum(file.stat().st_size for file in path.parent.iterdir()) <= 32 * MIB
        assert min(kept) > kept[0] / 3, kept
        assert ids(History(path), arguments[-1][-32:]) == [arguments[-1][:32]]
        pruner.by_size(20 * MIB)
    assert path.stat().st_size < 4 * MIB, "a lower limit frees disk space"


def traffic(path: Path, numbers: range, failing: int) -> History:
    """Record a task every 0.1 s, of which ``failing`` in 100 fail. About 2,000 fit into the size limit."""
    writer = Writer(path)
    pruner = Pruner(writer.database)
    with closing(writer.database):
        for start in numbers[::500]:
            with writer.database:
                writer.database.execute("UPDATE progress SET since = ?", (THEN,))
                writer.record(
                    each
                    for n in range(start, start + 500)
                    for each in run(f"task-{n}", THEN + n / 10, error="Boom()" if n % 100 < failing else "")
                )
            pruner.by_size(17 * MIB + MIB // 3)
    return History(path)


def test_the_size_limit_deletes_successes_first(path: Path) -> None:
    history = traffic(path, range(12_000), failing=1)
    assert history.count(Filter()) < 12_000 / 4, "the limit has been reached for three periods"
    assert history.task("task-1") is None
    assert ids(history, "task-0") == ["task-0"]
    for failures in (Filter("boom"), Filter(state="FAILURE")):
        assert [task.id for task in history.search(failures, limit=-1)] == [
            f"task-{n}" for n in range(11_900, -1, -100)
        ]
    coverage = history.coverage()
    assert coverage.complete_since("FAILURE") == THEN + 3
    for state in ("", "SUCCESS"):
        assert coverage.complete_since(state) == coverage.pruned > THEN + 900
    newer = history.count(Filter(since=coverage.pruned + 0.05))
    assert newer == round((THEN + 1_202.9 - coverage.pruned) * 10)


@pytest.mark.component
def test_failures_do_not_crowd_out_the_latest_successes(path: Path) -> None:
    history = traffic(path, range(12_000), failing=25)
    failures = history.search(Filter(state="FAILURE"), limit=-1)
    assert history.count(Filter(state="SUCCESS")) > len(failures) / 3 > 100
    assert history.coverage().complete_since("FAILURE") == failures[-1].updated > THEN + 3
    first = int(failures[-1].id.removeprefix("task-"))
    assert len(failures) == sum(n % 100 < 25 for n in range(first, 12_000))


@pytest.mark.component
def test_deleting_successes_does_not_read_the_failures_that_stay(path: Path) -> None:
    def instructions(failures: int) -> int:
        """Return the hundreds of SQLite's instructions for one step of pruning, after the first."""
        file = path.with_name(str(failures))
        errors = ["Boom()"] * failures + [""] * 12_000
        record(file, [each for n, error in enumerate(errors) for each in run(str(n), THEN + n, error=error)])
        with closing(Writer(file).database) as database:
            pruner = Pruner(database)
            counter = itertools.count()
            pruner._next_rows(32 * MIB)
            database.set_progress_handler(lambda: next(counter) < 0, 100)
            assert {row[1] for row in pruner._next_rows(32 * MIB)} == {0}, "they are successes"
        return next(counter)

    assert instructions(failures=5_000) <= instructions(failures=0) + 1
