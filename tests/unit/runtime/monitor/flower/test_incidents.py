"""The incidents and repairs in "What happened"."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from clusterkit.runtime.contract.actions import Entry, Outcome
from clusterkit.runtime.contract.counters import Report
from clusterkit.runtime.monitor.catalogue import ENTRIES, Finding
from clusterkit.runtime.monitor.flower import timeline
from clusterkit.runtime.monitor.flower.incidents import Excuses, Incidents
from clusterkit.runtime.remedies import Manual

DOWN = Finding("worker node io@h1 is down", Manual("start it"), "io@h1", entry=ENTRIES["node-silent"])
PAUSED = Finding("queue io is paused", Manual("resume it"), "io", entry=ENTRIES["queue-paused"])


def listed(incidents, since=0):
    return [
        (event["label"], event["time"], event["until"])
        for event in timeline.of_incidents(incidents.since(since))
    ]


def test_an_incident_lasts_from_its_first_finding_to_its_last(tmp_path):
    incidents = Incidents(tmp_path / "file")
    incidents.note([DOWN], 10)
    incidents.note([replace(DOWN, what="other words"), PAUSED], 90)
    incidents.note([PAUSED], 100)
    assert listed(incidents) == [("Outage", 10, 90), ("Pause", 90, None)]
    assert listed(incidents, since=95) == [("Pause", 90, None)]


@pytest.mark.parametrize(
    ("again", "expected"), [(60, [("Outage", 10, None)]), (900, [("Outage", 10, 10), ("Outage", 900, None)])]
)
def test_only_a_short_break_of_flower_continues_an_incident(tmp_path, again, expected):
    Incidents(tmp_path / "file").note([DOWN], 10)
    restarted = Incidents(tmp_path / "file")
    restarted.note([DOWN], again)
    assert listed(restarted) == expected


def test_each_pause_is_an_incident_of_its_own(tmp_path):
    incidents = Incidents(tmp_path / "file")
    for now, who in ((10, "ann"), (20, "bob"), (30, "bob")):
        incidents.note([replace(PAUSED, what=f"paused by {who}", seen=str(now))], now)
    assert [(each.what[-3:], goes_on) for each, goes_on in incidents.since(0)] == [
        ("ann", False),
        ("bob", False),
        ("bob", True),
    ]


def test_a_silent_node_that_turns_out_dead_is_one_outage(tmp_path):
    incidents = Incidents(tmp_path / "file")
    incidents.note([replace(DOWN, entry=ENTRIES["node-without-heartbeat"])], 10)
    for now in (60, 120):
        incidents.note([DOWN], now)
    incidents.note([], 130)
    assert listed(incidents) == [("Outage", 10, 120)]


def test_a_healed_crash_is_listed_once(tmp_path):
    report = Report("prefork", "r1", 1, 0, ("io",), final=False, tasks={}, started=50)
    for now in (60, 70):  # Flower restarts in between
        incidents = Incidents(tmp_path / "file")
        incidents.note_crashes({"io@h1": replace(report, restarts=1), "cpu@h1": report}, now)
    assert listed(incidents) == [("Crash", 50, 50)]


def test_a_planned_change_excuses_only_a_new_problem_and_only_for_a_minute():
    excuses, old = Excuses(), replace(DOWN, subject="cpu@h1")
    assert excuses.apply([old], 0) == [old]
    excuses.is_planned = True
    *others, remark = excuses.apply([old, DOWN, PAUSED], 10)
    assert (others, remark.id, remark.severity) == ([old, PAUSED], "planned-change", "remark")
    assert excuses.apply([DOWN], 70) == [DOWN]
    assert excuses.apply([old], 80) != [old]
    excuses.is_planned = False
    assert excuses.apply([old], 90) == [old]


def test_keeps_the_latest_incidents_and_those_that_go_on(tmp_path, monkeypatch):
    monkeypatch.setattr("clusterkit.runtime.monitor.flower.incidents._KEPT", 3)
    incidents = Incidents(tmp_path / "file")
    for number in range(9):
        incidents.note([PAUSED, replace(DOWN, subject=str(number))], number)
    assert sorted(listed(incidents)) == [("Outage", 7, 7), ("Outage", 8, None), ("Pause", 0, None)]


@pytest.mark.parametrize(("stored", "is_replaced"), [("{", True), ('{"format": 99}', False)])
def test_a_damaged_file_is_replaced_and_a_newer_one_is_left(tmp_path, stored, is_replaced):
    (path := tmp_path / "file").write_text(stored)
    incidents = Incidents(path)
    incidents.note([DOWN], 10)
    assert listed(incidents) == [("Outage", 10, None)]
    assert ("incidents" in json.loads(path.read_text())) is is_replaced


def test_lists_repairs_without_the_name_of_the_operator():
    repair = Entry("1", 50, "ann", ("repair",), "repair", message="Promoted the replica on h2.", seconds=5)
    others = [
        replace(repair, verb="retry"),
        replace(repair, started=1),
        replace(repair, outcome=Outcome.ALREADY),
    ]
    (event,) = timeline.of_repairs([repair, *others], since=10)
    assert (event["time"], event["until"], event["what"]) == (50, 55, "Promoted the replica on h2.")
    assert "ann" not in str(event)
