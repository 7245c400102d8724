"""`Task.state`, and what the events and the stored result contribute to it."""

from __future__ import annotations

import ast
import re
import time
from pathlib import Path
from typing import Any

import pytest

from clusterkit.runtime.contract.attempts import Attempt, State
from clusterkit.runtime.monitor import task_info
from clusterkit.runtime.monitor.history import events, results
from clusterkit.runtime.monitor.history.results import Result
from clusterkit.runtime.monitor.history.tasks import VIEWS, Doubt, Task
from tests.support.harness import ROOT
from tests.support.inputs.task_events import event

NOW = time.time()
HOUR = 3_600


def after(*states: State, **fields: Any) -> Task:
    return Task("a", updated=NOW, attempts=[Attempt(state) for state in states], **fields)


def told(task: Task, kind: str, at: float, *, is_trusted: bool = True, **fields: Any) -> Task:
    parsed = events.parse(event(kind, task.id, at, **fields), NOW)
    if isinstance(parsed, events.Sent):
        task.announce(parsed, is_trusted=is_trusted)
    elif isinstance(parsed, events.Delivery):
        task.apply(parsed)
    return task


def ran(end: str, published: float | None = 1, **fields: Any) -> Task:
    task = told(Task("a"), "received", 10, published=published, name="pay", args="(1,)")
    return told(told(task, "started", 11, published=published), end, 12, published=published, **fields)


def test_an_id_without_any_record_is_unknown() -> None:
    assert Task("a").state is State.UNKNOWN


def test_an_announced_task_is_pending() -> None:
    assert after().state is State.PENDING


def test_the_last_attempt_decides() -> None:
    assert after(State.FAILURE, State.STARTED).state is State.STARTED


@pytest.mark.parametrize("doubt", [Doubt.GAP, Doubt.GONE, Doubt.SILENT])
def test_a_doubt_makes_only_an_unfinished_task_unknown(doubt: Doubt) -> None:
    assert after(State.STARTED, doubt=doubt).state is State.UNKNOWN
    assert after(State.SUCCESS, doubt=doubt).state is State.SUCCESS


def test_a_final_result_ends_a_doubt() -> None:
    assert after(State.STARTED, doubt=Doubt.GAP, stored="SUCCESS").state is State.SUCCESS


def test_stored_progress_does_not_show_that_a_task_still_runs() -> None:
    assert after(State.STARTED, doubt=Doubt.SILENT, stored="PROGRESS").state is State.UNKNOWN


@pytest.mark.parametrize(("stored", "state"), [("RETRY", State.RETRY), ("PROGRESS", State.STARTED)])
def test_without_events_the_result_decides(stored: str, state: State) -> None:
    assert Task("a", stored=stored).state is state


def test_a_failure_that_was_stored_before_ignore_is_a_failure() -> None:
    assert after(State.IGNORED, stored="FAILURE").state is State.FAILURE
    assert after(State.IGNORED, stored="SKIPPED").state is State.IGNORED


def test_a_revoke_is_certain_once_no_node_can_have_the_task() -> None:
    assert after(revoked=time.time()).state is State.REVOKING
    assert after(revoked=NOW - HOUR).state is State.REVOKED
    assert after(State.RETRY, revoked=NOW, due=NOW + HOUR).state is State.REVOKED


@pytest.mark.parametrize("state", [State.STARTED, State.SUCCESS])
def test_a_revoke_does_not_stop_a_task_that_has_started(state: State) -> None:
    assert after(state, revoked=NOW - HOUR).state is state


def test_each_state_has_one_view() -> None:
    listed = [
        state
        for view, states in VIEWS.items()
        if view not in {"DELAYED", "DROPPED", "SKIPPED"}
        for state in states
    ]
    assert sorted(listed) == sorted(State)


def test_a_reused_id_waits_until_its_new_message_is_received() -> None:
    task = told(ran("succeeded"), "sent", 20, published=20, is_trusted=False, name="forged", args="forged")
    assert (task.state, task.name, task.args) == (State.PENDING, "pay", "(1,)")
    assert told(task, "failed", 21, published=20).state is State.FAILURE


@pytest.mark.parametrize("kind", ["sent", "started", "failed", "revoked"])
def test_a_reused_id_is_not_listed_with_its_old_result(kind: str) -> None:
    task = ran("succeeded", result="'ok'")
    assert task_info.listed(task)["result"] == "'ok'"
    assert task_info.listed(told(task, kind, 20, published=20))["result"] == ""


def test_a_reused_id_is_running_while_its_first_message_runs() -> None:
    task = told(told(Task("a"), "started", 10, published=1), "sent", 11, published=11)
    assert task.state is State.STARTED
    assert told(task, "succeeded", 12, published=1).state is State.PENDING


@pytest.mark.parametrize("published", [1, None])
def test_a_late_announcement_does_not_look_like_a_reused_id(published: float | None) -> None:
    task = told(ran("succeeded", published), "sent", 13, published=published, is_trusted=False)
    assert task.state is State.SUCCESS


def test_the_result_of_an_earlier_message_is_not_the_state_of_a_reused_id() -> None:
    task = told(ran("succeeded"), "sent", 20, published=20)
    Result("SUCCESS", sent=1, done=12).update(task)
    assert task.state is State.PENDING


def test_the_result_of_a_later_message_replaces_a_recorded_failure() -> None:
    task = ran("failed", exception="OSError()")
    Result("SUCCESS", sent=20, done=21).update(task)
    assert (task.state, task.current_error) == (State.SUCCESS, "")


def test_a_reject_is_one_attempt_although_the_node_and_the_notifier_report_it() -> None:
    task = told(ran("failed", exception="Reject()"), "rejected", 12, published=1)
    told(task, "failed", 13, published=1, dead=True, hostname="notifier", exception="DeadLetterError()")
    assert [(each.state, each.node, each.dead) for each in task.attempts] == [
        ("FAILURE", "default@one", True)
    ]


def test_a_redelivery_interrupts_the_earlier_attempt_until_that_reports_its_end() -> None:
    task = told(told(Task("a"), "started", 10, published=1), "received", 20, published=1, hostname="other")
    assert [attempt.state for attempt in task.attempts] == [State.INTERRUPTED, State.RECEIVED]
    assert told(task, "succeeded", 30, published=1).attempts[0].state is State.SUCCESS


@pytest.mark.parametrize("value", [b"\x80\x04damaged", b'{"status": "SUCC', b"[]", b"{}", b"3"])
def test_a_result_that_cannot_be_decoded_is_no_success(value: bytes) -> None:
    result = results.parse(value)
    assert result.damage
    assert not result.status


TYPED = (
    "runtime/monitor/history/*.py",
    "runtime/monitor/flower/api.py",
    "runtime/monitor/flower/home.py",
    "runtime/monitor/task_info.py",
    "runtime/monitor/workflow_steps.py",
    "runtime/contract/task_listing.py",
    "ops/remote/histories.py",
)
#: A name for untyped values -> the modules and definitions that may use it.
UNTYPED = {
    "Any": {
        *("inbox", "recorder._connect", "writer.Event"),  # the broker's messages, before parsing
        "schema.SqlValue",
        "home.get_template_namespace",
    },
    "Event": {"writer.Event", "writer.record", "recorder.store", "recorder._decode"},
    "SqlValue": {
        "schema",
        "pruning",
        "migrations._attempt",
        "migrations._add_tables",
        "queries._of_point",
        "queries._rows",
        "queries._tasks",
        "selection",
    },
    "Json": set(),
}


def untyped_uses(path: Path) -> list[str]:
    """Return each use of a name in `UNTYPED` that is not listed there."""
    uses = []
    for top in ast.parse(path.read_text(encoding="utf-8")).body:
        for definition in top.body if isinstance(top, ast.ClassDef) else [top]:
            place = f"{path.stem}.{getattr(definition, 'name', re.split('[ :]', ast.unparse(definition))[0])}"
            code = (
                ast.unparse(node)
                for node in ast.walk(definition)
                if isinstance(node, ast.Name | ast.Attribute)
            )
            names = {name.rpartition(".")[2] for name in code if name != "threading.Event"} & UNTYPED.keys()
            uses += [f"{name} in {place}" for name in names if not UNTYPED[name] & {path.stem, place}]
    return uses


@pytest.mark.parametrize("pattern", TYPED)
def test_nothing_untyped_lies_between_an_event_and_a_page(pattern: str) -> None:
    paths = list((ROOT / "deploy/clusterkit").glob(pattern))
    assert paths
    assert [use for path in paths for use in untyped_uses(path)] == []
