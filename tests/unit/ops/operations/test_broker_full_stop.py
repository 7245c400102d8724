"""Full-stop broker upgrades: preconditions, verification and resuming."""

from __future__ import annotations

from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.common.errors import ClusterUnhealthyError, DeployError, PreflightError
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.broker import broker_full_stop, broker_versions, brokers
from clusterkit.ops.remote import playbook
from clusterkit.ops.state import audit
from clusterkit.ops.state.audit import AuditEntry
from clusterkit.ops.state.records.broker_upgrade import BrokerUpgrade, Holdings
from tests.unit.ops.operations.test_broker_versions import offer
from tests.unit.ops.operations.test_playbook_variables import QUIET, Handed, cluster, handed

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.remote.playbook import Outcome
    from clusterkit.ops.state.audit import Result

__all__ = ["cluster", "handed"]
HELD = Holdings(("queue cpu", "user worker"), {"cpu": 3, "io": 0, "celery_delayed_3": 1})
WANTED = BrokerUpgrade("4.0.5", "4.3.6-1", release="forky")


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        (HELD, []),
        (Holdings(("user worker", "queue cpu", "queue new"), {"cpu": 2, "io": 2}), []),
        (Holdings(("queue cpu",), HELD.messages), ["user worker"]),
        (
            Holdings(HELD.declared, {"cpu": 1, "io": 1}),
            ["2 of 4 messages: cpu 3 -> 1, celery_delayed_3 1 -> 0"],
        ),
        (
            Holdings((), {}),
            ["4 of 4 messages: cpu 3 -> 0, celery_delayed_3 1 -> 0", "queue cpu", "user worker"],
        ),
    ],
)
def test_reports_missing_items_but_allows_messages_to_change_queues(
    after: Holdings, expected: list[str]
) -> None:
    assert broker_full_stop.missing(HELD, after) == expected


@pytest.mark.parametrize(
    ("command", "outcome", "hours"),
    [
        ("cluster backup --cluster lab", "failed", 2),
        ("cluster backup --cluster lab", "ok", 25),
        ("cluster up --cluster lab", "ok", 2),
    ],
)
def test_requires_a_backup_from_the_last_24_hours(
    cluster: Cluster, command: str, outcome: Result, hours: int
) -> None:
    def record(command: str, outcome: Result, hours: int) -> None:
        since = datetime.now().astimezone() - timedelta(hours=hours)
        audit.write(cluster, AuditEntry(since.isoformat(), "me@here", 1, command, outcome))

    offers = [offer("4.0.5", "4.3.6-1", "29.1")]
    cluster.state_dir.mkdir(parents=True, exist_ok=True)
    record(command, outcome, hours)
    with pytest.raises(PreflightError, match="needs a backup from the last 24 hours"):
        broker_full_stop.plan(cluster, offers, "forky")
    record("cluster backup --cluster lab", "ok", 2)
    assert broker_full_stop.plan(cluster, offers, "forky") == WANTED


def test_prompt_states_the_longest_measured_downtime(cluster: Cluster) -> None:
    assert "up to 7 on overloaded hosts, longer with more data" in broker_full_stop.steps(cluster, WANTED)


def test_rejects_a_local_cluster() -> None:
    local = loader.load("local", Path(__file__).resolve().parents[4])
    with pytest.raises(PreflightError, match="uses this machine's packages"):
        broker_full_stop.plan(local, [offer("4.0.5", "4.3.6-1", "29.1")], "forky")


def test_debian_13_to_14_needs_a_full_stop_and_cannot_be_mixed() -> None:
    offers = [offer("4.0.5", "4.3.6-1", "29.1", host=host) for host in ("h1", "h2")]
    assert broker_versions.problems(offers) == []
    assert broker_versions.needs_full_stop(offers)
    assert not broker_versions.needs_full_stop([offer("4.0.5", "4.2.1-1", "27.3")])
    mixed = [offers[0], offer("4.3.6", "4.3.6-1", "29.1", host="h2", order="same")]
    assert "the cluster mixes RabbitMQ 4.0 and 4.3" in str(broker_versions.problems(mixed))


@pytest.fixture
def holdings(monkeypatch: pytest.MonkeyPatch) -> list[Holdings]:
    """The broker contents that successive stages find."""
    found = [HELD, HELD]

    def next_one(_: object, outcome: Outcome) -> Holdings:
        assert outcome
        return found.pop(0)

    monkeypatch.setattr(broker_full_stop._Run, "_holdings", next_one)
    return found


def test_runs_the_stages_in_order_and_clears_its_state(
    cluster: Cluster, handed: Handed, holdings: list[Holdings]
) -> None:
    result = broker_full_stop.upgrade(cluster, WANTED, QUIET, gate_timeout=9)
    assert handed.names == ["broker_close", "broker_khepri", "broker_upgrade_all", "broker_open"]
    assert handed.runs[2][1]["broker_messages"] == 4
    assert (result.before, result.after, result.messages, result.declared) == ("4.0.5", "4.3.6-1", 4, 2)
    assert BrokerUpgrade.load(cluster) is None
    assert not holdings


def test_unblocks_clients_after_a_failure_before_any_broker_stopped(
    cluster: Cluster, handed: Handed, holdings: list[Holdings], monkeypatch: pytest.MonkeyPatch
) -> None:
    run = handed.run

    def failing(cluster: Cluster, name: str, *rest: object, **more: object) -> Outcome:
        outcome = run(cluster, name, *rest, **more)  # type: ignore[arg-type]
        if name == "broker_khepri":
            raise DeployError("a node is away")
        return outcome

    monkeypatch.setattr(playbook, "run", failing)
    with pytest.raises(DeployError):
        broker_full_stop.upgrade(cluster, WANTED, QUIET, gate_timeout=9)
    assert handed.names == ["broker_close", "broker_khepri", "broker_open"]
    assert handed.runs[-1][1]["broker_upgraded"] is False
    assert BrokerUpgrade.load(cluster) is None


def test_missing_data_keeps_clients_blocked_and_prevents_restarts(
    cluster: Cluster, handed: Handed, holdings: list[Holdings]
) -> None:
    holdings[1] = Holdings(("queue cpu",), HELD.messages)
    with pytest.raises(ClusterUnhealthyError, match=r"(?s)still blocked.*user worker"):
        broker_full_stop.upgrade(cluster, WANTED, QUIET, gate_timeout=9)
    assert "broker_open" not in handed.names
    with pytest.raises(PreflightError, match="unfinished RabbitMQ upgrade"):
        brokers.restart(cluster, "", QUIET)
    left = BrokerUpgrade.load(cluster)
    assert left
    assert (left.stage, left.held) == ("exchange", HELD)
    holdings[:] = [HELD]
    broker_full_stop.upgrade(cluster, left, QUIET, gate_timeout=9)
    assert handed.names[-2:] == ["broker_upgrade_all", "broker_open"]


def test_force_accepts_only_the_reported_losses(
    cluster: Cluster, handed: Handed, holdings: list[Holdings]
) -> None:
    def forced() -> broker_full_stop.UpgradeResult:
        wanted = BrokerUpgrade.load(cluster) or WANTED
        return broker_full_stop.upgrade(cluster, wanted, QUIET, gate_timeout=9, force=True)

    holdings[1:] = [Holdings(HELD.declared, {"cpu": left}) for left in (2, 1, 1)]
    for lost in (HELD.total - 2, HELD.total - 1):
        with pytest.raises(ClusterUnhealthyError, match=f"{lost} of {HELD.total} messages"):
            forced()
    assert "broker_open" not in handed.names
    result = forced()
    assert (result.messages, handed.names[-1]) == (1, "broker_open")
    assert BrokerUpgrade.load(cluster) is None


@pytest.mark.usefixtures("handed", "holdings")
@pytest.mark.parametrize(("stage", "blocked"), [("exchange", "are still"), ("open", "may still be")])
def test_late_failure_says_that_clients_are_blocked(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, stage: str, blocked: str
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise DeployError("h2 is down", next_step="read the logs")

    monkeypatch.setattr(broker_full_stop._Run, stage, fail)
    with pytest.raises(DeployError, match=f"h2 is down\nclients {blocked} blocked") as caught:
        broker_full_stop.upgrade(cluster, WANTED, QUIET, gate_timeout=9)
    assert caught.value.next_step == "read the logs"
