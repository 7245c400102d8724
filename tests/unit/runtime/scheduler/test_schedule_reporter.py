"""Listing and running periodic tasks, with real schedulers and the result store's real permissions."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from celery import signals
from celery.beat import Scheduler
from celery.schedules import BaseSchedule, crontab, schedstate, schedule
from redbeat.schedulers import acquire_distributed_beat_lock

from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.contract.headers import ENTRY
from clusterkit.runtime.contract.schedule_keys import LOCK, PREFIX, REQUESTS
from clusterkit.runtime.core.store import backend, periodic_runs
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import BadInputError, ClusterkitError, WaitTimeoutError
from clusterkit.runtime.monitor import timetable
from clusterkit.runtime.scheduler import schedule_reporter
from clusterkit.runtime.scheduler.scheduler import scheduler_of
from tests.support.harness import WAIT_TIMEOUT
from tests.support.servers.resultstore import Store, running, wait_until


class Never(BaseSchedule):
    """A schedule class of the app."""

    def is_due(self, _last_run_at: datetime) -> schedstate:
        return schedstate(is_due=False, next=5)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture
def store(server: Store, monkeypatch: pytest.MonkeyPatch) -> Store:
    monkeypatch.setattr(schedule_reporter, "_MAX_PAUSE", 0)
    client(server, "operator").flushall()
    return server


def client(store: Store, role: str) -> Any:
    return store_client(store.file(role), retry_for=0)


def start(store: Store, own: str = "") -> Any:
    """Return a scheduler after its first tick. ``own`` is the app's scheduler class."""
    app = store.app("scheduler")
    app.conf.update(timezone="Asia/Tokyo", redbeat_lock_key=LOCK, redbeat_lock_timeout=WAIT_TIMEOUT)
    backend.attach(app, replace(store.file("scheduler"), app_scheduler=own))
    app.conf.beat_schedule = {
        "leap": {"task": "add", "schedule": crontab(30, 2, "*", 29, 2), "args": ("s3cret", "!")},
        "odd": {"task": "add", "schedule": Never(), "args": ("too few",)},
    }
    scheduler = scheduler_of(app)
    acquire_distributed_beat_lock(sender=SimpleNamespace(scheduler=scheduler))
    scheduler.tick()
    return scheduler


def request(store: Store, scheduler: Any, name: str) -> str:
    """Ask for a run as Flower does, and tick until there is an answer."""
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(timetable.run, client(store, "retry"), name, WAIT_TIMEOUT)
        while not answer.done():
            scheduler.tick()
    return answer.result()


def entries(store: Store) -> dict[str, Any]:
    return {entry["name"]: entry for entry in timetable.read(client(store, "flower"))["entries"]}


@pytest.mark.parametrize("own", ["", "celery.beat:Scheduler"])
def test_a_requested_run_is_listed_with_its_outcome_and_moves_nothing(store: Store, own: str) -> None:
    scheduler, operator = start(store, own), client(store, "operator")
    before, stored = entries(store)["leap"], operator.hgetall(f"{PREFIX}leap")
    assert (before["rule"], before["timezone"]) == (
        "at 02:30 on day 29 of the month in February",
        "Asia/Tokyo",
    )
    assert (before["next_run"][4:], before["last_run"]) == ("-02-29T02:30:00+09:00", "")
    assert (entries(store)["odd"]["rule"], entries(store)["odd"]["next_run"]) == ("decided by Never", "")
    task_id = request(store, scheduler, "leap")
    assert (entries(store)["leap"]["last_id"], entries(store)["leap"]["outcome"]) == (task_id, "PENDING")
    store.app("worker").backend.mark_as_failure(task_id, ValueError())
    scheduler.tick()
    assert (entries(store)["leap"]["outcome"], entries(store)["leap"]["next_run"]) == (
        "FAILURE",
        before["next_run"],
    )
    assert operator.hgetall(f"{PREFIX}leap") == stored
    report = timetable.read(operator)
    assert "s3cret" not in str(report)
    assert ["own scheduler class" in note for note in report["notes"]] == [True] * bool(own)

    operator.delete(f"celery-task-meta-{task_id}")  # it has expired
    scheduler.close()
    assert timetable.read(operator)["scheduler"] == ""
    start(store, own)
    assert entries(store)["leap"]["outcome"] == "FAILURE"


class Picky(Scheduler):
    """A scheduler class of the app that drops an entry."""

    def merge_inplace(self, entries: Any) -> None:
        super().merge_inplace({"leap": entries["leap"]})


def test_reports_the_entries_that_the_apps_class_has_not_loaded(
    store: Store, caplog: pytest.LogCaptureFixture
) -> None:
    start(store, f"{__name__}:Picky").tick()
    note = "No scheduler has loaded these entries of beat_schedule: odd."
    assert note in timetable.read(client(store, "flower"))["notes"]
    assert caplog.text.count(note) == 1


class Jobs(Scheduler):
    """Like InvenioRDM's: it has entries of its own, and prepares each run."""

    def setup_schedule(self) -> None:
        self.merge_inplace({"job": {"task": "add", "schedule": 3_600}})

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        entry.args, entry.options = (1, 2), {"task_id": "prepared"}
        super().apply_entry(entry, producer)


@pytest.mark.parametrize("first", ["cluster", "celery.beat:Scheduler"])
def test_lists_and_runs_the_entries_of_a_second_scheduler(store: Store, first: str) -> None:
    scheduler = start(store, f"{first}, {__name__}:Jobs")
    assert entries(store).keys() == {"job", "leap", "odd"}
    assert request(store, scheduler, "job") == entries(store)["job"]["last_id"] == "prepared"


def test_a_standby_does_not_start_its_second_scheduler(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[Jobs] = []
    monkeypatch.setattr(Jobs, "setup_schedule", lambda self: started.append(self))  # noqa: PLW0108 - a method
    active, standby = (start(store, f"celery.beat:Scheduler, {__name__}:Jobs") for _ in range(2))
    assert len(started) == 1
    active.close()
    standby.tick()
    assert len(started) == 2


def test_marks_only_the_message_of_an_entry(store: Store) -> None:
    scheduler, marks = start(store), []

    def published(headers: dict[str, Any], **_: Any) -> None:
        marks.append(headers.get(ENTRY))

    signals.after_task_publish.connect(published)
    request(store, scheduler, "leap")
    scheduler.app.tasks["add"].delay(1, 2)
    assert marks == ["leap", None]


def test_keeps_few_runs_of_an_entry_and_holds_them_while_the_store_refuses(store: Store) -> None:
    for number in range(50):
        periodic_runs.note({"id": str(number), ENTRY: "leap"}, State.SUCCESS)
    periodic_runs.note({"id": "unfinished", ENTRY: "leap"}, State.RETRY)
    periodic_runs.flush(client(store, "flower"))
    assert len(periodic_runs.pending) == 50
    worker = client(store, "worker")
    wait_until("they are written", lambda: periodic_runs.flush(worker) or not periodic_runs.pending)  # type: ignore[func-returns-value]
    runs = periodic_runs.read(client(store, "scheduler"), "leap")
    assert [int(run.task_id) for run in runs] == [*range(10, 50)]


def test_a_moved_entry_still_lists_its_real_last_run(store: Store) -> None:
    scheduler = start(store)
    scheduler.apply_async(scheduler.Entry.from_key(f"{PREFIX}leap", app=scheduler.app))
    scheduler.tick()
    before = entries(store)["leap"]
    entry = scheduler.Entry.from_key(f"{PREFIX}leap", app=scheduler.app)
    entry.next(last_run_at=datetime.now(UTC) + timedelta(seconds=30), only_update_last_run_at=True)
    scheduler.close()
    start(store)
    assert entries(store)["leap"] == before
    assert before["last_id"]


def test_says_why_an_entry_was_not_sent(store: Store) -> None:
    scheduler = start(store)
    with pytest.raises(BadInputError, match=r"no entry 'leep'.*leap"):
        request(store, scheduler, "leep")
    with pytest.raises(ClusterkitError, match=r"could not send 'odd'.*missing 1 required"):
        request(store, scheduler, "odd")
    assert entries(store)["odd"]["outcome"] == "not sent"


def test_a_request_that_no_scheduler_takes_fails_and_never_runs(store: Store) -> None:
    with pytest.raises(ClusterkitError, match="no scheduler is active, so 'leap' was not sent"):
        timetable.run(client(store, "retry"), "leap")
    scheduler = start(store)
    with pytest.raises(WaitTimeoutError, match="'leap' was not sent"):
        timetable.run(client(store, "retry"), "leap", 0)
    scheduler.tick()
    assert entries(store)["leap"]["last_run"] == ""


def test_says_that_a_request_may_still_run_if_the_store_fails_meanwhile(store: Store) -> None:
    scheduler, operator = start(store), client(store, "operator")
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(timetable.run, client(store, "retry"), "leap", WAIT_TIMEOUT)
        wait_until("the request is stored", lambda: operator.scard(REQUESTS))
        operator.execute_command("ACL SETUSER retry off")
        try:
            operator.execute_command("CLIENT KILL USER retry")
            with pytest.raises(ClusterkitError, match="'leap' may have been sent, or may still be"):
                answer.result()
        finally:
            operator.execute_command("ACL SETUSER retry on")
    scheduler.tick()
    assert entries(store)["leap"]["last_id"]


def test_a_standby_takes_no_request(store: Store) -> None:
    operator = client(store, "operator")
    operator.set(LOCK, "another scheduler")
    operator.sadd(REQUESTS, '["key", "leap"]')
    start(store, "celery.beat:Scheduler")
    assert (operator.scard(REQUESTS), entries(store)) == (1, {})


@pytest.mark.parametrize(
    ("rule", "words"),
    [
        (schedule(0.5), "every 0.5 seconds"),
        (schedule(90), "every 90 seconds"),
        (schedule(7_200), "every 2 hours"),
        (schedule(86_400), "every day"),
        (crontab(), "every minute"),
        (crontab("*/15", "9-17", "mon-fri"), "every 15 minutes during hour 9 to 17 on Monday to Friday"),
        (crontab("*/25"), "every hour at minute 0, 25, 50"),
        (crontab(0), "every hour at minute 0"),
        (crontab(0, "6,18"), "at 06:00, 18:00 every day"),
        (crontab(5, 4, "sat,sun"), "at 04:05 on Sunday, Saturday"),
    ],
)
def test_describes_a_rule_in_words(rule: BaseSchedule, words: str) -> None:
    assert schedule_reporter.in_words(rule) == words
