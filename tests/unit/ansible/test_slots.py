"""Tests for choosing a service's slot, including after an interrupted run."""

from __future__ import annotations

import pytest
from ansible.module_utils.clusterkit_slots import (
    ACTIVE,
    NEW,
    RETIRED,
    Member,
    base,
    decide,
    named,
    slot,
)


def member(
    name: str, mark: str = ACTIVE, *, running: bool = True, alive: bool = True, current: bool = True
) -> Member:
    return Member(name, mark, running=running, alive=alive, current=current)


def old(name: str, mark: str = ACTIVE) -> Member:
    return member(name, mark, current=False)


def stopping(name: str) -> Member:
    return member(name, RETIRED, running=False, current=False)


def stopped(name: str, mark: str = RETIRED) -> Member:
    return member(name, mark, running=False, alive=False)


@pytest.mark.parametrize(
    ("members", "place"),
    [
        pytest.param([], ("w", ""), id="the first one runs in the first slot"),
        pytest.param([member("w")], ("w", ""), id="what is as wanted stays"),
        pytest.param([old("w")], ("w.b", "w"), id="what changed is handed over"),
        pytest.param([old("w.b")], ("w", "w.b"), id="and back to the first slot"),
        pytest.param([old("w.b"), stopping("w")], ("w.c", "w.b"), id="but not while that slot is stopping"),
        pytest.param([member("w.b"), stopping("w")], ("w.b", ""), id="a stopping service is left alone"),
        pytest.param([old("w.b"), stopped("w")], ("w", "w.b"), id="a stopped service's slot is free at once"),
        pytest.param([stopped("w.b", ACTIVE)], ("w.b", ""), id="what was stopped starts where it was"),
        pytest.param(
            [old("w"), member("w.b", NEW)], ("w.b", "w"), id="interrupted before it took over, it goes on"
        ),
        pytest.param(
            [old("w"), old("w.b", NEW)], ("w.c", "w"), id="but not if something else is wanted by now"
        ),
        pytest.param([member("w"), member("w.b", NEW)], ("w", ""), id="nor if nothing is to change any more"),
        pytest.param([old("w"), member("w.b")], ("w.b", ""), id="interrupted between the two marks"),
    ],
)
def test_chooses_slot(members: list[Member], place: tuple[str, str]) -> None:
    assert decide("w", members) == place


def test_resolves_service_name_to_its_active_slot() -> None:
    marks = {"worker-cpu": RETIRED, "worker-cpu.b": ACTIVE, "flower": ""}
    assert named(["worker-cpu"], marks) == ["worker-cpu.b"]
    assert named(["worker-cpu.b", "worker-cpu"], marks) == ["worker-cpu.b"]
    assert named([], marks) == ["worker-cpu.b", "flower"]
    with pytest.raises(
        ValueError, match="there is no service worker-io; available services: flower, worker-cpu"
    ):
        named(["worker-io"], marks)


def test_splits_name_into_service_and_slot() -> None:
    assert (base("worker-cpu.b"), slot("worker-cpu.b")) == ("worker-cpu", ".b")
    assert (base("worker-cpu"), slot("worker-cpu")) == ("worker-cpu", "")
