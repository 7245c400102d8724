"""The running counts equal a count of the rows, whatever has happened to the tasks."""

from __future__ import annotations

import itertools
import random
import sqlite3
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from clusterkit.runtime.contract import actions
from clusterkit.runtime.monitor.history.pruning import Pruner
from clusterkit.runtime.monitor.history.queries import Filter, History
from clusterkit.runtime.monitor.history.tasks import VIEWS
from clusterkit.runtime.monitor.history.writer import Event, Writer
from tests.support.inputs.task_events import event, record, run

THEN = time.time() - 1_000


def happenings(seeded: random.Random, at: float) -> list[Event]:
    number = seeded.randrange(80)
    task_id, call = f"task-{number}", {"name": f"shop.{number % 3}", "queue": ("default", "io")[number % 2]}
    verb = seeded.choice(["drop", "restore", "revoke"])
    act = actions.Act(f"{verb}{at}", verb, "ann", at, "done")
    received, *rest = run(task_id, at, error=seeded.choice(["", "KeyError(1)", "OSError(5)", "KeyError(2)"]))
    return seeded.choice(
        [
            [event("sent", task_id, at, **call, eta=seeded.choice([None, at + 1, at + 9_000]))],
            [event("failed", task_id, at, **call, exception="Boom()", unsent=True)],
            [{"type": actions.EVENT, "timestamp": at, "uuids": [task_id], **act._asdict()}],
            [received | call, *rest[: seeded.randrange(2)]],
            *[[received | call, *rest]] * 2,
        ]
    )


def compare(history: History) -> set[str]:
    """Compare each tallied filter with one that reads the rows. Return the views that have tasks."""
    choices = (
        ("", *VIEWS),
        ("", "shop.1"),
        ("", "io"),
        ({}, {"kept": True}, {"closed": True, "finished": True}),
    )
    for state, name, queue, others in itertools.product(*choices):
        tallied = Filter(state=state, name=name, queue=queue, **others)
        plain = replace(tallied, since=1)
        assert (tallied.is_tallied, plain.is_tallied) == (True, False)
        assert history.count(tallied, -1) == history.count(plain, -1), tallied
        if state == "FAILURE":
            assert history.error_groups(tallied) == history.error_groups(plain), tallied
    return {view for view, count in history.counts(Filter()).items() if count}


@pytest.mark.parametrize("seed", range(2))
def test_the_tallies_follow_events_actions_and_pruning(tmp_path: Path, seed: int) -> None:
    path, seeded = tmp_path / "history", random.Random(seed)  # noqa: S311 - seeded
    for batch in range(20):
        history = record(
            path, [each for n in range(12) for each in happenings(seeded, THEN + 48 * batch + 4 * n)]
        )
    assert compare(history) >= {"WAITING", "DELAYED", "FAILURE", "DROPPED", "SKIPPED", "SUCCESS"}
    with closing(Writer(path).database) as database:
        with database:
            database.execute("UPDATE tasks SET error_class = 'Other#' WHERE failed AND number % 2")
        Pruner(database).by_age(time.time() - THEN - 700, 2**30)
        assert database.execute("SELECT min(tasks) FROM tallies").fetchone() == (1,)
    compare(history)


def test_the_tasks_of_an_earlier_release_are_counted_once(tmp_path: Path) -> None:
    path = tmp_path / "history"
    record(path, [*run("a", THEN), *run("b", THEN, error="Boom()"), *run("c", THEN)])
    with closing(sqlite3.connect(path)) as database:
        for (name,) in database.execute("SELECT name FROM sqlite_schema WHERE type = 'trigger'").fetchall():
            database.execute(f"DROP TRIGGER {name}")
        database.execute("DROP TABLE tallies")
    for _ in range(2):
        counts = record(path).counts(Filter())
        assert (counts["SUCCESS"], counts["FAILURE"]) == (2, 1)
