"""How findings are ordered, and listed under their causes."""

from dataclasses import dataclass

import pytest

from clusterkit.runtime.errors import ClusterkitError
from clusterkit.runtime.monitor.catalogue import ENTRIES, Facts, Finding, Severity, diagnose
from clusterkit.runtime.monitor.catalogue.model import ALL, Area, Entry
from clusterkit.runtime.monitor.catalogue.setup import Setup
from clusterkit.runtime.remedies import Manual

WAIT = Manual("wait")


@pytest.fixture
def found(monkeypatch):
    def make(name, *subjects, area=Area.QUEUES, remedy=WAIT, host="", affects=(), **fields):
        findings = [Finding(f"{name} {subject}", remedy, subject, host, affects) for subject in subjects]
        monkeypatch.setitem(ENTRIES, name, Entry(name, area, "", lambda _: findings, **fields))
        return ENTRIES[name]

    return make


def tree(*entries):
    return [(each.what, [symptom.what for symptom in each.symptoms]) for each in diagnose(Facts(), entries)]


def test_a_cause_explains_only_the_symptoms_that_it_affects(found):
    assert tree(
        found("idle", "io", "cpu"),
        found("silent", "io@h1", host="h1", affects=("io",), explains=("idle",)),
        found("dead", "h1", area=Area.HOSTS, explains=("silent",)),
    ) == [("dead h1", ["idle io", "silent io@h1"]), ("idle cpu", [])]


def test_a_remark_hides_no_problem(found):
    remark = found("slow", "", affects=ALL, explains=("idle",), severity=Severity.REMARK)
    assert tree(remark, found("idle", "io")) == [("idle io", []), ("slow ", [])]


def test_findings_that_explain_each_other_are_still_reported(found):
    assert tree(found("a", "x", explains=("b",)), found("b", "x", explains=("a",))) == [("b x", ["a x"])]


def test_a_repair_comes_first(found):
    entries = found("dead", "h1", area=Area.HOSTS), found("waits", "h2", remedy=Setup().repair())
    assert [what for what, _ in tree(*entries)] == ["waits h2", "dead h1"]


def test_an_unexplained_symptom_says_that_its_cause_is_unknown(found):
    (finding,) = diagnose(Facts(), [found("idle", "io", is_symptom=True)])
    assert str(finding) == "idle io: cause unknown; wait"


def test_a_cause_blocks_maintenance_if_its_symptom_does(found):
    (finding,) = diagnose(Facts(), [found("bug", "x", explains=("idle",), blocks=False), found("idle", "x")])
    assert finding.blocks


def test_an_unknown_fact_gives_no_finding():
    @dataclass
    class Disk:
        has_room: bool

    entry = Entry(
        "full", Area.HOSTS, "", lambda facts: [] if facts[Disk].has_room else [Finding("full", WAIT)]
    )
    assert not entry.find(Facts(None))
    assert entry.find(Facts(Disk(has_room=False)))


@pytest.mark.parametrize("severity", [Severity.PROBLEM, Severity.REMARK])
def test_an_entry_that_raises_becomes_a_finding_and_hides_no_other(found, severity):
    def condition(_):
        yield Finding("first", WAIT)
        raise KeyError("hunter2")

    faulty = Entry("faulty", Area.HOSTS, "", condition, severity)
    findings = {finding.id: finding for finding in diagnose(Facts(), [faulty, found("idle", "io")])}
    assert findings.keys() == {"faulty", "check-failed", "idle"}
    failure = findings["check-failed"]
    assert (failure.subject, failure.severity) == ("faulty", severity)
    assert "KeyError in test_diagnosis.py" in failure.what
    assert "hunter2" not in str(failure)


def test_an_error_carries_its_remedy_as_data():
    error = ClusterkitError("no", next_step=Setup(option=("--cluster", "my lab")).run("host drain", "h4"))
    assert error.remedy.arguments == ("clusterkit", "host", "drain", "h4", "--cluster", "my lab")
    assert error.next_step == "clusterkit host drain h4 --cluster 'my lab'"
