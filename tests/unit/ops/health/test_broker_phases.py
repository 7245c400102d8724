"""The status names the cause that a broker's own phase reveals."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from clusterkit.ops.health import services
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.runtime.monitor.broker_phase import Phase
from clusterkit.runtime.monitor.catalogue import Facts, diagnose
from clusterkit.runtime.monitor.catalogue.broker_phases import Phases, broker_booting
from clusterkit.runtime.monitor.catalogue.observations import Brokers, Unreachable
from clusterkit.runtime.monitor.catalogue.setup import Setup

HOSTS = ("h1", "h2", "h3")
SETUP = Setup(option=("--cluster", "lab"), broker_hosts={f"rabbit@{host}": host for host in HOSTS})
BOOTING, WAITING, PAUSED, STOPPED, SERVING, UNKNOWN = Phase


@pytest.mark.parametrize(
    ("record", "phase"),
    [
        ("phase=1799000000 waiting for peers\r\n", WAITING),
        ("phase=1798999000 serving\r\n", UNKNOWN),
        ("", UNKNOWN),
    ],
    ids=["recent", "old", "none"],
)
def test_a_phase_counts_only_while_it_is_recent(inventory, record, phase):
    outcome = Outcome({Task.QUERY_UNITS: {"h1": {"stdout": f"{record}now=1799000009\r\n"}}})
    assert Phases({"h1": phase}) in services.of_systemd(inventory.load(), outcome).observed


@pytest.mark.parametrize(
    ("error", "expected"),
    [("Read-only file system", "disk-read-only"), ("Permission denied", "broker-database-stopped")],
)
def test_a_read_only_disk_is_the_cause_of_a_stopped_database(inventory, error, expected):
    output = f"phase=1799000000 {STOPPED}\r\ntouch: setting times of '/opt/x': {error}\r\nnow=1799000009\r\n"
    hosts = services.of_systemd(inventory.load(), Outcome({Task.QUERY_UNITS: {"h1": {"stdout": output}}}))
    assert [finding.id for finding in diagnose(Facts(SETUP, *hosts.observed))] == [expected]


def findings(*phases, other=None):
    return diagnose(Facts(SETUP, Phases(dict(zip(HOSTS, phases, strict=True))), other))


def test_a_waiting_majority_is_the_cause_of_an_unreachable_broker():
    (finding,) = findings(WAITING, WAITING, UNKNOWN, other=Unreachable({"brokers": "connection refused"}))
    assert finding.id == "brokers-waiting"
    assert finding.remedy.arguments == ("clusterkit", "repair", "--yes", "--cluster", "lab")


@pytest.mark.parametrize(
    ("phases", "expected"),
    [
        ((SERVING, SERVING, UNKNOWN), []),
        ((SERVING, SERVING, PAUSED), ["broker-paused"]),
        ((SERVING, STOPPED, SERVING), ["broker-database-stopped"]),
        ((WAITING, UNKNOWN, UNKNOWN), ["broker-lacks-peers"]),
        ((WAITING, WAITING, WAITING), ["broker-lacks-peers"] * 3),
        ((WAITING, WAITING, BOOTING), ["broker-lacks-peers"] * 2 + ["broker-booting"]),
    ],
)
def test_look_alikes_get_no_repair(phases, expected):
    assert [finding.id for finding in findings(*phases)] == expected


def test_a_broker_that_the_cluster_lists_as_running_has_finished_its_boot():
    facts = Facts(SETUP, Phases({"h1": BOOTING}), Brokers((SimpleNamespace(name="rabbit@h1", running=True),)))
    assert broker_booting.find(facts) == []
