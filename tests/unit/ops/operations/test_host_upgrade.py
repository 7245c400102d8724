"""Another Debian for every host: what is refused, in which order they come, and where it goes on."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.build import release
from clusterkit.ops.common.errors import DeployError, PreflightError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.operations import brokers, drain, host_upgrade, prepare
from clusterkit.ops.operations import up as up_module
from clusterkit.ops.operations.host_upgrade import Plan, Turn
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.models import ServiceStatus
from clusterkit.ops.remote.playbook import Outcome, Task
from clusterkit.ops.state import drain_marks, releases
from tests.unit.ops.conftest import Inventory
from tests.unit.ops.operations.test_playbook_variables import (
    FACTS,
    QUIET,
    Handed,
    cluster,
    complaints,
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
    """Three hosts with data, of which one has worker nodes as well, and two without."""
    inventory.hosts(HOSTS)
    return inventory.load()


def test_hosts_without_data_come_first_and_the_master_last(five: Cluster) -> None:
    assert host_upgrade.ordered(five, [*five.hosts], "h1", ()) == ["h4", "h5", "h2", "h3", "h1"]


def test_a_host_in_the_middle_of_it_comes_before_all_others(five: Cluster) -> None:
    assert host_upgrade.ordered(five, [*five.hosts], "h1", ["h3"])[:2] == ["h3", "h4"]


def refused(cluster: Cluster, before: str = "trixie", *, force: bool = False, local: str = "") -> list[str]:
    facts = {
        host: replace(ELSEWHERE, control_address="" if host == local else "192.0.2.9")
        for host in cluster.hosts
    }
    now = dict.fromkeys(cluster.hosts, before)
    return host_upgrade.refusals(cluster, "forky", now, facts, force=force)


def test_nothing_is_in_the_way_where_others_do_the_work_of_each_host(five: Cluster) -> None:
    assert refused(five) == []


def test_a_queue_that_nobody_consumes_meanwhile_is_refused_unless_it_is_forced(inventory: Inventory) -> None:
    inventory.nodes("name: cpu, queues: [default, cpu]", "name: io, queues: [io], hosts: [h2]")
    assert refused(inventory.load()) == [
        "h2: nobody takes tasks from io meanwhile. FORCE=yes lets them wait",
    ]
    assert refused(inventory.load(), force=True) == []


def test_a_host_stays_as_it_is_when_nobody_can_do_what_it_serves(five: Cluster, inventory: Inventory) -> None:
    assert host_upgrade.left_out(five, "forky") == []
    assert host_upgrade.left_out(five, "trixie") == ["h1", "h2", "h3"]
    inventory.hosts(HOSTS.replace("results: {hosts: {h1: , h2: , h3: }}", "results: {hosts: {h2: }}"))
    assert host_upgrade.left_out(inventory.load(), "forky") == ["h2"]


def test_a_release_is_not_left_out(five: Cluster) -> None:
    assert "h1: Debian forky may not follow bookworm; next to it is trixie" in refused(five, "bookworm")


def test_the_host_that_the_command_runs_on_is_refused(five: Cluster) -> None:
    assert refused(five, force=True, local="h4") == [
        "h4: this command runs on it. Run it from another machine"
    ]


@pytest.fixture
def found(five: Cluster, handed: Handed, monkeypatch: pytest.MonkeyPatch) -> dict[str, dict[str, Any]]:
    """What the hosts say of their upgrade; the cluster is well, and has a release for all."""
    offers = {host: dict(OFFER) for host in five.hosts}
    run = handed.run

    def asked(cluster: Cluster, name: str, *rest: Any, **more: Any) -> Outcome:
        outcome = run(cluster, name, *rest, **more)
        return Outcome({**outcome.results, Task.QUERY_PACKAGE: offers})

    monkeypatch.setattr(playbook, "run", asked)
    monkeypatch.setattr(host_upgrade, "_check_health", lambda _: None)
    monkeypatch.setattr(prepare, "running_release", lambda *_: None)
    monkeypatch.setattr(brokers, "at_once", lambda *_: None)
    monkeypatch.setattr(session, "store_master", lambda _: "h2")
    five.state_dir.mkdir(parents=True)
    return offers


def test_the_plan_has_what_is_left_and_says_what_it_costs(
    five: Cluster, found: dict[str, dict[str, Any]]
) -> None:
    found["h4"] |= {"version": "forky", "order": "same"}
    wanted = host_upgrade.plan(five, "forky", QUIET)
    assert [turn.host for turn in wanted.turns] == ["h5", "h1", "h3", "h2"]
    said = host_upgrade.steps(five, wanted)
    assert "h5 (workers, monitors): 1 packages, 90 MB to fetch; removes old" in said
    assert "There is no way back for a host" in said


def test_a_host_that_stays_as_it_is_is_not_asked(
    five: Cluster, found: dict[str, dict[str, Any]], handed: Handed
) -> None:
    found["h4"] |= {"version": "trixie", "order": "same"}
    found["h5"] |= {"version": "bookworm"}
    assert [turn.host for turn in host_upgrade.plan(five, "trixie", QUIET).turns] == ["h5"]
    assert [given["hosts_asked"] for name, given in handed.runs if name == "host_offers"] == [["h4", "h5"]]


def test_where_all_have_it_there_is_nothing_to_do(five: Cluster, found: dict[str, dict[str, Any]]) -> None:
    for offer in found.values():
        offer |= {"version": "forky", "order": "same"}
    assert host_upgrade.plan(five, "forky", QUIET).turns == ()


def test_a_host_that_is_drained_for_something_else_is_told(
    five: Cluster, found: dict[str, dict[str, Any]]
) -> None:
    drain_marks.mark(five, "h4", "new disk")
    with pytest.raises(PreflightError, match=r"h4 is drained since .*: new disk") as refused:
        host_upgrade.plan(five, "forky", QUIET)
    assert "cluster-undrain" in refused.value.next_step


def test_who_is_in_the_middle_of_it_does_the_next_ones_work(
    inventory: Inventory, five: Cluster, found: dict[str, dict[str, Any]]
) -> None:
    inventory.nodes("name: cpu, queues: [default, cpu, io], hosts: [h4, h5]")
    drain_marks.mark(five, "h4", host_upgrade._reason("forky"))
    left = drain_marks.without(inventory.load())
    assert [turn.host for turn in host_upgrade.plan(left, "forky", QUIET).turns][:2] == ["h4", "h5"]


@pytest.fixture
def done(found: dict[str, dict[str, Any]], handed: Handed, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What is done to hosts, one after the other."""
    acts: list[str] = []

    def up(whole: Cluster, *_: Any, **__: Any) -> None:
        acts.append(f"up with {len(whole.expected_nodes())}")

    monkeypatch.setattr(drain, "drain", lambda _, host, *__: acts.append(f"drain {host}"))
    monkeypatch.setattr(up_module, "up", up)
    running = tuple(ServiceStatus(host, "worker-cpu", "running", 1, 1) for host in ("h3", "h4"))
    monkeypatch.setattr(session, "services", lambda _: running)
    return acts


def wanted(*hosts: str) -> Plan:
    return Plan("forky", tuple(Turn(host, "trixie", 1, 90, ()) for host in hosts), None)


def test_each_host_works_again_before_the_next_ones_turn(
    five: Cluster, handed: Handed, done: list[str]
) -> None:
    assert host_upgrade.upgrade(five, wanted("h4", "h1"), QUIET).hosts == ("h4", "h1")
    # Two worker nodes on each of three hosts; h1 has none to be drained.
    assert done == ["drain h4", "up with 6", "up with 6"]
    assert [one["host_upgraded"] for name, one in handed.runs if name == "host_upgrade"] == ["h4", "h1"]
    assert drain_marks.marks(five) == ()


def test_a_host_that_failed_stays_away_and_is_the_next_ones_first(
    five: Cluster, handed: Handed, done: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(*_: Any, **__: Any) -> None:
        raise DeployError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(up_module, "up", fails)
        with pytest.raises(DeployError):
            host_upgrade.upgrade(five, wanted("h2", "h1"), QUIET)
    assert [mark.host for mark in drain_marks.marks(five)] == ["h2"]

    def refuse(_: object) -> None:
        raise AssertionError("a cluster in the middle of it is not well")

    monkeypatch.setattr(host_upgrade, "_check_health", refuse)
    again = host_upgrade.plan(five, "forky", QUIET)
    assert [turn.host for turn in again.turns][:2] == ["h2", "h4"]
    assert [given["hosts_begun"] for name, given in handed.runs if name == "host_await"] == [("h2",)]
    host_upgrade.upgrade(five, again, QUIET)
    assert drain_marks.marks(five) == ()


def test_its_playbook_has_all_that_the_roles_ask_for_where_servers_run(
    five: Cluster, handed: Handed, done: list[str]
) -> None:
    host_upgrade.upgrade(five, wanted("h1"), QUIET)
    given = next(variables for name, variables in handed.runs if name == "host_upgrade")
    running = [{"name": name, "state": "RUNNING"} for name in ("valkey", "rabbitmq")]
    assert complaints(five, "host_upgrade", {**given, "service_status": running}) == []


def test_the_release_that_runs_has_to_be_there_for_the_new_python(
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
        ReleaseError, match=r"r1 runs, and cannot be built for Python 3\.14: shop has changed"
    ):
        prepare.running_release(five, targets, Progress("", [], QUIET))
    kept = five.state_dir / "builds" / "r1-cp314-x86_64.tar"
    kept.parent.mkdir()
    kept.touch()
    prepare.running_release(five, targets, Progress("", [], QUIET))
