"""The record of a delivery, and its form in an event."""

from __future__ import annotations

import json
from dataclasses import fields
from typing import Any

import pytest
from celery import Celery, chord

from clusterkit.runtime.contract import attempts
from clusterkit.runtime.contract.attempts import Attempt, Link, State

WHY = "Deferred: this node does not have add"
FULL = Attempt(
    State.FAILURE,
    node="a@host",
    release="r1",
    retries=2,
    redelivered=True,
    sent=1.0,
    started=2.0,
    ended=9.0,
    waited=1.0,
    runtime=7.0,
    cpu=0.0,
    memory=4096,
    due=12.0,
    error="KeyError('x')",
    detail="killed",
    dead=True,
    discarded=True,
    links=(Link("chord", "c", position=0), Link("task", "t", "add")),
)


def test_an_attempt_survives_its_event() -> None:
    assert [field.name for field in fields(FULL) if getattr(FULL, field.name) is None] == ["received"]
    event = json.loads(json.dumps({"type": "task-failed", "hostname": "other", **FULL.to_event()}))
    assert Attempt.from_event(event, 9.0) == FULL


@pytest.mark.parametrize(
    ("kind", "added", "expected"),
    [
        ("received", {"retries": 1}, Attempt(State.RECEIVED, "a", retries=1, received=5)),
        ("started", {"published": 1}, Attempt(State.STARTED, "a", sent=1, started=5)),
        ("succeeded", {"runtime": 2}, Attempt(State.SUCCESS, "a", ended=5, runtime=2)),
        ("failed", {"exception": "E()"}, Attempt(State.FAILURE, "a", ended=5, error="E()")),
        ("rejected", {"requeue": False}, Attempt(State.FAILURE, "a", ended=5, dead=True)),
        ("rejected", {"requeue": True}, Attempt(State.REQUEUED, "a", ended=5)),
        ("rejected", {"requeue": True, "due": 7}, Attempt(State.REQUEUED, "a", ended=5, due=7)),
        ("rejected", {"requeue": True, "detail": WHY}, Attempt(State.DEFERRED, "a", ended=5, detail=WHY)),
        ("ignored", {"replaced": True}, Attempt(State.REPLACED, "a", ended=5)),
        ("retried", {"attempt": {"version": 2, "state": "SUCCESS"}}, Attempt(State.RETRY, "a", ended=5)),
        ("rejected", {"attempt": None}, None),
        ("sent", {}, None),
    ],
)
def test_reads_events_of_other_versions(kind: str, added: dict[str, Any], expected: Attempt | None) -> None:
    assert Attempt.from_event({"type": f"task-{kind}", "hostname": "a", **added}, 5) == expected


@pytest.mark.parametrize("value", [[[]], {"a": 1}, -1, float("nan"), [[[], 1, 2, 3, 4]]])
def test_drops_invalid_values(value: Any) -> None:
    own = dict.fromkeys([field.name for field in fields(Attempt)], value) | {"version": attempts.VERSION}
    assert Attempt.from_event({"type": "task-failed", "attempt": own}, 5) == Attempt(State.FAILURE, ended=5)


def test_links_lead_through_a_chain_and_a_chord() -> None:
    app = Celery(set_as_current=False)
    first, body, last = (app.signature(name, task_id=name) for name in ("first", "body", "last"))
    middle = chord([app.signature("member"), app.signature("member")], body)
    middle.freeze()
    embed = json.loads(json.dumps({"chain": [middle, first], "chord": last}))
    assert attempts.links_of({"group": "outer", "group_index": 3}, embed) == (
        Link("chord", "outer", position=3),
        Link("task", "first", "first"),
        Link("chord", middle.tasks.id, size=2),
        Link("task", "body", "body"),
        Link("task", "last", "last"),
    )


def test_links_are_limited_and_stop_at_a_malformed_step() -> None:
    step = {"task": "add", "options": {"task_id": "id"}}
    assert len(attempts.links_of({}, {"chain": [step] * 100})) == attempts.MAX_STEPS + 1
    assert attempts.links_of({}, {"chain": [step, {"task": 1}, step]}) == (Link("task", "id", "add"),)
    assert attempts.links_of({}, None) == ()
