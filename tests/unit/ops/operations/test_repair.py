"""`clusterkit repair`: the steps that the brokers' answers call for, and the rounds that do them."""

from __future__ import annotations

import shlex
import sys
import time
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from clusterkit.ops.common.errors import ClusterUnhealthyError, DeployError
from clusterkit.ops.health import deployments
from clusterkit.ops.operations.repair import brokers, lost_actions, repair
from clusterkit.ops.operations.repair.step import Step
from clusterkit.ops.state import audit, lock
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError, InterruptedByUserError
from clusterkit.runtime.monitor.broker_phase import FORCE_LOAD, QUERY, RESTART
from clusterkit.runtime.monitor.catalogue import ENTRIES, Finding
from clusterkit.runtime.remedies import Manual
from tests.support.fakes.brokerphases import output, waiting
from tests.unit.docs.test_documented_commands import parse
from tests.unit.ops.conftest import HOSTS

MAJORITY = {"h1": waiting("h1", "h1 h2"), "h2": waiting("h2", "h1 h2")}
SERVING = {host: output(host, "serving") for host in ("h1", "h2", "h3")}


@pytest.fixture
def cluster(inventory):
    inventory.hosts(HOSTS.replace("brokers: {hosts: {h1: }}", "brokers: {hosts: {h1: , h2: , h3: }}"))
    return inventory.load()


def status(*ids):
    findings = [Finding(name, Manual("act"), entry=ENTRIES[name]) for name in ids]
    return Mock(findings=findings, problems=tuple(map(str, findings)))


@pytest.fixture(autouse=True)
def status_of(monkeypatch):
    monkeypatch.setattr(repair.checks, "status_of", query := Mock(return_value=status()))
    monkeypatch.setattr(repair.reachability, "check", Mock())
    monkeypatch.setattr(repair, "_POLL_INTERVAL", 0)
    return query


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
    monkeypatch.setattr(repair, "REPAIRS", (brokers.plan,))
    return fake


def run(cluster, *, accept_loss=False):
    return [*repair.run(lambda: brokers.plan(cluster), lambda _: None, accept_loss=accept_loss)][-1]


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
    assert [(entry.outcome, entry.hosts) for entry in audit.entries(cluster, 0)] == [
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
    repair.repair(cluster, lambda _: setattr(hosts, "answers", SERVING), Mock())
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
    failing = Step(Finding("first", Manual("act")), "action", fail := Mock(side_effect=DeployError("no")))
    other, uncovered = (Step(Finding(name, Manual("act")), "action", Mock()) for name in ("second", "third"))
    plan, confirm = Mock(side_effect=[[failing, other], [failing, uncovered], [failing]]), Mock()
    *_, outcome = repair.run(plan, confirm, accept_loss=False)
    assert (outcome.repaired, outcome.remaining, fail.call_count) == ((other, uncovered), (failing,), 1)
    assert [call.args[0] for call in confirm.call_args_list] == [[failing, other], [uncovered]]
    assert outcome.to_json()["errors"] == ["no"]


@pytest.mark.parametrize(
    ("answers", "statuses", "result"),
    [
        (SERVING, [status("store-unreachable")], "refused"),
        (SERVING, [ClusterUnreachableError("no route")], "refused"),
        (MAJORITY, [status("host-unreachable", "node-silent")], "partly done"),
    ],
    ids=["no repair applies", "the status fails", "a host stays down"],
)
def test_fails_while_any_problem_remains(cluster, hosts, answers, statuses, result):
    hosts.answers, repair.checks.status_of.side_effect, show = answers, statuses, Mock()
    with pytest.raises(ClusterUnhealthyError, match="still has"):
        repair.repair(cluster, Mock(), show)
    assert show.call_args.args[0].to_json()["problems"]
    (entry,) = audit.entries(cluster, 1)
    assert (entry.code, entry.result) == (7, result)


def test_waits_for_the_other_services_to_reconnect_after_a_repair(cluster, hosts, status_of):
    hosts.answers, status_of.side_effect = MAJORITY, [status("node-silent"), status()]
    repair.repair(cluster, Mock(), Mock())
    (entry,) = audit.entries(cluster, 1)
    assert (entry.result, entry.message) == ("done", "Repaired: the brokers on h1, h2 serve again.")


@pytest.mark.parametrize(("command", "is_locked"), [("repair", False), ("up", True)])
def test_its_own_lock_hides_no_unfinished_deployment(cluster, monkeypatch, command, is_locked):
    monkeypatch.setattr(sys, "argv", ["clusterkit", "cluster", command])
    with lock.cluster_lock(cluster):
        assert deployments.observe(cluster).is_locked == is_locked


def log(cluster, command, verb="", subject="", **fields):
    since = datetime.fromtimestamp(time.time() - fields.pop("days", 0) * 86_400, UTC).isoformat()
    fields = {"verb": verb, "subject": subject, "result": "done" if verb else ""} | fields
    audit.write(cluster, audit.AuditEntry(since, "ann", 1, command, "ok", 0, id=since, **fields))


def repeats(cluster):
    commands = lost_actions.commands(cluster)
    for command in commands:
        parse(shlex.split(command)[1:], complete=True)
    return [command.removeprefix("clusterkit ").removesuffix(" --cluster test") for command in commands]


def test_lists_the_pauses_that_have_not_ended(cluster):
    log(cluster, "queue pause default --reason earlier", "pause", "default")
    log(cluster, "cluster destroy --yes")
    log(cluster, "queue pause io --reason old", "pause", "io")
    log(cluster, "page: queue resume io", "resume", "io")
    log(cluster, "queue pause io --reason refused", "pause", "io", result="refused")
    log(cluster, "queue pause removed --reason gone", "pause", "removed")
    log(cluster, "queue pause -c test '--reason=the $API; is down' cpu", "pause", "cpu")
    log(cluster, "page: queue pause cpu --reason second", "pause", "cpu", result="already so")
    assert repeats(cluster) == ["queue pause cpu --reason 'the $API; is down'"]


@pytest.mark.parametrize(
    ("command", "selection"),
    [
        ("task revoke a1 b2 --cluster lab --yes", "a1 b2"),
        ("task revoke --cluster=lab --terminate a1", "a1"),
        ("page: revoke task a1", "a1"),
        ("task revoke --job=prices -y", "--job prices"),
        ("page: task revoke --job prices count=7", "--job prices"),
        ("task revoke --job prices --state waiting", ""),
        ("task revoke --task shop.remind", ""),
        ("page: revoke task count=500", ""),
    ],
)
def test_repeats_a_revoke_only_if_it_selects_the_same_tasks(cluster, command, selection):
    log(cluster, command, "revoke")
    assert repeats(cluster) == ([f"task revoke {selection} --yes"] if selection else [])


def test_an_old_revoke_matters_only_while_a_queue_is_paused(cluster):
    log(cluster, "task revoke a1", "revoke", days=30)
    assert repeats(cluster) == []
    log(cluster, "queue pause io --reason why", "pause", "io", days=29)
    assert repeats(cluster) == ["queue pause io --reason why", "task revoke a1 --yes"]


@pytest.mark.parametrize(
    ("failure", "answers"),
    [
        (ClusterUnhealthyError("no master after 180 s"), [None, None]),
        (KeyboardInterrupt(), [None]),
        (None, [None, InterruptedByUserError("declined")]),
    ],
    ids=["the wait times out", "Ctrl-C", "the next step is declined"],
)
def test_records_a_possible_loss_first_and_lists_it_until_a_repair_succeeds(
    cluster, monkeypatch, failure, answers
):
    def promote():
        (entry,) = audit.entries(cluster, 1)
        assert (entry.outcome, "May have lost: the pauses." in entry.message) == ("started", True)
        if failure:
            raise failure

    def listed():
        return [command.split()[1:4] for command in on_steps.call_args.args[0].repeat or ()]

    log(cluster, "queue pause io --reason why", "pause", "io")
    (finding,) = status("store-master-lost").findings
    plans = [[Step(finding, "promote", promote, "the pauses")], [Step(finding, "other", Mock())]]
    monkeypatch.setattr(repair, "REPAIRS", (lambda _: plans.pop(0) if plans else [],))
    on_steps = Mock()
    with pytest.raises((ClusterUnhealthyError, InterruptedByUserError, KeyboardInterrupt)):
        repair.repair(cluster, Mock(side_effect=answers), Mock(), accept_loss=True, on_steps=on_steps)
    assert listed() == [["queue", "pause", "io"]]
    assert "May have lost: the pauses." in audit.entries(cluster, 1)[0].message

    plans.clear()
    for expected in ([["queue", "pause", "io"]], []):
        repair.repair(cluster, Mock(), Mock(), on_steps=on_steps)
        assert listed() == expected
