"""Which periodic tasks alert: real schedulers on a fast clock, a real store, and promtool on their metrics.

The app ignores its results. In place of a worker, a test records each run with the worker's own functions.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest
import time_machine
import yaml
from celery import signals
from celery.schedules import crontab
from redbeat.schedulers import acquire_distributed_beat_lock

from clusterkit.ops.config import alerts
from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.contract.headers import ENTRY
from clusterkit.runtime.contract.schedule_keys import LOCK
from clusterkit.runtime.contract.store_keys import RUNS
from clusterkit.runtime.core.store import backend, periodic_runs
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor import metrics, timetable
from clusterkit.runtime.scheduler import schedule_reporter
from clusterkit.runtime.scheduler.scheduler import scheduler_of
from tests.support.harness import WAIT_TIMEOUT
from tests.support.servers import prometheus
from tests.support.servers.resultstore import Store, running
from tests.unit.ops.conftest import Inventory, inventory

__all__ = ["inventory"]

ALERT, ZONE = "ClusterkitPeriodicTaskMissed", ZoneInfo("Europe/Berlin")
#: RedBeat, and a class of the app that keeps its entries in a file.
SCHEDULERS = pytest.mark.parametrize("own", ["", "celery.beat:PersistentScheduler"], ids=["redbeat", "file"])


def daily(hour: int = 2, **options: Any) -> dict[str, Any]:
    return {"task": "add", "args": (1, 2), "schedule": crontab("30", str(hour)), "options": options}


def every(rule: Any) -> dict[str, Any]:
    return daily() | {"schedule": rule}


class Timeline:
    """A scheduler, and the exporter's samples of each minute."""

    def __init__(self, store: Store, rules: Path, clock: Any) -> None:
        self.store, self.rules, self.clock = store, rules, clock
        self.clients: Any = {
            role: store_client(store.file(role), retry_for=0) for role in ("worker", "flower")
        }
        self.scheduler: Any = None
        self.sent: list[dict[str, Any]] = []
        self.minute = 0
        #: Entry name -> minute -> the value of `clusterkit_schedule_missed`.
        self.samples: dict[str, dict[int, Any]] = defaultdict(dict)
        signals.before_task_publish.connect(self.published)

    def published(self, headers: dict[str, Any], **_: Any) -> None:
        self.sent.append(headers)

    def go_to(self, moment: str) -> None:
        self.clock.move_to(datetime.fromisoformat(moment).replace(tzinfo=ZONE).timestamp())

    def start(self, own: str = "", **entries: Any) -> None:
        """Start a new scheduler, as a restart, a failover or a release does."""
        self.stop()
        app = self.store.app("scheduler")
        app.conf.update(timezone=ZONE.key, redbeat_lock_key=LOCK, redbeat_lock_timeout=WAIT_TIMEOUT)
        app.set_current()  # a rule that is read from a file takes its time zone from there
        app.conf.beat_max_loop_interval = 5
        backend.attach(app, replace(self.store.file("scheduler"), app_scheduler=own))
        app.conf.beat_schedule, app.tasks["add"].ignore_result = entries, True
        self.scheduler = scheduler_of(app, schedule_filename=str(self.rules.parent / "schedule"))
        acquire_distributed_beat_lock(sender=SimpleNamespace(scheduler=self.scheduler))

    def stop(self) -> None:
        if self.scheduler:
            self.scheduler.close()
        self.scheduler = None

    def record(self, headers: dict[str, Any], state: State) -> None:
        periodic_runs.note(headers, state)
        periodic_runs.flush(self.clients["worker"], 4 * 3_600)

    def run(self, minutes: int, state: State | None = State.SUCCESS, step: int = 5) -> None:
        """Advance the clock. Each task that is sent gets ``state``; with None, it stays in its queue."""
        for _ in range(minutes // step):
            while self.scheduler and not self.scheduler.tick():  # Celery sends one task in each tick
                self.clock.shift(0.01)
            while state and self.sent:
                self.record(self.sent.pop(0), state)
            for name, (entry,), (value,) in metrics.of_schedule(self.clients["flower"]):
                if name == "clusterkit_schedule_missed":
                    self.samples[entry] |= dict.fromkeys(range(self.minute, self.minute + step), value)
            self.minute += step
            self.clock.shift(60 * step)

    def entry(self, name: str) -> dict[str, Any]:
        return next(row for row in timetable.read(self.clients["flower"])["entries"] if row["name"] == name)

    def expect(self, firing: dict[int, str], ever: str) -> None:
        """Check with promtool which entries alert at some minutes, and at any time. Spaces separate names."""
        series = [
            {
                "series": f'clusterkit_schedule_missed{{cluster="test",entry="{entry}"}}',
                "values": " ".join(str(values.get(minute, "stale")) for minute in range(self.minute)),
            }
            for entry, values in self.samples.items()
        ]
        alert = f'ALERTS{{alertname="{ALERT}",alertstate="firing"}}'
        queries = [(alert, minute, names) for minute, names in firing.items()]
        queries.append((f"max_over_time({alert}[30d])", self.minute, ever))
        expected = [
            {
                "expr": f"max by (entry) ({query})",
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": f'{{entry="{name}"}}', "value": 1} for name in names.split()],
            }
            for query, minute, names in queries
        ]
        assert series
        test = {"interval": "1m", "input_series": series, "promql_expr_test": expected}
        assert prometheus.problems(self.rules, [test]) == ""


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture
def timeline(
    store: Store, inventory: Inventory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Timeline]:
    """A timeline that starts at 02:00, half an hour before a `daily` entry is due."""
    monkeypatch.setattr(schedule_reporter, "_MAX_PAUSE", 0)
    store_client(store.file("operator"), retry_for=0).flushall()
    (group,) = alerts.rules(inventory.load(), "clusterkit-test")["groups"]
    group["rules"] = [rule for rule in group["rules"] if rule["alert"] == ALERT]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": [group]}))
    with time_machine.travel(time.time(), tick=False) as clock:
        timeline = Timeline(store, tmp_path / "rules.yml", clock)
        timeline.go_to("2040-06-01T02:00:01")
        yield timeline
        timeline.stop()


@SCHEDULERS
@pytest.mark.parametrize("state", [State.FAILURE, State.REVOKED, None], ids=["fails", "expires", "waits"])
def test_a_daily_entry_alerts_after_one_run_without_success(
    timeline: Timeline, own: str, state: State | None
) -> None:
    timeline.start(own, report=daily())
    timeline.run(60, state)
    timeline.start(own, report=daily())
    timeline.run(60, state)
    timeline.record({"id": "run by hand", ENTRY: "report"}, State.SUCCESS)
    timeline.run(30, None)
    timeline.expect({44: "", 50: "report", 119: "report", 121: ""}, ever="report")
    entry = timeline.entry("report")
    assert entry["last_success"].startswith("2040-06-01T04:00")
    assert entry["due"] == entry["next_run"] == "2040-06-02T02:30:00+02:00"


@SCHEDULERS
def test_a_daily_entry_alerts_if_no_scheduler_sends_its_run(timeline: Timeline, own: str) -> None:
    timeline.start(own, report=daily(), later=daily(9))
    timeline.run(10)
    timeline.stop()
    timeline.run(50)
    timeline.start(own, report=daily(), later=daily(9))
    timeline.run(20)
    timeline.expect({44: "", 50: "report", 70: ""}, ever="report")


def test_a_skipped_run_alerts_until_the_next_success(timeline: Timeline) -> None:
    timeline.start(report=daily(starting_deadline=60))
    timeline.run(30)
    timeline.stop()
    timeline.run(5)
    timeline.start(report=daily(starting_deadline=60))
    timeline.run(25)
    timeline.record({"id": "run by hand", ENTRY: "report"}, State.SUCCESS)
    timeline.run(60)
    timeline.expect({44: "", 50: "report", 61: "", 119: ""}, ever="report")
    assert not timeline.entry("report")["last_run"]


def test_a_frequent_entry_alerts_only_if_it_keeps_failing(timeline: Timeline) -> None:
    timeline.start(poll=every(crontab()))
    for minutes, state in ((5, State.SUCCESS), (1, State.FAILURE), (24, State.SUCCESS), (20, State.FAILURE)):
        timeline.run(minutes, state, step=1)
    timeline.run(5, State.STARTED, step=1)  # which must not interrupt the alert
    timeline.expect(dict.fromkeys(range(45), "") | {49: "poll", 54: "poll"}, ever="poll")


def test_a_running_task_alerts_only_after_its_time_limit(timeline: Timeline) -> None:
    timeline.start(report=daily(), delayed=daily(countdown=3_600))
    timeline.run(35, None)
    timeline.record(next(sent for sent in timeline.sent if sent[ENTRY] == "report"), State.STARTED)
    timeline.run(300, None)
    timeline.expect({100: "", 110: "delayed", 274: "delayed", 290: "delayed report"}, ever="delayed report")


@SCHEDULERS
def test_a_removed_or_changed_entry_does_not_alert(timeline: Timeline, own: str) -> None:
    timeline.start(own, removed=daily(), moved=daily(), kept=daily())
    timeline.run(40, State.FAILURE)
    timeline.start(own, moved=daily(5), kept=daily(), new=daily(1))
    timeline.run(160, State.FAILURE)
    timeline.expect({50: "kept"}, ever="kept")


def test_a_disabled_entry_does_not_alert(timeline: Timeline) -> None:
    timeline.start(report=daily())
    timeline.run(40, State.FAILURE)
    timeline.start(report=daily() | {"enabled": False})
    timeline.run(60)
    timeline.expect({}, ever="")


def test_a_yearly_entry_keeps_its_success_after_the_records_have_expired(timeline: Timeline) -> None:
    timeline.start(report=every(crontab("30", "2", "*", "1", "6")))
    timeline.run(40)
    assert timeline.clients["worker"].delete(RUNS + "report")
    timeline.go_to("2041-06-01T02:00:01")
    timeline.start(report=every(crontab("30", "2", "*", "1", "6")))
    timeline.run(60, State.FAILURE)
    timeline.expect({84: "", 90: "report"}, ever="report")
    assert timeline.entry("report")["last_success"].startswith("2040-06-01T02:30")


@pytest.mark.parametrize(
    ("own", "first_day"),
    [
        pytest.param("", "2040-03-22", marks=pytest.mark.long),
        ("", "2040-10-25"),
        pytest.param("celery.beat:PersistentScheduler", "2040-10-25", marks=pytest.mark.long),
    ],
    ids=["spring", "autumn", "autumn-file"],
)
def test_a_week_with_a_restart_a_release_and_a_clock_change_alerts_nobody(
    timeline: Timeline, own: str, first_day: str
) -> None:
    entries = {"night": daily(), "noon": daily(12), "hourly": every(crontab("0")), "interval": every(86_400)}
    timeline.go_to(f"{first_day}T00:00:01")
    offset, day = datetime.now(ZONE).utcoffset(), 24 * 60
    timeline.start(own, **entries)
    timeline.run(day + 150, step=10)
    timeline.stop()  # just when a run is due
    timeline.run(10)
    timeline.start(own, **entries)
    timeline.run(4 * day, step=10)
    del entries["interval"]
    timeline.start(own, **entries | {"noon": daily(1), "new": daily(0)})
    timeline.run(2 * day, step=10)
    timeline.expect({}, ever="")
    assert datetime.now(ZONE).utcoffset() != offset
    assert all(timeline.entry(name)["last_success"] for name in (*entries, "new"))
