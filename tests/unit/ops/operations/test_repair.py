"""`clusterkit repair`: the steps that the brokers' answers call for, and the rounds that do them."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from clusterkit.ops.common.errors import ClusterUnhealthyError, DeployError
from clusterkit.ops.operations.repair import brokers, repair
from clusterkit.ops.operations.repair.step import Step
from clusterkit.ops.state import audit
from clusterkit.runtime.contract.broker_phase import FORCE_LOAD, QUERY, RESTART
from clusterkit.runtime.errors import BadInputError
from tests.support.fakes.brokerphases import output, waiting
from tests.unit.ops.conftest import HOSTS

MAJORITY = {"h1": waiting("h1", "h1 h2"), "h2": waiting("h2", "h1 h2")}
SERVING = {host: output(host, "serving") for host in ("h1", "h2", "h3")}


@pytest.fixture
def cluster(inventory):
    inventory.hosts(HOSTS.replace("brokers: {hosts: {h1: }}", "brokers: {hosts: {h1: , h2: , h3: }}"))
    return inventory.load()


@pytest.fixture
def hosts(monkeypatch):
    """Each host gives its item of `answers`, or refuses SSH if it has none. After an action, all serve."""

    def evaluate(_, names, expression):
        if expression != QUERY:
            fake.actions.append((*names, expression))
            fake.answers = {host: SERVING[host] for host in fake.answers}
        return {host: fake.answers[host] for host in names if host in fake.answers}

    fake = Mock(answers={}, actions=[])
    monkeypatch.setattr(brokers, "_evaluate", evaluate)
    monkeypatch.setattr(brokers, "_SETTLE_TIMEOUT", 0)
    monkeypatch.setattr(repair, "REPAIRS", (brokers.diagnose,))
    return fake


def run(cluster, *, accept_loss=False):
    return repair.run(lambda: brokers.diagnose(cluster), lambda _: None, accept_loss=accept_loss)


@pytest.mark.parametrize(
    ("answers", "chosen"),
    [
        (MAJORITY, "h1"),
        (MAJORITY | {"h2": waiting("h2", "h1 h2", peers="h2 h3")}, "h2"),
        ({host: waiting(host, "h1 h2", uptime=130) for host in MAJORITY} | {"h3": ""}, "h1"),
    ],
    ids=["all stopped at once", "h2 has outlived h1", "the third broker does not start"],
)
def test_boots_a_majority_from_the_broker_that_ran_longest(cluster, hosts, answers, chosen):
    hosts.answers = answers
    outcome = run(cluster)
    assert hosts.actions == [(chosen, FORCE_LOAD)]
    assert ([step.id for step in outcome.repaired], outcome.remaining) == (["brokers-waiting"], ())
    assert run(cluster) == repair.Outcome((), ())


@pytest.mark.parametrize(
    ("answers", "remaining"),
    [
        (SERVING, []),
        (SERVING | {"h3": output("h3", "paused", connected="h3")}, ["broker-paused"]),
        (MAJORITY | {"h3": waiting("h3", "h3")}, ["brokers-waiting"]),
        (MAJORITY | {"h3": ""}, ["brokers-waiting"]),
        ({"h1": waiting("h1", "h1"), "h2": waiting("h2", "h2")}, ["broker-lacks-peers"] * 2),
        (SERVING | {"h3": output("h3", "booting")}, ["broker-booting"]),
        (SERVING | {"h3": output("h3", "database stopped", full=True)}, ["broker-database-stopped"]),
        (SERVING | {"h3": output("h3", "database stopped")[:60]}, []),
    ],
    ids=["healthy", "partition", "partition at boot", "slow host", "alone", "booting", "full", "cut short"],
)
def test_look_alikes_cause_no_action(cluster, hosts, answers, remaining):
    hosts.answers = answers
    assert [step.id for step in run(cluster, accept_loss=True).remaining] == remaining
    assert hosts.actions == []


def test_a_boot_without_proof_needs_the_operator_to_accept_a_loss(cluster, hosts):
    hosts.answers = {
        "h1": waiting("h1", "h1 h2", peers="h1 h3", since=100),
        "h2": waiting("h2", "h1 h2", peers="h2 h3", since=200),
    }
    with pytest.raises(ClusterUnhealthyError, match="repair --accept-loss"):
        repair.repair(cluster, Mock(), Mock())
    assert hosts.actions == []
    repair.repair(cluster, Mock(), Mock(), accept_loss=True)
    assert hosts.actions == [("h2", FORCE_LOAD)]
    assert [(entry.outcome, entry.hosts) for entry in audit.entries(cluster, 2)] == [
        ("failed", []),
        ("ok", ["h2"]),
    ]


def test_a_repair_that_starts_during_the_boot_waits_for_its_outcome(cluster, hosts, monkeypatch):
    hosts.answers = {"h1": waiting("h1", "h1"), "h2": output("h2", "booting")}
    monkeypatch.setattr(brokers, "_SETTLE_TIMEOUT", 90)
    clock = Mock(monotonic=lambda: 0, sleep=lambda _: setattr(hosts, "answers", MAJORITY))
    monkeypatch.setattr(brokers, "time", clock)
    assert run(cluster).remaining == ()
    assert hosts.actions == [("h1", FORCE_LOAD)]


def test_nothing_is_forced_if_the_lost_broker_returns_during_the_confirmation(cluster, hosts):
    hosts.answers = MAJORITY
    repair.run(
        lambda: brokers.diagnose(cluster), lambda _: setattr(hosts, "answers", SERVING), accept_loss=False
    )
    assert hosts.actions == []


def test_nothing_is_done_without_a_confirmation(cluster, hosts):
    hosts.answers = MAJORITY
    with pytest.raises(BadInputError):
        repair.repair(cluster, Mock(side_effect=BadInputError("no")), Mock())
    assert hosts.actions == []


def test_restarts_a_broker_whose_database_has_stopped(cluster, hosts):
    hosts.answers = SERVING | {"h3": output("h3", "database stopped")}
    assert run(cluster).remaining == ()
    assert hosts.actions == [("h3", RESTART)]


def test_a_failed_step_is_not_repeated_and_does_not_stop_the_others():
    failing = Step("first", "cause", "action", fail := Mock(side_effect=DeployError("no")))
    other, uncovered = (Step(name, "cause", "action", Mock()) for name in ("second", "third"))
    diagnose, confirm = Mock(side_effect=[[failing, other], [failing, uncovered], [failing]]), Mock()
    outcome = repair.run(diagnose, confirm, accept_loss=False)
    assert (outcome.repaired, outcome.remaining, fail.call_count) == ((other, uncovered), (failing,), 1)
    assert [call.args[0] for call in confirm.call_args_list] == [[failing, other], [uncovered]]
    assert outcome.to_json()["errors"] == ["no"]
