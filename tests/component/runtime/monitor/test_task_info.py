"""Task histories and their description, with a real store, its ACLs, and the canvases that Celery sends."""

from __future__ import annotations

import json
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis.exceptions
from celery import Celery, chord, group, signals
from celery.app.task import Context
from celery.contrib.testing.worker import start_worker

from clusterkit.ops.cli.tasks import task as command
from clusterkit.runtime.compat.amqp.delays import delayed_key
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.contract.store_keys import HISTORY
from clusterkit.runtime.core.backoff import Backoff
from clusterkit.runtime.core.store import history, revokes
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor import task_info
from clusterkit.runtime.monitor.flower.api import flower_fields
from clusterkit.runtime.monitor.history.pruning import Pruner
from clusterkit.runtime.monitor.history.writer import Writer
from clusterkit.runtime.monitor.queues.dead_message import DeadLetter
from clusterkit.runtime.monitor.queues.messages import Message
from clusterkit.runtime.monitor.queues.replay import Results
from tests.support.harness import WAIT_TIMEOUT
from tests.support.inputs import task_events
from tests.support.servers.resultstore import Store, running, unwritable, wait_until

Json = dict[str, Any]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture(scope="module")
def worker(store: Store) -> Any:
    return store_client(store.file("worker"), retry_for=0, timeout=WAIT_TIMEOUT)


def describe(store: Store, task_id: str, event: Json | None = None, **settings: Any) -> Json:
    file = replace(store.file("flower"), **settings)
    with store_client(file, retry_for=0, timeout=WAIT_TIMEOUT) as client:
        return task_info.describe(client, file, task_id, lambda wanted: (wanted == task_id and event) or {})


def record(task_id: str, state: str, started: float = 1.0, error: str = "", **request: Any) -> history.Record:
    return history.Attempt({"id": task_id, "task": "add", **request}, "node", started).record(state, error)


def member(name: str, index: int, state: str) -> history.Record:
    body = {"task": "total", "options": {"task_id": f"{name}-body"}}
    return record(f"{name}-{index}", state, group=name, group_index=index, chord=body)


#: Holds the task `hold`.
go = threading.Event()


@pytest.fixture(scope="module")
def busy_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    """Return a second store, for the worker, which may still be writing during later tests."""
    with running(tmp_path_factory.mktemp("busy"), replicated=False) as server:
        yield server


@pytest.fixture(scope="module")
def app(busy_store: Store) -> Iterator[Celery]:
    """Return an app whose worker records each task's request, as a node's main process does."""
    app, attempts = busy_store.app("worker"), {}
    worker = store_client(busy_store.file("worker"), retry_for=0, timeout=WAIT_TIMEOUT)

    def run(task: Any, *_: Any) -> None:
        assert task.name != "bad"
        assert task.name != "hold" or go.wait(120)

    def start(task: Any, task_id: str, **_: Any) -> None:
        attempts[task_id] = history.Attempt(vars(task.request) | {"task": task.name}, "node", time.time())
        history.write(worker, [attempts[task_id].record("STARTED")], 600)

    def end(task_id: str, state: str, **_: Any) -> None:
        history.write(worker, [attempts[task_id].record(state)], 600)

    for name in (*"abcde", "bad", "hold"):
        app.task(name=name, bind=True, shared=False)(run)
    signals.task_prerun.connect(start)
    signals.task_postrun.connect(end)
    with start_worker(app, perform_ping_check=False, shutdown_timeout=WAIT_TIMEOUT):
        yield app
    signals.task_prerun.disconnect(start)
    signals.task_postrun.disconnect(end)


def drawn(task: Json) -> str:
    """Return the workflow as in `a✓ [b✓ c✕] d○`."""

    def one(step: Json) -> str:
        if "members" in step:
            return f"[{' '.join(map(one, step['members']))}{' ?' * (step['size'] - len(step['members']))}]"
        return step["name"] + task_info.sign(step["state"])[0]  # type: ignore[no-any-return]

    return " ".join(map(one, task["workflow"]))


#: In each canvas, `t` is the task `e`, whose page is shown.
CANVASES: dict[str, Callable[..., Any]] = {
    "a✓ b✓ e✓": lambda s, t: s("a") | s("b") | t,
    "a✓ bad✕ e✕": lambda s, t: s("a") | s("bad") | t,
    "[a✓ e✓]": lambda s, t: group(s("a"), t),
    "[bad✕ a✓] e✕": lambda s, t: chord([s("a"), s("bad")], t),
    "a✓ [b✓ e✓] c✓ d✓": lambda s, t: s("a") | group(s("b"), t) | s("c") | s("d"),
    "e✓ [a✓ b✓]": lambda s, t: t | group(s("a"), s("b")),
    "[b✕ c✓] e✕": lambda s, t: chord([s("bad") | s("b"), s("c")], t),
    "e✓ b✓ [b✓ c✓] d✓": lambda s, t: chord([t | s("b"), s("c")], s("d")),
    "[a✓ b✓] e✓ [e✓ c✓] d✓": lambda s, t: chord([chord([s("a"), s("b")], t), s("c")], s("d")),
    "[a✓ e✓] [b✓ c✓]": lambda s, t: chord([s("a"), t], group(s("b"), s("c"))),
    "[a✓ b✓] [c✓ d✓] e✓": lambda s, t: group(s("a"), s("b")) | chord([s("c"), s("d")], t),
    "a✓ hold▸ [ ? ?] e○": lambda s, t: s("a") | s("hold") | group(s("b"), s("c")) | t,
}


@pytest.mark.parametrize("picture", CANVASES)
def test_draws_the_workflow_around_a_task(busy_store: Store, app: Celery, picture: str) -> None:
    task_id, seen = str(uuid.uuid4()), set()
    go.clear()
    CANVASES[picture](app.signature, app.signature("e", task_id=task_id)).apply_async()

    def is_drawn() -> bool:
        if (found := drawn(describe(busy_store, task_id))) not in seen:
            print(found)  # noqa: T201 - pytest shows it for a failure
        seen.add(found)
        return found == picture

    try:
        wait_until(picture, is_drawn)
    finally:
        go.set()


def test_a_chord_of_10_000_is_summarised_with_a_bounded_number_of_reads(store: Store, worker: Any) -> None:
    states = {9_000: "FAILURE", 9_001: "STARTED"}
    history.write(
        worker, [member("big", number, states.get(number, "SUCCESS")) for number in range(9_990)], 600
    )
    worker.set("celery-taskset-meta-big.s", 10_000)
    admin = store.admin("127.0.0.1")
    admin.config_resetstat()
    task = describe(store, "big-body")
    assert sum(stats["calls"] for stats in admin.info("commandstats").values()) < 400
    members, body = task["workflow"]
    assert members["counts"] == {"FAILURE": 1, "STARTED": 1, "SUCCESS": 9_988, "PENDING": 10}
    assert [member["id"] for member in members["members"][:3]] == ["big-9000", "big-9001", "big-0"]
    assert (members["label"], body["name"], body["state"]) == ("chord of 10,000", "total", "PENDING")
    assert task["waiting"] == "1 of 10,000 members failed. Waiting for 11 of 10,000 members."


@pytest.mark.parametrize(
    ("is_ordered", "result_size", "finished", "sentence"),
    [
        (True, 1, {"FAILURE": 1, "SUCCESS": 97}, "1 of 100 members failed."),
        (False, 1, {"FAILURE": 1, "SUCCESS": 97}, "1 of 100 members failed."),
        (True, 50_000, {"FINISHED": 97, "SUCCESS": 1}, "97 of 100 members finished with an unknown outcome."),
    ],
    ids=["ordered", "unordered", "large results"],
)
def test_counts_an_open_chord_whose_history_was_evicted(
    store: Store, is_ordered: bool, result_size: int, finished: Json, sentence: str
) -> None:
    name, app = str(uuid.uuid4()), store.app("worker")
    app.conf.result_backend_transport_options = {"result_chord_ordered": is_ordered}
    app.backend.set_chord_size(name, 100)
    for index in range(98):
        if index == 97:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(history, "MAX_RECORDS", 1)
                history.write(app.backend.client, [record(f"other-{name}", "FAILURE")], 600)
        state, result = ("FAILURE", OSError()) if index == 7 else ("SUCCESS", "x" * result_size)
        request = Context(id=f"{name}-{index}", group=name, group_index=index, chord={"task": "total"})
        app.backend.on_chord_part_return(request, state, result)
        history.write(app.backend.client, [member(name, index, state)], 600)
    assert store.admin("127.0.0.1").type(f"celery-taskset-meta-{name}.j") == (
        "zset" if is_ordered else "list"
    )
    task = describe(store, f"{name}-body")
    assert task["waiting"] == f"{sentence} Waiting for 2 of 100 members."
    step = task["workflow"][0]
    assert step["counts"] == finished | {"UNFINISHED": 2}
    assert step["members"][0]["id"] == f"{name}-{7 if 'FAILURE' in finished else 97}"


def test_does_not_guess_the_size_of_a_finished_chord_with_missing_records(store: Store, worker: Any) -> None:
    history.write(worker, [member("closed", 99, "SUCCESS")], 600)
    assert describe(store, "closed-body")["workflow"][0]["label"] == "chord of at least 1"


@pytest.mark.parametrize("app_backend", [False, True])
def test_says_that_a_chord_in_the_apps_backend_may_have_more_members(
    store: Store, worker: Any, app_backend: bool
) -> None:
    history.write(worker, [member("own", 0, "SUCCESS")], 600)
    notes = describe(store, "own-body", app_backend=app_backend)["notes"]
    assert any("members that have not started may be missing" in note for note in notes) == app_backend


def test_a_replaced_task_waits_for_its_replacement(store: Store, worker: Any) -> None:
    """``replace`` raises ``Ignore``, and gives the task's id to the last step of the replacement."""
    last = {"task": "last", "options": {"task_id": "replaced"}}
    history.write(worker, [record("replaced", "IGNORED"), record("first", "STARTED", chain=[last])], 600)
    task = describe(store, "replaced")
    assert task["waiting"] == "Waiting for add (STARTED)."
    assert any("was replaced" in actual for actual in task["notes"])


def test_does_not_vouch_for_the_steps_that_it_does_not_show(store: Store, worker: Any) -> None:
    for number, state in enumerate(["SUCCESS"] * (history.MAX_STEPS + 1) + ["FAILURE"]):
        following = {"task": "add", "options": {"task_id": f"long-{number + 1}"}}
        history.write(worker, [record(f"long-{number}", state, chain=[following])], 600)
    assert describe(store, "long-0")["waiting"] == "Every step that is shown has succeeded."


def test_a_late_record_does_not_undo_a_members_success(store: Store, worker: Any) -> None:
    for state in ("SUCCESS", "RETRY"):
        history.write(worker, [member("late", 0, state)], 600)
    assert describe(store, "late-body")["workflow"][0]["counts"] == {"SUCCESS": 1}


def test_keeps_the_latest_attempts_and_marks_one_without_an_outcome(store: Store, worker: Any) -> None:
    for number in range(30):
        state = "STARTED" if number >= 28 else "RETRY"
        history.write(worker, [record("again", state, 1e9 + number, f"error {number}")], 600)
    attempts = describe(store, "again")["attempts"]
    assert [attempt["error"] for attempt in attempts] == [f"error {number}" for number in range(10, 30)]
    assert [attempt["state"] for attempt in attempts[-3:]] == ["RETRY", "UNKNOWN", "STARTED"]


@pytest.mark.parametrize(
    ("sent_again", "is_recorded", "expected"),
    [
        pytest.param(2.0, True, ["STARTED", "SUCCESS"], id="a retry that does not throw"),
        pytest.param(2.0, False, ["STARTED", "SUCCESS"], id="a short run with a reused id"),
        pytest.param(1.0, True, ["UNKNOWN", "SUCCESS"], id="a redelivery"),
        pytest.param(None, True, ["UNKNOWN", "SUCCESS"], id="a stock producer"),
        pytest.param(1.0, False, ["STARTED"], id="its own result, before its end is recorded"),
    ],
)
def test_an_attempt_keeps_running_while_another_message_with_its_id_succeeds(
    store: Store, worker: Any, sent_again: float | None, is_recorded: bool, expected: list[str]
) -> None:
    task_id = str(uuid.uuid4())
    first: Json = {SENT: 1.0}
    second: Json = {SENT: sent_again}
    history.write(worker, [record(task_id, "STARTED", 3.0, **first)], 600)
    request = Context(second, task="add", hostname="node")
    store.app("worker").backend.store_result(task_id, 3, "SUCCESS", request=request)
    if is_recorded:
        history.write(worker, [record(task_id, "SUCCESS", 4.0, **second)], 600)
    task = describe(store, task_id)
    assert (task["state"], [attempt["state"] for attempt in task["attempts"]]) == ("SUCCESS", expected)
    assert any("may still be running" in actual for actual in task["notes"]) == (
        expected == ["STARTED", "SUCCESS"]
    )


def test_the_oldest_records_are_deleted_and_all_expire(
    store: Store, worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "MAX_RECORDS", 10)
    history.write(worker, [], 600)
    for number in range(30):
        history.write(worker, [member(f"many{number}", 0, "SUCCESS")], 600)
    admin = store.admin("127.0.0.1")
    keys = admin.keys(f"{HISTORY}*")
    assert len(keys) == 10 + 1  # and the index
    assert f"{HISTORY}task:many29-0" in keys
    assert all(0 < admin.ttl(key) <= 600 for key in keys)


def test_records_wait_while_the_store_fails(
    store: Store, worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    history.pending.clear()
    history.pending.append(record("kept\udc80", "FAILURE", error="\udc80\0", chain=[{"task": 1}]))
    monkeypatch.setattr(history, "_backoff", Backoff())
    with unwritable(store.admin("127.0.0.1")):
        history.flush(worker, 600)
    assert len(history.pending) == 1
    wait_until("it is written", lambda: history.flush(worker, 600) or not history.pending)  # type: ignore[func-returns-value]
    assert describe(store, "kept?")["state"] == "FAILURE"


@pytest.mark.parametrize("wrong", [["list"], b"bytes"])
def test_a_malformed_signature_does_not_block_the_records(store: Store, worker: Any, wrong: Any) -> None:
    task_id, options = str(uuid.uuid4()), {"task_id": wrong, "group_id": "odd", "group_index": 0}
    steps = [{"task": "add", "options": options}, {"task": wrong, "options": {"task_id": "odd"}}]
    history.write(worker, [record(task_id, "SUCCESS", chain=[step]) for step in steps], 600)
    assert describe(store, task_id)["state"] == "SUCCESS"


@pytest.mark.parametrize(
    ("role", "command"), [("flower", "DEL"), ("producer", "HGETALL"), ("worker", "HGETALL")]
)
def test_only_flower_reads_histories_and_it_cannot_change_them(store: Store, role: str, command: str) -> None:
    with pytest.raises(redis.exceptions.NoPermissionError):
        store.admin("127.0.0.1", user=role).execute_command(command, f"{HISTORY}task:x")


@pytest.mark.parametrize(
    ("event", "settings", "state", "note"),
    [
        ({}, {}, "UNKNOWN", "No sender or worker has reported this task"),
        ({"state": "SUCCESS", "started": 1.0, "succeeded": 2.0}, {}, "SUCCESS", "ignores its result"),
        ({"state": "STARTED", "started": 1.0}, {}, "STARTED", "The wait is unknown"),
        ({"state": "RECEIVED"}, {}, "RECEIVED", "deferred by a key"),
        ({"state": "RECEIVED"}, {"app_backend": True}, "RECEIVED", "its own result backend"),
        ({"state": "STARTED", "started": 1.0, "retries": 2}, {}, "STARTED", "Earlier attempts are missing"),
    ],
)
def test_says_what_is_missing(store: Store, event: Json, settings: Json, state: str, note: str) -> None:
    task = describe(store, "missing", event, **settings)
    assert task["state"] == state
    assert any(note in actual for actual in task["notes"]), task["notes"]


@pytest.mark.parametrize("state", ["FAILURE", history.DEAD])
def test_a_task_that_was_sent_again_is_pending_until_its_next_run(
    store: Store, worker: Any, state: str
) -> None:
    task_id, sent = str(uuid.uuid4()), time.time()
    first: Json = {SENT: sent, "chain": [{"task": "next", "options": {"task_id": f"{task_id}-next"}}]}
    history.write(worker, [record(task_id, state, **first)], 600)
    broker: Any = SimpleNamespace(move=lambda *_: None, remove=id)
    with Results(store.file("retry"), pytest.fail) as results:
        for member_id in (task_id, "unrecorded"):
            message = Message(b"[[], {}, {}]", {}, {"id": member_id, "task": "add", SENT: sent})
            results.resend(DeadLetter.of(message), "io", broker, broker)
    assert not store.admin("127.0.0.1").exists(f"{HISTORY}task:unrecorded")  # it would never expire
    task = describe(store, task_id)
    assert (task["state"], task["action"], task["waiting"]) == (
        "PENDING",
        "revoke",
        "Waiting for add (PENDING).",
    )
    history.write(worker, [record(task_id, state, 2.0, **first | {SENT: sent + 1})], 600)
    assert describe(store, task_id)["state"] == state


def test_a_retry_is_not_its_own_parent_or_child(store: Store) -> None:
    """Celery sends a retry from within the task, and records that like any other call."""
    app = store.app("worker")
    request = Context(task="add", parent_id="own")
    request.children.extend(map(app.AsyncResult, ("own", "other")))
    app.backend.store_result("own", OSError(), "RETRY", request=request)
    task = describe(store, "own")
    assert (task["parent"], task["children"]) == (None, ["other"])


def test_a_result_is_newer_than_a_recorded_failure_and_has_no_start(store: Store, worker: Any) -> None:
    """The app may send a failed task's id again. If that run succeeds quickly, nothing records it."""
    history.write(worker, [record("replayed", "FAILURE", error="OSError()")], 600)
    backend = store.app("worker").backend
    backend.store_result("replayed", 3, "SUCCESS", request=Context(task="add", hostname="other"))
    task = describe(store, "replayed")
    assert (task["state"], task["result"], task["error"]) == ("SUCCESS", "3", "")
    assert [(attempt["state"], attempt["node"]) for attempt in task["attempts"]] == [
        ("FAILURE", "node"),
        ("SUCCESS", "other"),
    ]
    assert any("task_events" in actual for actual in task["notes"])


@pytest.mark.parametrize(
    ("value", "progress"),
    [
        ({"current": 3, "total": 10, "description": "load"}, {"current": 3, "total": 10, "step": "load"}),
        ({"current": "many"}, None),
        (["anything"], None),
    ],
)
def test_shows_progress_in_the_form_of_celery_progress(
    store: Store, worker: Any, value: Any, progress: Json | None, capsys: pytest.CaptureFixture[str]
) -> None:
    history.write(worker, [record("slow", "STARTED")], 600)
    store.app("worker").backend.store_result("slow", value, "PROGRESS")
    task = describe(store, "slow")
    assert (task["state"], task["progress"]) == ("PROGRESS", progress)
    command._print(task)
    assert ("progress   3 of 10  load" in capsys.readouterr().out) == bool(progress)


def test_shows_the_queue_of_a_delayed_task_instead_of_its_routing_key(store: Store) -> None:
    request = Context(task="add", delivery_info={"routing_key": delayed_key(5, "io")})
    store.app("worker").backend.store_result("delayed", 3, "SUCCESS", request=request)
    assert describe(store, "delayed")["queue"] == "io"


def test_a_requeued_task_waits_from_the_end_of_its_previous_run(store: Store, worker: Any) -> None:
    sent: Json = {SENT: 1e9}
    first = record("returned", "REQUEUED", 1e9 + 2, **sent)
    later = json.loads(str(first[0][2]))["ended"] + 5
    history.write(worker, [first, record("returned", "STARTED", later, **sent)], 600)
    assert [attempt["wait"] for attempt in describe(store, "returned")["attempts"]] == [2, 5]


@pytest.mark.parametrize("key", [f"{HISTORY}task:", "celery-task-meta-"])
def test_expands_a_shortened_id_from_a_history_or_a_result(store: Store, key: str) -> None:
    task_id = f"{str(uuid.uuid4())[:-1]}f"
    with store_client(store.file("operator"), retry_for=0, timeout=WAIT_TIMEOUT) as operator:
        assert task_info.whole_id(operator, task_id[:13]) == task_id[:13]
        operator.set(key + task_id, "")
        assert task_info.whole_id(operator, task_id[:13]) == task_id
        operator.delete(key + task_id)


def test_flower_may_list_the_recorded_ids(store: Store, worker: Any) -> None:
    history.write(worker, [member("listed", 0, "STARTED")], 600)
    with store_client(store.file("flower"), retry_for=0, timeout=WAIT_TIMEOUT) as flower:
        assert {recorded_id for recorded_id in history.recorded_ids(flower) if "listed" in recorded_id} == {
            "listed-0",
            "listed-body",
        }


def test_a_shortened_id_without_a_record_is_neither_revoked_nor_revocable(store: Store, worker: Any) -> None:
    short = str(uuid.uuid4())[:13]
    revokes.add({short: time.time() - 3_600}, worker)
    task = describe(store, short)
    assert (task["state"], task["action"]) == ("UNKNOWN", "")
    assert [actual.partition(",")[0] for actual in task["notes"]] == ["This ID looks shortened"]


def test_an_apps_own_id_that_looks_shortened_is_whole_once_it_has_a_record(store: Store, worker: Any) -> None:
    history.write(worker, [record("20270101", "STARTED")], 600)
    task = describe(store, "20270101")
    assert (task["state"], task["action"]) == ("STARTED", "terminate")


NOW = time.time()
DELAYED = [task_events.event("sent", "", NOW, name="add", eta=NOW + 86_400)]
WAITING = [task_events.event("sent", "", NOW - 100, name="add")]
RETRYING = [
    *task_events.run("", NOW - 100)[:2],
    task_events.event("retried", "", NOW - 90, exception="OSError()", due=NOW + 86_400),
]


def reported(folder: Path, events: list[Json], *, has_gap: bool = False) -> tuple[str, Json]:
    """Return a new task's id, and what the history has after ``events``."""
    task_id = str(uuid.uuid4())
    gaps = [(NOW - 60, NOW - 50, "a test")] if has_gap else []
    own = [event | {"uuid": task_id} for event in events]
    task = task_events.record(folder / "history", own, gaps=gaps).task(task_id)
    assert task
    return task_id, flower_fields(task) | {"attempts": task.attempts}


@pytest.mark.parametrize(
    ("events", "then", "label"),
    [
        (WAITING, "", "WAITING"),
        (DELAYED, "", "DELAYED"),
        (RETRYING, "", "RETRY"),
        (WAITING, "revoke", "REVOKING"),
        (DELAYED, "revoke", "REVOKED"),
        (RETRYING, "revoke", "REVOKED"),
        (WAITING, "gap", "UNKNOWN"),
        (WAITING, "gap, result", "SUCCESS"),
        (RETRYING[:2], "gap", "UNKNOWN"),
        (RETRYING[:2], "revoke", "STARTED"),
        (task_events.run("", NOW - 100), "revoke", "SUCCESS"),
        ([*task_events.run("", NOW - 200, error="OSError()"), *WAITING], "", "WAITING"),
    ],
)
def test_the_list_and_the_page_show_the_same_state(
    store: Store, tmp_path: Path, events: list[Json], then: str, label: str
) -> None:
    task_id, event = reported(tmp_path, events, has_gap="gap" in then)
    if "result" in then:
        store.app("worker").backend.store_result(task_id, 3, "SUCCESS")
    with store_client(store.file("flower"), retry_for=0, timeout=WAIT_TIMEOUT) as flower:
        if "revoke" in then:
            revokes.add(revokes.entries([task_id]), flower)
        assert task_info.summaries(flower, {task_id: event})[task_id]["label"] == label
    assert describe(store, task_id, event)["label"] == label


@pytest.mark.parametrize("sent", [None, NOW - 100], ids=["no header", "header"])
@pytest.mark.parametrize(("kind", "state"), [("cancelled", "REQUEUED"), ("retried", "RETRY")])
def test_a_task_that_was_purged_between_two_attempts_is_unknown(  # noqa: PLR0913, PLR0917
    store: Store, worker: Any, tmp_path: Path, sent: float | None, kind: str, state: str
) -> None:
    task_id = str(uuid.uuid4())
    received, started, _ = task_events.run(task_id, NOW - 100)
    events = [received | {"published": sent}, started, task_events.event(kind, task_id, NOW - 90)]
    recorded = task_events.record(tmp_path / "history", events)
    with closing(Writer(recorded.path).database) as database:
        Pruner(database).mark_gone(["default"], NOW)
    purged = recorded.task(task_id)
    assert purged
    event = flower_fields(purged) | {"attempts": purged.attempts}
    history.write(worker, [record(task_id, state, NOW - 99)], 600)
    with store_client(store.file("flower"), retry_for=0, timeout=WAIT_TIMEOUT) as flower:
        listed = task_info.summaries(flower, {task_id: event})[task_id]
    for task in (listed, describe(store, task_id, event)):
        assert (task["state"], task["last_seen"]) == ("UNKNOWN", state)

    history.write(worker, [record(task_id, state, NOW - 10)], 600)  # the history has missed this attempt
    assert describe(store, task_id, event)["state"] == state


def test_the_history_has_the_attempts_after_the_stores_records_expired(store: Store, tmp_path: Path) -> None:
    again = task_events.run("", NOW - 50)
    again[0]["retries"] = 1
    again[-1]["runtime"] = 2.1
    task = describe(store, *reported(tmp_path, [*RETRYING, *again]))
    attempts = [(attempt["state"], attempt["wait"], attempt["seconds"]) for attempt in task["attempts"]]
    assert attempts == [("RETRY", 1, 9), ("SUCCESS", 1, 2.1)]
    assert (task["state"], task["result"], task["queue"]) == ("SUCCESS", "'done'", "default")
