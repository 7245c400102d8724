"""Reviews and describes tasks, with a real store, its ACLs, and the canvases that Celery sends."""

from __future__ import annotations

import itertools
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chord, group, signals
from celery.app.task import Context
from celery.contrib.testing.worker import start_worker
from redis import Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry

from clusterkit.ops.cli.tasks import task as command
from clusterkit.runtime.compat.amqp.delays import delayed_key
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.attempts import MAX_STEPS, Attempt, Link, State, links_of
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.contract.task_listing import Description
from clusterkit.runtime.core.store import node_reports, revokes
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor import task_info
from clusterkit.runtime.monitor.history import results, review
from clusterkit.runtime.monitor.history.queries import Filter, History
from clusterkit.runtime.monitor.history.tasks import VIEWS
from clusterkit.runtime.monitor.history.waiting import Room
from clusterkit.runtime.monitor.history.writer import Event, Writer
from tests.support.harness import WAIT_TIMEOUT
from tests.support.inputs import task_events
from tests.support.inputs.task_events import event
from tests.support.servers.resultstore import Store, running, wait_until

NOW = time.time()
NODE = "default@one"


@dataclass
class Monitor:
    """A history, and Flower's view of the store. The task `id` is the test's own."""

    server: Store
    store: Redis
    path: Path
    id: str = field(default_factory=lambda: str(uuid.uuid4()))
    counts: list[dict[str, int]] = field(default_factory=list)
    """The broker's answer at each of the next looks."""
    rooms: dict[str, Room] = field(default_factory=dict)

    def backlog(self) -> dict[str, int]:
        return self.counts.pop(0) if self.counts else {}

    def room(self) -> dict[str, Room]:
        return self.rooms

    def record(self, *events: Event, gap: float = 0) -> None:
        own = [each | {"uuid": each["uuid"] or self.id} for each in events]
        task_events.record(self.path, own, gaps=[(gap - 1, gap, "a test")] if gap else [])

    def describe(self, task_id: str = "", **settings: Any) -> Description:
        file = replace(self.server.file("flower"), **settings)
        return task_info.describe(self.store, file, task_id or self.id, History(self.path))

    def store_result(self, value: object, state: str, **request: Any) -> None:
        context = Context(request, task="add", hostname=NODE)
        self.server.app("worker").backend.store_result(self.id, value, state, request=context)

    def report(self, *, started: float = 1, busy: int = 1) -> None:
        report = counters.Report("prefork", "", 1, busy, (), final=False, tasks={}, started=started)
        with store_client(self.server.file("worker"), retry_for=0, timeout=WAIT_TIMEOUT) as worker:
            node_reports.write(worker, NODE, report)

    def reviewed(self, lag: float = 0) -> tuple[str, str]:
        """Review the history as a new monitor does. Return the task's only view, and its badge."""
        history, writer = History(self.path), Writer(self.path)
        with closing(writer.database):
            with writer.database as database:
                database.execute("UPDATE progress SET until = ?", (NOW - 1_000,))
            reviewer = review.Review(history, writer)
            with writer.database as database:
                database.execute("UPDATE progress SET until = ?", (time.time() - lag,))
            for _ in range(len(self.counts) or 1):
                reviewer._next_queues = 0
                reviewer.run(self)
            with writer.database as database:
                database.execute("UPDATE progress SET until = ?", (time.time(),))
        ((view, task),) = [
            (view, task)
            for view in VIEWS
            for task in history.search(Filter(state=view))
            if task.id == self.id
        ]
        label = task_info.listed(task)["label"]
        assert self.describe()["label"] == label, "the page agrees with the list"
        return view, label


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture
def monitor(store: Store, tmp_path: Path) -> Iterator[Monitor]:
    store.admin("127.0.0.1").delete(counters.PREFIX + NODE)
    task_events.record(tmp_path / "history")
    with store_client(store.file("flower"), retry_for=0, timeout=WAIT_TIMEOUT) as flower:
        yield Monitor(store, flower, tmp_path / "history")


def attempt(task_id: str, state: State, *links: Link, name: str = "add") -> Event:
    kind = {State.SUCCESS: "succeeded", State.STARTED: "started"}.get(state, "failed")
    return event(kind, task_id, name=name) | Attempt(state, NODE, links=links).to_event()


def member(name: str, position: int, state: State) -> Event:
    links = Link("chord", name, position=position), Link("task", f"{name}-body", "total")
    return attempt(f"{name}-{position}", state, *links)


WAITING = [event("sent", "", NOW - 200, name="add", queue="default", published=NOW - 200)]
DELAYED = [WAITING[0] | {"eta": NOW + 86_400}]
*STARTED, SUCCEEDED = task_events.run("", NOW - 200)
RETRYING = [*STARTED, event("retried", "", NOW - 190, exception="OSError()", due=NOW + 86_400)]
REQUEUED = [*STARTED, event("cancelled", "", NOW - 190)]
IGNORED = [*STARTED, event("ignored", "", NOW - 190)]
REPLACED = [*STARTED, event("ignored", "", NOW - 190, replaced=True)]


@pytest.mark.parametrize(
    ("events", "then", "view", "label"),
    [
        (WAITING, "", "WAITING", "WAITING"),
        (DELAYED, "purge", "DELAYED", "DELAYED"),
        (RETRYING, "", "RETRY", "RETRY"),
        (STARTED[:1], "", "RECEIVED", "RECEIVED"),
        (IGNORED, "", "IGNORED", "IGNORED"),
        (IGNORED, "FAILURE", "FAILURE", "FAILURE"),
        (IGNORED, "SKIPPED", "IGNORED", "SKIPPED"),
        (REPLACED, "purge", "WAITING", "REPLACED"),
        (WAITING, "revoke", "REVOKED", "REVOKING"),
        (DELAYED, "revoke", "REVOKED", "REVOKED"),
        (RETRYING, "revoke", "REVOKED", "REVOKED"),
        (STARTED, "revoke", "STARTED", "STARTED"),
        ([*STARTED, SUCCEEDED], "revoke", "SUCCESS", "SUCCESS"),
        (WAITING, "gap", "UNKNOWN", "UNKNOWN"),
        (DELAYED, "gap", "DELAYED", "DELAYED"),
        (STARTED, "gap", "UNKNOWN", "UNKNOWN"),
        (WAITING, "gap SUCCESS", "SUCCESS", "SUCCESS"),
        (WAITING, "purge", "UNKNOWN", "UNKNOWN"),
        (REQUEUED, "purge", "UNKNOWN", "UNKNOWN"),
        (WAITING, "purge SUCCESS", "SUCCESS", "SUCCESS"),
        (DELAYED, "none-delayed", "UNKNOWN", "UNKNOWN"),
        (RETRYING, "none-delayed", "UNKNOWN", "UNKNOWN"),
        (STARTED, "restart", "UNKNOWN", "INTERRUPTED"),
        (STARTED[:1], "restart", "UNKNOWN", "INTERRUPTED"),
        (STARTED, "restart SUCCESS", "SUCCESS", "SUCCESS"),
        (STARTED, "idle", "UNKNOWN", "UNKNOWN"),
        (STARTED[:1], "idle", "RECEIVED", "RECEIVED"),
    ],
)
def test_a_task_is_in_the_one_view_that_its_badge_names(
    monitor: Monitor, events: list[Event], then: str, view: str, label: str
) -> None:
    monitor.record(*events, gap=NOW - 100 if "gap" in then else 0)
    monitor.report(started=NOW - 100 if "restart" in then else 1, busy=0 if "idle" in then else 1)
    if empty := {"purge": "default", "none-delayed": review.DELAYED}.get(then.partition(" ")[0]):
        monitor.counts = [{empty: 0}] * 2
    if "revoke" in then:
        revokes.add(revokes.entries([monitor.id]), monitor.store)
    if (state := then.rpartition(" ")[2]).isupper():
        monitor.store_result(OSError() if state == "FAILURE" else 3, state, **{SENT: NOW - 200})
    assert monitor.reviewed() == (view, label)


def wait_since(monitor: Monitor, at: float, **fields: Any) -> None:
    """Record a task that was sent at the time ``at``, while the recorder was up to date."""
    with closing((writer := Writer(monitor.path)).database) as database, database:
        database.execute("UPDATE progress SET until = ?", (at,))
        writer.record([task_events.event("sent", monitor.id, at, name="add", queue="default", **fields)])


@pytest.mark.parametrize(("in_delay_queue", "view"), [(1, "WAITING"), (0, "UNKNOWN")])
def test_a_task_in_a_stalled_delay_queue_is_not_taken_for_purged(
    monitor: Monitor, in_delay_queue: int, view: str
) -> None:
    wait_since(monitor, NOW - 200, eta=NOW - 190)
    monitor.counts, monitor.rooms = [{"default": 0}] * 2, {"default": Room(0, 0, {8: in_delay_queue})}
    assert monitor.reviewed()[0] == view


def test_a_result_ends_the_wait_of_a_task_whose_events_were_lost(monitor: Monitor) -> None:
    wait_since(monitor, NOW - 200)
    monitor.rooms = {"default": Room(500, 0, {})}
    assert monitor.reviewed()[0] == "WAITING"
    assert History(monitor.path).waiting("default", NOW, 9)[1] == 1
    monitor.store_result(3, "SUCCESS", **{SENT: NOW - 200})
    assert monitor.reviewed()[0] == "SUCCESS"
    assert History(monitor.path).waiting("default", NOW, 9) == ([], 0)


@pytest.mark.parametrize(
    ("events", "queue", "view"),
    [
        (WAITING, "default", "WAITING"),
        (DELAYED, review.DELAYED, "DELAYED"),
        (RETRYING, review.DELAYED, "RETRY"),
    ],
)
class TestCountsOfARecoveringBroker:
    """A queue may report no count, or a wrong one, after a restart or a leader change."""

    def test_a_single_zero_is_no_purge(
        self, monitor: Monitor, events: list[Event], queue: str, view: str
    ) -> None:
        monitor.record(*events)
        monitor.counts = [{queue: 0}, {}, {queue: 0}]
        assert monitor.reviewed() == (view, view)

    def test_only_a_count_with_room_for_the_task_lifts_the_doubt(
        self, monitor: Monitor, events: list[Event], queue: str, view: str
    ) -> None:
        monitor.record(*events)
        monitor.counts = [{queue: 0}] * 2
        assert monitor.reviewed() == ("UNKNOWN", "UNKNOWN")
        monitor.record(*(each | {"uuid": "another"} for each in events))
        monitor.counts = [{queue: 1}]
        assert monitor.reviewed() == ("UNKNOWN", "UNKNOWN")
        monitor.counts = [{queue: 2}]
        assert monitor.reviewed() == (view, view)


def test_the_task_of_a_silent_node_is_unknown_until_the_node_reports_again(monitor: Monitor) -> None:
    monitor.record(*STARTED)
    assert monitor.reviewed() == ("UNKNOWN", "UNKNOWN")
    task = monitor.describe()
    assert (task["last_seen"], task["attempts"][0]["state"]) == ("STARTED", "UNKNOWN")
    assert "its node has stopped reporting" in task["notes"][0]
    monitor.report()
    assert monitor.reviewed() == ("STARTED", "STARTED")


def test_the_task_of_a_silent_node_is_interrupted_when_the_node_starts_again(monitor: Monitor) -> None:
    monitor.record(*STARTED)
    monitor.reviewed()
    monitor.report(started=NOW)
    assert monitor.reviewed() == ("UNKNOWN", "INTERRUPTED")
    monitor.record(SUCCEEDED)  # it was late
    assert monitor.reviewed() == ("SUCCESS", "SUCCESS")


def test_a_store_that_does_not_answer_is_no_evidence_of_a_silent_node(monitor: Monitor) -> None:
    monitor.record(*STARTED)
    absent = Redis(unix_socket_path=f"{monitor.path}.absent", retry=Retry(NoBackoff(), 0))
    with pytest.raises(RedisError):
        replace(monitor, store=absent).reviewed()
    assert [task.state for task in History(monitor.path).search(Filter())] == [State.STARTED]


def test_a_recorder_that_is_behind_does_not_judge_the_nodes(monitor: Monitor) -> None:
    monitor.record(*STARTED)
    assert monitor.reviewed(lag=100) == ("STARTED", "STARTED")


def test_a_failure_that_was_stored_before_ignore_has_no_message_to_retry(monitor: Monitor) -> None:
    monitor.record(*IGNORED)
    monitor.store_result(OSError("disk"), "FAILURE", **{SENT: NOW - 200})
    task = monitor.describe()
    assert (task["error"], task["action"], len(task["attempts"])) == ("OSError('disk')", "", 1)


def test_a_reused_id_does_not_show_the_old_outcome(monitor: Monitor) -> None:
    monitor.record(*STARTED, SUCCEEDED)
    monitor.store_result(3, "SUCCESS", **{SENT: NOW - 200})
    task_events.record(monitor.path, announced=[event("sent", monitor.id, published=NOW)])
    assert monitor.reviewed() == ("WAITING", "WAITING")
    assert (monitor.describe()["result"], monitor.describe()["action"]) == (None, "revoke")


FAILED = task_events.run("", NOW - 200, error="OSError()")


@pytest.mark.parametrize(
    ("events", "stored", "state"),
    [
        (FAILED, "SUCCESS", "SUCCESS"),
        ([*STARTED, SUCCEEDED], "FAILURE", "FAILURE"),
        (FAILED, "RETRY", "PENDING"),
    ],
)
def test_a_task_that_was_sent_again_in_a_gap_has_one_state(
    monitor: Monitor, events: list[Event], stored: str, state: str
) -> None:
    monitor.record(*events, gap=NOW - 100)
    monitor.store_result(3 if stored == "SUCCESS" else KeyError(), stored, **{SENT: NOW - 100.5})
    history = History(monitor.path)
    tasks = history.search(Filter())
    results.refresh(monitor.store, tasks, history.gaps())
    row = task_info.listed(tasks[0])
    assert (row["state"], row["result"], monitor.describe()["state"]) == (state, "", state)
    monitor.reviewed()
    view = "UNKNOWN" if state == "PENDING" else state
    assert monitor.reviewed() == (view, view)


@pytest.mark.parametrize("has_result", [True, False])
def test_only_a_result_confirms_an_outcome_from_before_a_gap(monitor: Monitor, *, has_result: bool) -> None:
    monitor.record(*FAILED, gap=NOW - 100)
    if has_result:
        monitor.store_result(OSError(), "FAILURE", **{SENT: NOW - 200})
    assert monitor.reviewed() == ("FAILURE", "FAILURE")
    assert any("sent again" in note for note in monitor.describe()["notes"]) is not has_result


#: Holds the task `hold`.
go = threading.Event()
reported: list[Event] = []


@pytest.fixture(scope="module")
def app(store: Store) -> Iterator[Celery]:
    """Return an app whose worker reports each task, with the links that a node would send."""
    app = store.app("worker")

    def run(task: Any, *_: Any) -> None:
        assert task.name != "bad"
        assert task.name != "hold" or go.wait(120)

    def start(task: Any, task_id: str, **_: Any) -> None:
        links = links_of(vars(task.request), vars(task.request))
        reported.append(attempt(task_id, State.STARTED, *links, name=task.name))

    def end(task_id: str, state: str, **_: Any) -> None:
        reported.append(attempt(task_id, State(state)))

    for name in (*"abcde", "bad", "hold"):
        app.task(name=name, bind=True, shared=False)(run)
    signals.task_prerun.connect(start)
    signals.task_postrun.connect(end)
    with start_worker(app, perform_ping_check=False, shutdown_timeout=WAIT_TIMEOUT):
        yield app
    signals.task_prerun.disconnect(start)
    signals.task_postrun.disconnect(end)


def drawn(task: Description) -> str:
    """Return the workflow as in `a✓ [b✓ c✓>d✕] e○`, where `>` joins the steps of a member."""

    def one(step: Any) -> str:
        if "members" in step:
            return f"[{' '.join(map(one, step['members']))}{' ?' * (step['size'] - len(step['members']))}]"
        own = step["name"] + task_info.sign(step["state"])[0]
        return ">".join([*map(one, step.get("earlier", ())), own])

    return " ".join(map(one, task["workflow"]))


#: In each canvas, `t` is the task `e`, whose page is shown.
CANVASES: dict[str, Callable[..., Any]] = {
    "a✓ b✓ e✓": lambda s, t: s("a") | s("b") | t,
    "a✓ bad✕ e✕": lambda s, t: s("a") | s("bad") | t,
    "[a✓ e✓]": lambda s, t: group(s("a"), t),
    "[bad✕ a✓] e✕": lambda s, t: chord([s("a"), s("bad")], t),
    "a✓ [b✓ e✓] c✓ d✓": lambda s, t: s("a") | group(s("b"), t) | s("c") | s("d"),
    "e✓ [a✓ b✓]": lambda s, t: t | group(s("a"), s("b")),
    "[bad✕>b✕ c✓] e✕": lambda s, t: chord([s("bad") | s("b"), s("c")], t),
    "[e✓>b✓ c✓] d✓": lambda s, t: chord([t | s("b"), s("c")], s("d")),
    "[[a✓ b✓]>e✓ c✓] d✓": lambda s, t: chord([chord([s("a"), s("b")], t), s("c")], s("d")),
    "[bad✕>b✕ a✓>b✓ c✓>b✓] e✕": lambda s, t: chord([s(name) | s("b") for name in ("a", "bad", "c")], t),
    "e✓ [a✓>b✓ c✓>d✓] a✓": lambda s, t: t | chord([s("a") | s("b"), s("c") | s("d")], s("a")),
    "a✓ [b✓>c✓ e✓>d✓]": lambda s, t: s("a") | group(s("b") | s("c"), t | s("d")),
    "[a✓>[b✓ e✓]>c✓ d✓] a✓": lambda s, t: chord([s("a") | chord([s("b"), t], s("c")), s("d")], s("a")),
    "[hold▸>b○ a✓] e○": lambda s, t: chord([s("a"), s("hold") | s("b")], t),
    "[a✓ e✓] [b✓ c✓]": lambda s, t: chord([s("a"), t], group(s("b"), s("c"))),
    "[a✓ b✓] [c✓ d✓] e✓": lambda s, t: group(s("a"), s("b")) | chord([s("c"), s("d")], t),
    "a✓ hold▸ [ ? ?] e○": lambda s, t: s("a") | s("hold") | group(s("b"), s("c")) | t,
}


@pytest.mark.parametrize("picture", CANVASES)
def test_draws_the_workflow_around_a_task(monitor: Monitor, app: Celery, picture: str) -> None:
    seen = set()
    go.clear()
    CANVASES[picture](app.signature, app.signature("e", task_id=monitor.id)).apply_async()

    def is_drawn() -> bool:
        monitor.record(*(reported.pop(0) for _ in range(len(reported))))
        if (found := drawn(monitor.describe())) not in seen:
            print(found)  # noqa: T201 - pytest shows it for a failure
        seen.add(found)
        return found == picture

    try:
        wait_until(picture, is_drawn)
    finally:
        go.set()


def test_a_chord_of_10_000_is_summarised_with_a_bounded_number_of_reads(monitor: Monitor) -> None:
    states = {9_000: State.FAILURE, 9_001: State.STARTED}
    monitor.record(*(member("big", number, states.get(number, State.SUCCESS)) for number in range(9_990)))
    admin = monitor.server.admin("127.0.0.1")
    admin.set("celery-taskset-meta-big.s", 10_000)
    admin.config_resetstat()
    task = monitor.describe("big-body")
    assert sum(stats["calls"] for stats in admin.info("commandstats").values()) < 400
    members, body = task["workflow"]
    assert members["counts"] == {"FAILURE": 1, "STARTED": 1, "SUCCESS": 9_988, "PENDING": 10}
    assert [member["id"] for member in members["members"][:3]] == ["big-9000", "big-9001", "big-0"]
    assert (members["label"], body["name"], body["state"]) == ("chord of 10,000", "total", "PENDING")
    assert task["waiting"] == "1 of 10,000 members failed. Waiting for 11 of 10,000 members."


def test_members_that_finished_without_events_are_unknown(monitor: Monitor) -> None:
    backend = monitor.server.app("worker").backend
    backend.set_chord_size("open", 100)
    for index in range(98):
        request = Context(id=f"open-{index}", group="open", group_index=index, chord={"task": "total"})
        backend.on_chord_part_return(request, "SUCCESS", 3)
    monitor.record(member("open", 97, State.SUCCESS))
    task = monitor.describe("open-body")
    assert task["waiting"] == "The state of 97 of 100 members is unknown. Waiting for 2 of 100 members."


def test_does_not_guess_the_size_of_a_finished_chord_with_missing_members(monitor: Monitor) -> None:
    monitor.record(member("closed", 99, State.SUCCESS))
    assert monitor.describe("closed-body")["workflow"][0]["label"] == "chord of at least 1"


def test_knows_the_size_of_a_finished_chord_with_more_members_than_it_shows(monitor: Monitor) -> None:
    monitor.record(*(member("large", number, State.SUCCESS) for number in range(121)))
    step = monitor.describe("large-body")["workflow"][0]
    assert (step["label"], len(step["members"]), step["unreported"]) == ("chord of 121", 100, 0)


@pytest.mark.parametrize("app_backend", [False, True])
def test_says_that_a_chord_in_the_apps_backend_may_have_more_members(
    monitor: Monitor, app_backend: bool
) -> None:
    monitor.record(member("own", 0, State.SUCCESS))
    notes = monitor.describe("own-body", app_backend=app_backend)["notes"]
    assert any("members that have not started may be missing" in note for note in notes) == app_backend


def test_a_replaced_task_waits_for_its_replacement(monitor: Monitor) -> None:
    monitor.record(*REPLACED, attempt("first", State.STARTED, Link("task", monitor.id, "last")))
    task = monitor.describe()
    assert task["waiting"] == "Waiting for add (RUNNING)."
    assert any("was replaced" in actual for actual in task["notes"])


def test_shows_a_limited_number_of_steps_on_each_side(monitor: Monitor) -> None:
    steps = [Link("task", f"long-{number}", "add") for number in range(50)]
    monitor.record(
        *(attempt(step.id, State.SUCCESS, *steps[n + 1 : n + 1 + MAX_STEPS]) for n, step in enumerate(steps))
    )
    task = monitor.describe("long-25")
    assert [step["id"] for step in task["workflow"]] == [step.id for step in steps[15:36]]
    assert task["waiting"] == "Every step that is shown has succeeded."


def test_a_workflow_that_reuses_an_id_does_not_loop(monitor: Monitor) -> None:
    for first, second in itertools.permutations("xy"):
        monitor.record(attempt(first, State.SUCCESS, Link("task", second, "add")))
    assert len(monitor.describe("x")["workflow"]) <= 2 * MAX_STEPS + 1


def test_an_attempt_keeps_running_while_another_message_with_its_id_succeeds(monitor: Monitor) -> None:
    monitor.record(*STARTED, *task_events.run("", NOW - 50))
    task = monitor.describe()
    assert [each["state"] for each in task["attempts"]] == ["STARTED", "SUCCESS"]
    assert any("may still be running" in actual for actual in task["notes"])


@pytest.mark.parametrize(
    ("events", "settings", "state", "note"),
    [
        ([], {}, "UNKNOWN", "No sender or worker has reported this task"),
        ([*STARTED, SUCCEEDED], {}, "SUCCESS", "ignores its result"),
        (STARTED[1:], {}, "STARTED", "The wait is unknown"),
        (STARTED[:1], {}, "RECEIVED", "waits for a free slot"),
        (STARTED[:1], {"app_backend": True}, "RECEIVED", "its own result backend"),
        ([STARTED[0] | {"retries": 2}], {}, "RECEIVED", "Earlier attempts are missing"),
    ],
)
def test_says_what_is_missing(
    monitor: Monitor, events: list[Event], settings: dict[str, Any], state: str, note: str
) -> None:
    monitor.record(*events)
    task = monitor.describe(**settings)
    assert task["state"] == state
    assert any(note in actual for actual in task["notes"]), task["notes"]


def test_says_that_a_result_cannot_be_decoded(monitor: Monitor, capsys: pytest.CaptureFixture[str]) -> None:
    monitor.server.admin("127.0.0.1").set(f"celery-task-meta-{monitor.id}", b'{"status": "FAI\0\0')
    command._print(monitor.describe())
    printed = " ".join("".join(capsys.readouterr()).split())
    assert printed.startswith("○ UNKNOWN")
    assert "The stored result cannot be decoded" in printed


def test_a_retry_is_not_its_own_parent_or_child(monitor: Monitor) -> None:
    """Celery sends a retry from within the task, and records that like any other call."""
    app = monitor.server.app("worker")
    request = Context(task="add", parent_id="own")
    request.children.extend(map(app.AsyncResult, ("own", "other")))
    request.children.append(app.GroupResult("group", [app.AsyncResult("member")]))
    app.backend.store_result("own", OSError(), "RETRY", request=request)
    task = monitor.describe("own")
    assert (task["state"], task["parent"], task["children"]) == ("RETRY", None, ["other", "member"])


def test_without_events_the_page_shows_what_the_result_says(monitor: Monitor) -> None:
    monitor.store_result(3, "SUCCESS", delivery_info={"routing_key": delayed_key(5, "io")})
    task = monitor.describe()
    assert (task["state"], task["name"], task["result"], task["queue"]) == ("SUCCESS", "add", "3", "io")
    assert [(each["node"], each["started"]) for each in task["attempts"]] == [(NODE, None)]
    assert task["notes"] == ["The history does not have this task, so its attempts are unknown."]


@pytest.mark.parametrize(
    ("value", "progress"),
    [
        ({"current": 3, "total": 10, "description": "load"}, {"current": 3, "total": 10, "step": "load"}),
        ({"current": "many"}, None),
        (["anything"], None),
    ],
)
def test_shows_progress_in_the_form_of_celery_progress(
    monitor: Monitor, value: Any, progress: object, capsys: pytest.CaptureFixture[str]
) -> None:
    monitor.record(*STARTED)
    monitor.store_result(value, "PROGRESS")
    task = monitor.describe()
    assert (task["state"], task["label"], task["progress"]) == ("STARTED", "PROGRESS", progress)
    command._print(task)
    assert ("progress   3 of 10  load" in capsys.readouterr().out) == bool(progress)


def test_expands_a_shortened_id_from_a_result(store: Store) -> None:
    task_id = f"{str(uuid.uuid4())[:-1]}f"
    with store_client(store.file("operator"), retry_for=0, timeout=WAIT_TIMEOUT) as operator:
        assert task_info.whole_id(operator, task_id[:13]) == task_id[:13]
        operator.set(f"celery-task-meta-{task_id}", "")
        assert task_info.whole_id(operator, task_id[:13]) == task_id


def test_a_shortened_id_without_a_record_is_neither_revoked_nor_revocable(monitor: Monitor) -> None:
    revokes.add({monitor.id[:13]: time.time() - 3_600}, monitor.store)
    task = monitor.describe(monitor.id[:13])
    assert (task["state"], task["action"]) == ("UNKNOWN", "")
    assert [actual.partition(",")[0] for actual in task["notes"]] == ["This ID looks shortened"]


def test_an_apps_own_id_that_looks_shortened_is_whole_once_it_has_a_record(monitor: Monitor) -> None:
    monitor.record(attempt("20270101", State.STARTED))
    task = monitor.describe("20270101")
    assert (task["state"], task["action"]) == ("STARTED", "terminate")


def test_shows_each_attempt_after_the_result_has_expired(monitor: Monitor) -> None:
    again = task_events.run("", NOW - 50)
    again[0]["retries"] = 1
    again[-1]["runtime"] = 2.1
    monitor.record(*RETRYING, *again)
    task = monitor.describe()
    attempts = [(attempt["state"], attempt["wait"], attempt["seconds"]) for attempt in task["attempts"]]
    assert attempts == [("RETRY", 1, 9), ("SUCCESS", 1, 2.1)]
    assert (task["state"], task["result"], task["queue"]) == ("SUCCESS", "'done'", "default")
