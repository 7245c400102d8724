"""What operators' actions, revokes and the causes of failures change in the history."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import pytest

from clusterkit.runtime.contract import actions, notices
from clusterkit.runtime.monitor.history import migrations
from clusterkit.runtime.monitor.history.pruning import Pruner
from clusterkit.runtime.monitor.history.queries import Filter, History
from clusterkit.runtime.monitor.history.writer import Event, Writer
from tests.support.inputs.task_events import event, record, run

THEN = time.time() - 100


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "history"


def acted(verb: str, *ids: str, outcome: str = "done") -> Event:
    act = actions.Act(verb, verb, "ann", THEN + 10, outcome)
    return {"type": actions.EVENT, "timestamp": act.at, "uuids": list(ids), **act._asdict()}


def views(history: History) -> dict[str, int]:
    return {view: count for view, count in history.counts(Filter()).items() if count}


def test_only_open_failures_are_in_the_view_failed_and_its_groups(path: Path) -> None:
    failures = [*run("open", THEN, error="Boom()"), *run("dropped", THEN, error="Boom()")]
    unsent = event("failed", "unsent", name="shop.pay", exception="Boom()", unsent=True)
    history = record(path, [*failures, unsent, acted("drop", "dropped")])
    assert views(history) == {"FAILURE": 1, "DROPPED": 1, "SKIPPED": 1}
    assert [(group.tasks, group.kept) for group in history.error_groups(Filter())] == [(1, 1)]
    assert history.count(Filter(state="FAILURE", closed=True)) == 3
    record(path, [acted("restore", "dropped")])
    assert history.kept(Filter()).keys() == {"open", "dropped"}
    assert [act.verb for act in history.acts("dropped")] == ["drop", "restore"]


def test_a_revoke_changes_the_view_at_once_and_a_producer_cannot_claim_one(path: Path) -> None:
    delayed = event("sent", "a", name="shop.pay", eta=THEN + 9_000)
    history = record(path, [delayed], [acted("revoke", "a")])
    assert (views(history), history.acts("a")) == ({"DELAYED": 1}, [])
    record(path, [acted("revoke", "a", outcome=""), acted("revoke", "a")])
    assert (views(history), [act.outcome for act in history.acts("a")]) == ({"REVOKED": 1}, ["done"])
    with closing(Writer(path).database) as database:
        Pruner(database).by_age(1, 2**30)
    assert history.acts("a") == []


@pytest.mark.parametrize(("reason", "ran"), [("terminated", 2), ("expired", None), ("revoked", None)])
def test_only_a_terminated_task_has_run(path: Path, reason: str, ran: int | None) -> None:
    history = record(path, [*run("a", THEN)[:2], event("revoked", "a", THEN + 3, **{reason: True})])
    (task,) = history.tasks(["a"])
    assert [(each.error, each.runtime) for each in task.attempts] == [(f"TaskRevokedError('{reason}')", ran)]


def test_an_announcement_links_only_a_new_task_to_its_chord(path: Path) -> None:
    member = notices.membership({"group": "header", "group_index": 1}, [(), {}, {"chord": {"task": "sum"}}])
    history = record(path, run("known", THEN), [event("sent", name, **member) for name in ("new", "known")])
    assert [task.id for task in history.members("chord", "header")] == ["new"]


def test_the_failures_that_rc3_has_recorded_get_their_causes(path: Path) -> None:
    history = record(path, [*run("a", THEN, error="Boom('mail')"), *run("b", THEN, error="Boom('bank')")])
    with closing(Writer(path).database) as database:
        with database:
            database.execute("UPDATE tasks SET error_class = 'Boom'")
        assert [migrations.add_causes(database) for _ in range(2)] == [True, False]
    groups = history.error_groups(Filter())
    assert [history.count(Filter(error_class=group.cause)) for group in groups] == [1, 1]
    assert [history.count(Filter(error_class=name)) for name in ("Boom", "Boo")] == [2, 0]
