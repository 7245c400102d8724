"""The incidents and repairs in "What happened"."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from clusterkit.runtime.contract.actions import Entry, Outcome
from clusterkit.runtime.monitor.catalogue import ENTRIES, Finding
from clusterkit.runtime.monitor.flower import timeline
from clusterkit.runtime.monitor.flower.incidents import Incidents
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
