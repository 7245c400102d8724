"""Debian upgrades of hosts: preconditions, order and resuming."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.build import release
from clusterkit.ops.common.errors import DeployError, PreflightError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.health import checks
from clusterkit.ops.health.models import ServiceStatus
from clusterkit.ops.operations import host_upgrade
from clusterkit.ops.operations.broker import brokers
from clusterkit.ops.operations.deploy import prepare, up
from clusterkit.ops.operations.host_upgrade import HostPlan, Plan
from clusterkit.ops.operations.scaling import drain
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.playbook import Outcome, Task
from clusterkit.ops.state.records import drain_marks, releases
from tests.unit.ops.conftest import Inventory
from tests.unit.ops.operations.playbook_references import complaints
from tests.unit.ops.operations.test_playbook_variables import (
    FACTS,
    QUIET,
    Handed,
    cluster,
    handed,
)

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

__all__ = ["cluster", "handed"]
HOSTS = """\
brokers: {hosts: {h1: , h2: , h3: }}
results: {hosts: {h1: , h2: , h3: }}
workers: {hosts: {h3: , h4: , h5: }}
schedulers: {hosts: {h4: }}
monitors: {hosts: {h5: }}
all: {hosts: {h1: {ansible_host: 192.0.2.1}, h2: {ansible_host: 192.0.2.2}, h3: {ansible_host: 192.0.2.3},
  h4: {ansible_host: 192.0.2.4}, h5: {ansible_host: 192.0.2.5}}}
"""
ELSEWHERE = HostFacts(**FACTS)
OFFER = {
    "version": "trixie",
    "order": "newer",
    "changes": {"python3": "3.14.8-1"},
    "removed": ["old"],
    "megabytes": 90,
    "python": "3.14",
}


@pytest.fixture
def five(inventory: Inventory) -> Cluster:
    """Three hosts with data, one of which also has worker nodes, and two hosts without data."""
    inventory.hosts(HOSTS)
    return inventory.load()


def test_hosts_without_data_come_first_and_the_master_last(five: Cluster) -> None:
    assert host_upgrade.upgrade_order(five, [*five.hosts], "h1", ()) == ["h4", "h5", "h2", "h3", "h1"]


def test_partly_upgraded_host_comes_first(five: Cluster) -> None:
    assert host_upgrade.upgrade_order(five, [*five.hosts], "h1", ["h3"])[:2] == ["h3", "h4"]


def refused(cluster: Cluster, before: str = "trixie", *, force: bool = False, local: str = "") -> list[str]:
    facts = {
        host: replace(ELSEWHERE, control_address="" if host == local else "192.0.2.9")
        for host in cluster.hosts
    }
    now = dict.fromkeys(cluster.hosts, before)
    return host_upgrade.problems(cluster, "forky", now, facts, force=force)


def test_allows_the_upgrade_if_every_host_is_redundant(five: Cluster) -> None:
    assert refused(five) == []


def test_rejects_leaving_a_queue_without_a_consumer_unless_forced(inventory: Inventory) -> None:
    inventory.nodes("name: cpu, queues: [default, cpu]", "name: io, queues: [io], hosts: [h2]")
    assert refused(inventory.load()) == [
        "h2: these queues would have no consumer: io. --force lets tasks wait",
    ]
    assert refused(inventory.load(), force=True) == []


def test_skips_hosts_whose_servers_cannot_be_upgraded_in_place(five: Cluster, inventory: Inventory) -> None:
    assert host_upgrade.skipped_hosts(five, "forky") == []
    assert host_upgrade.skipped_hosts(five, "trixie") == ["h1", "h2", "h3"]
    inventory.hosts(HOSTS.replace("results: {hosts: {h1: , h2: , h3: }}", "results: {hosts: {h2: }}"))
    assert host_upgrade.skipped_hosts(inventory.load(), "forky") == ["h2"]


def test_rejects_skipping_a_debian_release(five: Cluster) -> None:
    assert "h1: cannot upgrade Debian bookworm to forky; next release: trixie" in refused(five, "bookworm")


def test_rejects_upgrading_the_control_machine(five: Cluster) -> None:
    assert refused(five, force=True, local="h4") == [
        "h4: this command is running on that host. Run it from another machine"
    ]


@pytest.fixture
def found(five: Cluster, handed: Handed, monkeypatch: pytest.MonkeyPatch) -> dict[str, dict[str, Any]]:
    """Each host's upgrade offer, in a healthy cluster with a deployed release."""
    offers = {host: dict(OFFER) for host in five.hosts}
    run = handed.run

    def run_with_offers(cluster: Cluster, name: str, *rest: Any, **more: Any) -> Outcome:
        outcome = run(cluster, name, *rest, **more)
        return Outcome({**outcome.results, Task.QUERY_PACKAGE: offers})

    monkeypatch.setattr(playbook, "run", run_with_offers)
    monkeypatch.setattr(host_upgrade, "_check_health", lambda _: None)
    monkeypatch.setattr(prepare, "running_release", lambda *_: None)
    monkeypatch.setattr(brokers, "plan_full_stop", lambda *_: None)
    monkeypatch.setattr(session, "store_master", lambda _: "h2")
    five.state_dir.mkdir(parents=True)
    return offers


def test_plan_lists_the_remaining_hosts_and_the_consequences(
    five: Cluster, found: dict[str, dict[str, Any]]
) -> None:
    found["h4"] |= {"version": "forky", "order": "same"}
    planned = host_upgrade.plan(five, "forky", QUIET)
    assert [turn.host for turn in planned.turns] == ["h5", "h1", "h3", "h2"]
    text = host_upgrade.steps(five, planned)
    assert "h5 (workers, monitors): 1 packages, 90 MB to download; removes old" in text
    assert "A host cannot be downgraded" in text


def test_does_not_query_skipped_hosts(
    five: Cluster, found: dict[str, dict[str, Any]], handed: Handed
) -> None:
    found["h4"] |= {"version": "trixie", "order": "same"}
    found["h5"] |= {"version": "bookworm"}
    assert [turn.host for turn in host_upgrade.plan(five, "trixie", QUIET).turns] == ["h5"]
    assert [given["hosts_to_check"] for name, given in handed.runs if name == "host_offers"] == [["h4", "h5"]]


def test_plan_is_empty_if_all_hosts_are_upgraded(five: Cluster, found: dict[str, dict[str, Any]]) -> None:
    for offer in found.values():
        offer |= {"version": "forky", "order": "same"}
    assert host_upgrade.plan(five, "forky", QUIET).turns == ()


def test_rejects_a_host_drained_for_another_reason(five: Cluster, found: dict[str, dict[str, Any]]) -> None:
    drain_marks.mark(five, "h4", "new disk")
    with pytest.raises(PreflightError, match=r"h4 is drained since .*: new disk") as refused:
        host_upgrade.plan(five, "forky", QUIET)
    assert "host undrain" in refused.value.next_step


def test_partly_upgraded_host_counts_as_a_consumer_for_later_hosts(
    inventory: Inventory, five: Cluster, found: dict[str, dict[str, Any]]
) -> None:
    inventory.nodes("name: cpu, queues: [default, cpu, io], hosts: [h4, h5]")
    drain_marks.mark(five, "h4", host_upgrade._REASON.format("forky"))
    left = drain_marks.without(inventory.load())
    assert [turn.host for turn in host_upgrade.plan(left, "forky", QUIET).turns][:2] == ["h4", "h5"]


@pytest.fixture
def actions(found: dict[str, dict[str, Any]], handed: Handed, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The operations performed on hosts, in order."""
    acts: list[str] = []

    def deploy(whole: Cluster, *_: Any, **__: Any) -> None:
        acts.append(f"up with {len(whole.expected_nodes())}")

    monkeypatch.setattr(drain, "drain", lambda _, host, *__: acts.append(f"drain {host}"))
    monkeypatch.setattr(drain, "_resume_consuming", lambda *_: None)
    monkeypatch.setattr(up, "up", deploy)
    running = tuple(ServiceStatus(host, "worker-cpu", "running", 1, 1) for host in ("h3", "h4"))
    monkeypatch.setattr(checks, "services", lambda _: running)
    return acts


def plan_for(*hosts: str) -> Plan:
    return Plan("forky", tuple(HostPlan(host, "trixie", 1, 90, ()) for host in hosts), None)


def test_returns_each_host_to_service_before_the_next(
    five: Cluster, handed: Handed, actions: list[str]
) -> None:
    assert host_upgrade.upgrade(five, plan_for("h4", "h1"), QUIET).hosts == ("h4", "h1")
    # Two worker nodes on each of three hosts; h1 has none to be drained.
    assert actions == ["drain h4", "up with 6", "up with 6"]
    assert [run["host_upgraded"] for name, run in handed.runs if name == "host_upgrade"] == ["h4", "h1"]
    assert drain_marks.marks(five) == ()


def test_failed_host_stays_drained_and_is_resumed_first(
    five: Cluster, handed: Handed, actions: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(*_: Any, **__: Any) -> None:
        raise DeployError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(up, "up", fails)
        with pytest.raises(DeployError):
            host_upgrade.upgrade(five, plan_for("h2", "h1"), QUIET)
    assert [mark.host for mark in drain_marks.marks(five)] == ["h2"]

    def refuse(_: object) -> None:
        raise AssertionError("a partly upgraded cluster is not healthy")

    monkeypatch.setattr(host_upgrade, "_check_health", refuse)
    again = host_upgrade.plan(five, "forky", QUIET)
    assert [turn.host for turn in again.turns][:2] == ["h2", "h4"]
    assert [given["hosts_interrupted"] for name, given in handed.runs if name == "host_await"] == [("h2",)]
    host_upgrade.upgrade(five, again, QUIET)
    assert drain_marks.marks(five) == ()


def test_passes_all_role_variables_for_server_hosts(
    five: Cluster, handed: Handed, actions: list[str]
) -> None:
    host_upgrade.upgrade(five, plan_for("h1"), QUIET)
    given = next(variables for name, variables in handed.runs if name == "host_upgrade")
    assert complaints(five, "host_upgrade", given) == []


def test_requires_the_running_release_for_the_new_python(
    five: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    five.state_dir.mkdir(parents=True)
    releases.Record.load(five).deployed("r1", "up", "shop", {})
    targets = {release.Target("3.14", "x86_64")}
    built = {"shop": "r1"}
    monkeypatch.setattr(release, "build", lambda cluster, *_: release.Release(built[cluster.app_source], {}))
    prepare.running_release(five, targets, Progress("", [], QUIET))
    built["shop"] = "r2"
    with pytest.raises(
        ReleaseError,
        match=r"running release r1 must be rebuilt for the hosts' Python 3\.14,"
        " but its source shop has changed",
    ):
        prepare.running_release(five, targets, Progress("", [], QUIET))
    kept = five.state_dir / "builds" / "r1-cp314-x86_64.tar"
    kept.parent.mkdir()
    kept.touch()
    prepare.running_release(five, targets, Progress("", [], QUIET))
