"""Periodic runs through outages: `celery beat` processes on real servers, with a clock that the test sets."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import amqp
import pytest
import time_machine

from clusterkit.ops.config import cluster_files
from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.contract.schedule_keys import LOCK, REPORT, ROWS
from clusterkit.runtime.core.store import periodic_runs
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor import observe
from tests.support.clusters import faults
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY
from tests.support.harness import ENVIRONMENT, ROOT, WAIT_TIMEOUT, eventually
from tests.support.servers import sentry

LIVE = {"queues": {"default": {}, "cpu": {"max_length": 1}, "io": {}}}
BOTH = ["redbeat", "django"]
#: Values of the inventory's `beat_scheduler`.
OWN_REDBEAT, OWN_DJANGO = "redbeat:RedBeatScheduler", "django_celery_beat.schedulers:DatabaseScheduler"
DUE = ["crontab", "interval", "once"]


@pytest.fixture(scope="module")
def modules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with the app, its packages and its migrated database."""
    folder = tmp_path_factory.mktemp("modules")
    packages = [
        "django-celery-beat",
        "django-timezone-field",
        "python-crontab",
        "cron-descriptor",
        "time-machine",
        "sentry-sdk",
        "urllib3",
    ]
    install = ["pip", "install", "--quiet", "--no-deps", "--no-compile", "--target", str(folder), *packages]
    subprocess.run([sys.executable, "-m", *install], check=True)
    shutil.copy(ROOT / "tests/apps/modules/scheduleapp.py", folder)
    (folder / "clock").write_text("0")
    variables = ENVIRONMENT | {"DATABASE": "db", "ENTRIES": "once", "STOP_TIMEOUT": "1"}
    subprocess.run([sys.executable, "scheduleapp.py"], cwd=folder, env=variables, check=True)
    return folder


class Schedulers:
    """Schedulers of one ``kind`` that reach the broker through its tap. The clock starts at 07:30."""

    def __init__(self, broker: faults.Faults, kind: str, folder: Path, modules: Path) -> None:
        self.broker, self.kind, self.folder = broker, kind, folder
        self.store: Any = store_client(broker.operator, retry_for=WAIT_TIMEOUT)
        self.logs: dict[subprocess.Popen[bytes], Path] = {}
        self.variables = {
            "CLUSTERKIT_APP": "scheduleapp:app",
            "PYTHONPATH": str(modules),
            "DATABASE": str(shutil.copy(modules / "db", folder)) if "django" in kind else "",
            "STOP_TIMEOUT": "1",
        }
        self.store.flushall()
        broker.channel.queue_purge("default")
        self.set_clock(7, 30)

    def set_clock(self, hour: int, minute: int = 1, day: int = 1) -> None:
        offset = datetime(2040, 6, day, hour, minute, tzinfo=UTC).timestamp() - time.time()
        (self.folder / "new").write_text(str(offset))
        (self.folder / "new").replace(self.folder / "clock")

    def start(self, *, tapped: bool = True) -> subprocess.Popen[bytes]:
        file, path = self.broker.cluster.file("scheduler"), self.folder / f"{len(self.logs)}.json"
        url = self.broker.tapped(file.broker_url) if tapped else file.broker_url
        own = "" if self.kind in BOTH else self.kind
        cluster_files.write(replace(file, broker_url=url, app_scheduler=own, traces=""), path)
        with path.with_suffix(".log").open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "celery", "--app", ENTRY, "beat", "--loglevel", "INFO"],
                env=ENVIRONMENT | self.variables | {CONFIG_VARIABLE: str(path)},
                cwd=self.folder,
                stdout=log,
                stderr=log,
            )
        self.logs[process] = Path(log.name)
        return process

    def run_until_eight(self, *entries: str) -> subprocess.Popen[bytes]:
        """Start a scheduler, and wait for its run of 08:00, which leaves it connected to the broker."""
        self.variables["ENTRIES"] = ",".join(entries)
        process = self.start()
        eventually(self.report, what="the first tick", needs=[process])
        self.set_clock(8)
        assert self.take(1) == ["before"]
        self.wait_until_recorded("before")
        return process

    def wait_until_recorded(self, *names: str) -> None:
        eventually(
            lambda: all(self.report()[name]["run_count"] for name in names), what=f"{names} are recorded"
        )

    def report(self) -> dict[str, Any]:
        return {
            entry["name"]: entry for entry in json.loads(self.store.get(REPORT) or "{}").get("entries", ())
        }

    def missed(self, hour: int, minute: int = 1, day: int = 1) -> set[str]:
        """Return the entries that a monitor reports at this time."""
        with time_machine.travel(datetime(2040, 6, day, hour, minute, tzinfo=UTC)):
            return set(observe.missed_runs(self.store).due)

    def wait_for_log(self, process: subprocess.Popen[bytes], text: str) -> None:
        eventually(lambda: text in self.logs[process].read_text(), what=text, needs=[process])

    def take(self, at_least: int, queue: str = "default") -> list[str]:
        """Empty ``queue``, and return the sorted names of the entries that were sent."""
        messages = self.broker.cluster.take(queue, at_least)
        return sorted(
            message.headers.get("periodic_task_name") or json.loads(message.body)[0][0]
            for message in messages
        )

    def assert_sent_once(self, names: list[str]) -> None:
        """Check that exactly the entries ``names`` are sent before the run of 11:00."""
        assert self.take(len(names)) == names
        self.set_clock(11)
        assert self.take(1) == ["after"]

    def close(self) -> None:
        for process, log in self.logs.items():
            process.kill()
            process.wait()
            print(f"--- {log.name}\n{log.read_text()[-3_000:]}")  # noqa: T201 - pytest shows it for a failure
        self.store.close()


@pytest.fixture
def beats(live: LiveCluster, kind: str, tmp_path: Path, modules: Path) -> Iterator[Schedulers]:
    with (
        faults.of(live) as broker,
        contextlib.closing(Schedulers(broker, kind, tmp_path, modules)) as schedulers,
    ):
        yield schedulers


@pytest.mark.parametrize(
    ("kind", "fate"),
    [
        *((kind, fate) for kind in BOTH for fate in ("waits", "SIGKILL")),
        *((kind, "SIGTERM") for kind in (OWN_REDBEAT, OWN_DJANGO)),
        *(pytest.param(kind, "SIGTERM", marks=pytest.mark.long) for kind in BOTH),
    ],
)
def test_each_entry_that_falls_due_in_a_broker_outage_runs_once(beats: Schedulers, fate: str) -> None:
    process = beats.run_until_eight(*DUE)
    with beats.broker.tap.outage():
        beats.set_clock(10)
        eventually(lambda: len(beats.broker.tap.clients) > 1, what="an attempt to reconnect")
        if fate != "waits":
            process.send_signal(signal.Signals[fate])
            process.wait(WAIT_TIMEOUT)
            beats.store.delete(LOCK)  # as when it expires
            beats.start()
    beats.assert_sent_once(DUE)


@pytest.mark.parametrize("kind", [*BOTH, pytest.param(OWN_DJANGO, marks=pytest.mark.long)])
def test_a_scheduler_that_was_cut_off_does_not_repeat_the_standbys_runs(beats: Schedulers) -> None:
    process = beats.run_until_eight(*DUE)
    with beats.broker.tap.outage():
        beats.set_clock(10)
        eventually(lambda: len(beats.broker.tap.clients) > 1, what="an attempt to reconnect")
        beats.start(tapped=False)
        beats.store.pexpire(LOCK, 2_000)  # instead of 30 s; a renewal would still keep it
        assert beats.take(len(DUE)) == DUE
    process.wait(WAIT_TIMEOUT)  # its service would restart as a standby
    assert "SchedulingError" not in beats.logs[process].read_text()
    beats.assert_sent_once([])


@pytest.mark.parametrize("kind", BOTH)
def test_a_late_confirm_keeps_the_lock_and_is_recorded_before_a_stop(beats: Schedulers) -> None:
    beats.variables["STOP_TIMEOUT"] = str(int(2 * WAIT_TIMEOUT))
    process = beats.run_until_eight("once")
    with beats.broker.tap.confirms:
        beats.set_clock(10)
        assert beats.take(1) == ["once"]
        beats.store.persist(LOCK)
        eventually(lambda: beats.store.pttl(LOCK) > 0, what="the lock is renewed", needs=[process])
        process.terminate()
        beats.wait_for_log(process, "Shutting down")
    assert process.wait(WAIT_TIMEOUT) == 0
    beats.start()
    beats.assert_sent_once([])
    beats.wait_until_recorded("after")
    assert beats.take(0) == []


@pytest.mark.parametrize("kind", BOTH)
def test_an_entry_that_cannot_be_sent_stays_due_and_blocks_no_other(beats: Schedulers) -> None:
    unsent, channel = ["full queue", "no queue", "wrong arguments"], beats.broker.channel
    with contextlib.suppress(amqp.exceptions.MessageNacked):
        while True:  # a quorum queue overshoots its limit
            channel.basic_publish_confirm(amqp.Message(b""), "", "cpu")
    beats.run_until_eight(*unsent, *DUE, "raises")
    beats.set_clock(10)
    eventually(
        lambda: all(beats.report()[name]["outcome"] == "not sent" for name in unsent),
        what="they are reported",
    )
    beats.assert_sent_once([*DUE, "raises"])
    assert [beats.report()[name]["run_count"] for name in unsent] == [0, 0, 0]
    assert set(unsent) <= beats.missed(11)
    channel.queue_purge("cpu")
    assert beats.take(1, "cpu") == ["full queue"]


@pytest.mark.parametrize("kind", ["django"])
def test_a_row_without_a_success_is_reported_across_a_failover(beats: Schedulers) -> None:
    process = beats.run_until_eight("crontab")
    assert (beats.missed(8, 14), beats.missed(8, 16)) == (set(), {"before"})
    process.kill()
    process.wait(WAIT_TIMEOUT)
    assert beats.missed(9, 16) == {"before", "crontab"}
    beats.store.delete(LOCK)  # as when it expires
    beats.set_clock(10)
    beats.start()
    (message,) = beats.broker.cluster.take("default", 1)
    with time_machine.travel(datetime(2040, 6, 1, 10, 1, tzinfo=UTC)):
        periodic_runs.note(message.headers, State.SUCCESS)
    periodic_runs.flush(beats.store)
    eventually(lambda: beats.missed(10, 59) == {"before"}, what="the success is seen")
    assert "crontab" in beats.missed(9, 16, day=2) - beats.missed(9, 14, day=2)


@pytest.mark.parametrize("kind", ["django", pytest.param(OWN_DJANGO, marks=pytest.mark.long)])
def test_django_celery_beat_makes_up_a_crontab_that_is_hours_overdue(beats: Schedulers) -> None:
    process = beats.run_until_eight("crontab")
    process.terminate()
    process.wait(WAIT_TIMEOUT)
    beats.store.delete(ROWS)  # the row now counts as an administrator's
    beats.variables["ENTRIES"] = "after"
    beats.set_clock(12)
    beats.start()
    assert beats.take(2) == ["after", "crontab"]
    beats.wait_until_recorded("after", "crontab")
    beats.set_clock(7, day=2)
    assert beats.take(2) == ["after", "celery.backend_cleanup"]
    beats.set_clock(9, day=2)
    assert beats.take(1) == ["crontab"]


@pytest.mark.parametrize(
    "kind",
    [
        *BOTH,
        "celery.beat:PersistentScheduler",
        *(pytest.param(kind, marks=pytest.mark.long) for kind in (OWN_REDBEAT, OWN_DJANGO)),
    ],
)
def test_sentry_gets_one_check_in_for_each_run(beats: Schedulers) -> None:
    with sentry.received('"check_in_id"') as (dsn, check_ins):
        beats.variables |= {"SENTRY_DSN": dsn, "ENTRIES": "after"}
        process = beats.start()
        eventually(beats.report, what="the first tick", needs=[process])
        sent = []
        for hour, name in ((8, "before"), (11, "after")):
            beats.set_clock(hour)
            (message,) = beats.broker.cluster.take("default", 1)
            # The worker's SDK completes the check-in that this header names.
            sent.append((name, "in_progress", message.headers["sentry-monitor-check-in-id"]))
        eventually(lambda: len(check_ins) >= len(sent), what="the check-ins", needs=[process])
    assert [(each["monitor_slug"], each["status"], each["check_in_id"]) for each in check_ins] == sent
