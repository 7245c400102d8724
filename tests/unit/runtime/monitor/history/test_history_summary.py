"""What the Overview page says about a recorded history."""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest

from clusterkit.runtime.monitor.history import summary
from clusterkit.runtime.monitor.history.pruning import Pruner
from clusterkit.runtime.monitor.history.queries import History
from clusterkit.runtime.monitor.history.writer import Event, Writer
from tests.support.inputs.task_events import event, record, run

HOUR = 3_600
NOW = int(time.time()) // HOUR * HOUR


def ended(ages: Iterable[int], **fields: str) -> list[Event]:
    """Return the events of tasks that ended ``ages`` seconds ago."""
    return [event for age in ages for event in run(str(uuid.uuid4()), NOW - age - 3, **fields)]


def released(name: str, age: int) -> list[Event]:
    return [{"type": "worker-online", "hostname": f"{name}@one", "release": name, "timestamp": NOW - age}]


def bursts(history: History, period: str) -> list[summary.Burst]:
    return [event for event in summary.read(history, period, NOW)["events"] if event["kind"] == "burst"]


@pytest.mark.parametrize("period", summary.PERIODS)
def test_every_period_names_the_same_start_and_release_of_a_burst(tmp_path: Path, period: str) -> None:
    usual = ended(range(9_000, 0, -10)) + ended(range(9_000, 4_500, -600), error="usual")
    releases = released("good", 9_000) + released("bad", 4_030) + released("fix", 3_000)
    history = record(tmp_path / "file", releases + usual + ended(range(4_000, 3_000, -10), error="new"))
    (burst,) = bursts(history, period)
    assert (burst["time"], burst["until"], burst["failed"]) == (NOW - 4_000, NOW - 3_000, 100)
    assert (burst["after"], burst["around"]) == ((NOW - 4_030, "bad", "release"), [])


def test_a_burst_keeps_its_times_and_release_after_its_tasks_were_retried(tmp_path: Path) -> None:
    record(tmp_path / "file", released("default", 900) + ended([285, 279], error="down"))
    failed = ended(range(290, 280, -1), error="down")
    record(tmp_path / "file", released("default", 900) + released("canary", 600) + failed)
    retried = [event for task_id in {event["uuid"] for event in failed} for event in run(task_id, NOW - 99)]
    (burst,) = bursts(record(tmp_path / "file", retried), "hour")
    assert (burst["time"], burst["last"]) == (NOW - 290, NOW - 279)
    assert burst["after"] == (NOW - 900, "default", "release")


def test_lists_bursts_separately_and_only_in_their_period(tmp_path: Path) -> None:
    ages = [2 * HOUR, 5 * HOUR, 100 * HOUR + 7]
    history = record(tmp_path / "file", ended([*ages * 5, 60], error="down"))
    found = [[NOW - burst["time"] for burst in bursts(history, period)] for period in summary.PERIODS]
    assert found == [[], ages[:2], ages]


def test_names_a_release_in_the_first_minute_of_a_burst_as_a_suspect(tmp_path: Path) -> None:
    history = record(tmp_path / "file", released("new", 100) + ended([110, *[90] * 5], error="down"))
    (burst,) = bursts(history, "hour")
    assert (burst["after"], burst["around"]) == (None, ["new"])


def test_charts_tell_an_idle_minute_from_an_unrecorded_one(tmp_path: Path) -> None:
    history = record(tmp_path / "file", ended([230, 30]), gaps=[(NOW - 120, NOW - 50, "the disk was full")])
    found = summary.read(history, "hour", NOW)
    assert found["charts"]["succeeded"][-5:] == [None, 1, 0, None, 1]
    assert [run and round(run) for run in found["charts"]["run_p95"][-5:]] == [None, 2, None, None, 2]
    assert [event.get("reason") for event in found["events"]] == ["the disk was full"]


def test_ranks_by_total_time_and_charts_the_median_apart_from_the_tail(tmp_path: Path) -> None:
    events = []
    for number, (name, seconds) in enumerate(
        [("once", 26.0)] + [("often", 3.7)] * 192 + [("tail", 9.0)] * 20
    ):
        events += run(str(number), NOW - 30, name)[:2]
        events.append(event("succeeded", str(number), NOW - 1, runtime=seconds, cpu=0.5, memory=1_000))
    overview = summary.read(record(tmp_path / "file", events), "hour", NOW)
    ranking = [(name, task.cpu_sum, task.memory_sum) for name, task in overview["busiest"].items()]
    assert ranking == [("often", 96, 192_000), ("tail", 10, 20_000), ("once", 0.5, 1_000)]
    last = [overview["charts"]["run_median"][-1], overview["charts"]["run_p95"][-1]]
    assert last == pytest.approx([3.7, 9], rel=0.1)


def test_the_backlog_is_the_peak_of_each_point_and_unknown_without_a_sample(tmp_path: Path) -> None:
    history, writer = record(tmp_path / "file"), Writer(tmp_path / "file")
    with closing(writer.database):
        with writer.database:
            for age, io, cpu in ((30 * 24 * HOUR, 1, 1), (170, 9, 0), (150, 4, 6), (30, 0, 0)):
                writer.add_backlog(NOW - age, {"io": io, "cpu": cpu, "": io + cpu})
        Pruner(writer.database).by_age(7 * 24 * HOUR, 2**30)
    assert summary.read(history, "hour", NOW)["charts"]["backlog"][-3:] == [10, None, 0]
    assert summary.read(history, "hour", NOW, queue="io")["charts"]["backlog"][-3:] == [9, None, 0]
    assert history.backlog(0, HOUR) == {NOW - HOUR: 10}


@pytest.mark.parametrize(("chosen", "failed"), [({}, [2, 1]), ({"name": "a"}, [1]), ({"queue": "io"}, [])])
def test_filters_apply_to_charts_and_rankings(
    tmp_path: Path, chosen: dict[str, str], failed: list[int]
) -> None:
    history = record(
        tmp_path / "file", ended([90], name="a", error="x") + ended([90, 30], name="b", error="x")
    )
    found = summary.read(history, "hour", NOW, **chosen)
    assert [task.failed for task in found["failing"].values()] == failed
    assert sum(filter(None, found["charts"]["failed"])) == found["totals"]["failed"] == sum(failed)


def test_does_not_blame_a_canary_that_did_not_run_the_failed_tasks(tmp_path: Path) -> None:
    releases = released("default", 900) + released("canary", 600)  # `ended` runs its tasks on `default@one`
    (burst,) = bursts(record(tmp_path / "file", releases + ended([90] * 5, error="down")), "hour")
    assert burst["after"] == (NOW - 900, "default", "release")


def test_a_first_heartbeat_is_no_start_and_a_rollback_no_release(tmp_path: Path) -> None:
    heartbeat = released("old", 100)[0] | {"type": "worker-heartbeat", "hostname": "new.b@one"}
    rollback = heartbeat | {"type": "worker-online", "hostname": "new.c@one", "timestamp": NOW - 10}
    failures = ended([110, *[90] * 5], error="down")
    history = record(tmp_path / "file", [heartbeat, *failures, *released("new", 30), rollback])
    found = summary.read(history, "hour", NOW)
    assert [event["kind"] for event in found["events"]] == ["rollback", "release", "seen", "burst"]
    assert found["events"][-1].get("around") == []
    assert found["charts"]["releases"] == [(NOW - 30, "new"), (NOW - 10, "rollback to old")]


def test_does_not_suspect_a_rollback_in_the_first_minute_of_a_burst(tmp_path: Path) -> None:
    history = record(tmp_path / "file", ended([110] * 5, error="down") + released("fix", 70))
    assert [burst["around"] for burst in bursts(history, "hour")] == [[]]


def test_a_task_is_failing_only_for_30_seconds_after_its_last_failure(tmp_path: Path) -> None:
    history = record(tmp_path / "file", ended(range(60, 50, -1), error="down"))
    (burst,) = summary.current_bursts(history, NOW - 30)
    assert burst["failed"] == 10
    assert summary.current_bursts(history, NOW - 15) == []


def test_a_task_that_fails_every_minute_is_failing_in_between(tmp_path: Path) -> None:
    history = record(tmp_path / "file", ended(range(900, 240, -60), error="down"))
    assert all(summary.current_bursts(history, NOW - ago) for ago in range(290, 200, -10))
    assert summary.current_bursts(history, NOW - 170) == []
