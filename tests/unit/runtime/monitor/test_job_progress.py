"""A job's counts and its estimated end, from a history and a real result store."""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from clusterkit.ops.remote import session
from clusterkit.runtime.contract import job_records
from clusterkit.runtime.contract.job_records import Job, task_id
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor import job_progress, revoking
from clusterkit.runtime.monitor.history.queries import Filter
from clusterkit.runtime.monitor.history.writer import Event, Writer
from tests.support.clusters.livecluster import LiveCluster
from tests.support.inputs.task_events import event, record, run
from tests.unit.runtime.monitor.history.test_history_acts import acted

LIVE = {"has_delays": False}


@pytest.fixture
def store(live: LiveCluster) -> Iterator[Any]:
    with session.store(live.model) as client:
        yield client


@pytest.fixture
def job(store: Any) -> Job:
    """A job of 100 items, of which the last 10 are not sent."""
    job = Job("prices", "shop.pay", str(uuid.uuid4())[:24], 100, "", time.time())
    store.set(job_records.unconfirmed_key(job), json.dumps([[90, 100]]))
    return job


def ran(job: Job, indexes: range, ago: float = 10, every: float = 0, error: str = "") -> list[Event]:
    """Return the events of tasks that have ended one after another, the last ``ago`` seconds ago."""
    last = time.time() - ago - 3
    starts = {task_id(job.prefix, index): last - (indexes[-1] - index) * every for index in indexes}
    return [each for name, at in starts.items() for each in run(name, at, error=error)]


def waiting(job: Job, indexes: range) -> list[Event]:
    return [event("sent", task_id(job.prefix, index), name=job.task) for index in indexes]


def test_each_item_is_counted_once_and_no_task_of_another_job(store: Any, job: Job, tmp_path: Path) -> None:
    other = replace(job, prefix=f"{job.prefix[:19]}{int(job.prefix[19:23], 16) ^ 1:04x}-")
    events = [*ran(job, range(40)), *ran(job, range(40, 43), error="Boom()"), *waiting(job, range(43, 85))]
    events += [acted("drop", task_id(job.prefix, 40)), *ran(other, range(5)), *run("order-17", time.time())]
    history = record(tmp_path / "history", events)
    progress = job_progress.read(store, history, job)
    assert job_progress.sentence(progress | {"ends": None}) == (
        "Job prices is at 43 of 100 (43 %): 40 succeeded, 1 dropped, 2 failed, 42 waiting, 10 not sent,"
        " 5 not in the history."
    )
    assert list(job_progress.bar(progress)) == [("green", 0, 40), ("yellow", 40, 1), ("red", 41, 2)]
    unfinished = history.ids(Filter(prefix=job.prefix, finished=False), 1_000)
    assert sorted(unfinished) == [task_id(job.prefix, index) for index in range(43, 85)]
    assert history.count(Filter(prefix=job.prefix, text="Boom", state="FAILURE")) == 2
    assert history.count(Filter(prefix=job.prefix, state="FAILURE", finished=False)) == 0


def test_unsent_items_of_a_revoked_job_count_as_revoked(store: Any, job: Job, tmp_path: Path) -> None:
    history = record(tmp_path / "history", ran(job, range(90)))
    assert job_progress.read(store, history, job)["label"] == "Not all sent"
    revokes.add(revokes.entries(revoking.of_job(job).ids[90:]), store)
    progress = job_progress.read(store, history, job)
    assert (progress["label"], progress["counts"]["revoked"], progress["is_open"]) == ("Revoked", 10, False)


def test_a_job_is_not_finished_while_the_history_lacks_tasks(store: Any, job: Job, tmp_path: Path) -> None:
    store.set(job_records.unconfirmed_key(job), "[]")
    history = record(tmp_path / "history", ran(job, range(99)))
    assert job_progress.read(store, history, job)["label"] == "Unknown"
    record(history.path, ran(job, range(99, 100)))
    assert job_progress.read(store, history, job)["label"] == "Finished"


@pytest.mark.parametrize(
    ("sent_ago", "recorded_ago", "words", "label"),
    [
        (1, 2, "90 just sent. New tasks are listed after a few seconds.", "Waiting"),
        (20, 0, "90 not in the history.", "Not all sent"),
        (600, 700, "90 not in the history.", "Not all sent"),
    ],
    ids=["not read yet", "events lost", "recorder stopped"],
)
def test_tasks_are_just_sent_until_the_recorder_has_caught_up(  # noqa: PLR0913, PLR0917
    store: Any, job: Job, tmp_path: Path, sent_ago: int, recorded_ago: int, words: str, label: str
) -> None:
    history, now = record(tmp_path / "history"), time.time()
    store.set(job_records.sent_key(job), now - sent_ago)
    with closing(Writer(history.path).database) as database, database:
        database.execute("UPDATE progress SET until = ?", (now - recorded_ago,))
    with mock.patch.object(job_progress, "time", mock.Mock(time=lambda: now)):
        progress = job_progress.read(store, history, replace(job, started=now - 3_600))
    assert job_progress.sentence(progress) == f"Job prices is at 0 of 100 (0 %): 10 not sent, {words}"
    assert progress["label"] == label


def test_an_empty_job_has_no_percentage(store: Any, job: Job, tmp_path: Path) -> None:
    progress = job_progress.read(store, record(tmp_path / "history"), replace(job, total=0))
    assert (job_progress.share(progress), progress["is_open"]) == ("no items", False)
    assert job_progress.sentence(progress) == "Job prices has no items."


@pytest.mark.parametrize(
    "case",
    [(0, 1, 50), (0, 300, 15_000), (1_000, 1, None)],
    ids=["fast", "slow", "stalled"],
)
def test_the_end_follows_from_the_recent_rate(
    store: Any, job: Job, tmp_path: Path, case: tuple[int, int, int | None]
) -> None:
    ago, every, left = case
    now = time.time()
    before_a_pause = ran(job, range(10), ago=100_000)
    events = [*before_a_pause, *ran(job, range(10, 50), ago, every), *waiting(job, range(50, 90))]
    history = record(tmp_path / "history", events)
    with closing(Writer(history.path).database) as database, database:  # the clock of the estimate
        database.execute("UPDATE progress SET until = (SELECT max(updated) FROM tasks)")
    ends = job_progress.read(store, history, job)["ends"]
    assert (ends and ends - now) == (left and pytest.approx(left, rel=0.3))


@pytest.mark.parametrize("waves", range(1, 10))
@pytest.mark.parametrize("ago", [1, 11])
def test_slow_tasks_that_end_in_waves_have_a_steady_estimate(
    store: Any, job: Job, tmp_path: Path, waves: int, ago: int
) -> None:
    """The job has 40 items of 12 s, on 4 slots."""
    now = time.time()
    job, began = replace(job, total=40), now - 12 * waves - ago
    events = waiting(job, range(4 * waves, 40))
    for index in range(4 * waves):
        name, start = task_id(job.prefix, index), began + 12 * (index // 4) + index % 4 / 100
        events += [event("started", name, start), event("succeeded", name, start + 12)]
    history = record(tmp_path / "history", events)
    with mock.patch.object(job_progress, "time", mock.Mock(time=lambda: now)):
        assert job_progress.read(store, history, job)["ends"] == pytest.approx(began + 120, abs=0.5)


@pytest.mark.parametrize(
    ("revoked", "error", "running", "expected"),
    [
        (range(5, 6), "Boom()", 0, ("Has failures", "10 of 10 (100 %)")),
        (range(5, 6), "", 0, ("Partly revoked", "10 of 10 (100 %)")),
        (range(4, 10), "Boom()", 0, ("Revoked", "4 of 10 (40 %)")),
        (range(4, 10), "", 1, ("Revoking", "3 of 10 (30 %)")),
    ],
)
def test_only_a_job_that_was_stopped_is_revoked(  # noqa: PLR0913, PLR0917
    store: Any, job: Job, tmp_path: Path, revoked: range, error: str, running: int, expected: tuple[str, str]
) -> None:
    events = [event("revoked", task_id(job.prefix, index)) for index in revoked]
    events += [event("started", task_id(job.prefix, index)) for index in range(running)]
    events += [*ran(job, range(running, revoked.start), error=error), *ran(job, range(revoked.stop, 10))]
    progress = job_progress.read(store, record(tmp_path / "history", events), replace(job, total=10))
    assert (progress["label"], job_progress.share(progress)) == expected
    assert progress["ends"] is None


def test_a_history_of_the_previous_release_gets_the_index(job: Job, tmp_path: Path) -> None:
    history = record(tmp_path / "history", ran(job, range(3)))
    with closing(Writer(history.path).database) as database:
        database.execute("DROP INDEX by_prefix")
    assert record(history.path).count(Filter(prefix=job.prefix)) == 3


def test_a_job_that_is_too_large_is_refused_before_its_ids_are_built(job: Job) -> None:
    with pytest.raises(BadInputError, match="at most 1,000,000"):
        revoking.of_job(replace(job, total=revoking.LARGEST_JOB + 1))
