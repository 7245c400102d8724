"""`up` skips a role on a host only if neither the role's data nor the host has changed since the last run."""

from __future__ import annotations

import subprocess
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.extras.lab import plan
from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses, footprint
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.health.models import RETIRING, Hosts, ServiceStatus
from clusterkit.ops.operations.deploy import baseline, prepare
from clusterkit.ops.operations.deploy.baseline import Baseline
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.ops.state.credentials import keystore, pki, secrets
from tests.support.inputs import vaults
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE
from tests.unit.ops.operations.test_playbook_variables import FACTS, QUIET, for_release

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory


@pytest.fixture
def private(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A local cluster with configuration files and data files."""
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    monkeypatch.setattr(resources, "KIT", inventory.root)
    (inventory.root / "ansible").mkdir()
    (inventory.root / "ansible" / "up.yml").write_text("---\n")
    cluster = inventory.load()
    for name in (
        *("worker/cluster.json", "valkey/settings.conf", "valkey/dump.rdb", "rabbitmq/data/queue"),
        *("releases/r1/venv/app.py", "releases/r1/venv/__pycache__/app.pyc"),
    ):
        path = cluster.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("as it was")
    (cluster.home / "releases/current").symlink_to("r1")
    return cluster


def list_files(cluster: Cluster) -> list[str]:
    done = subprocess.run(
        ["/bin/sh", "-c", footprint.command(cluster)], capture_output=True, text=True, check=True
    )
    return done.stdout.splitlines()


def edit_and_backdate(path: Path) -> None:
    path.write_text("something ")
    subprocess.run(["touch", "--date=2020-01-01", str(path)], check=True)


@pytest.mark.parametrize(
    ("change", "subject"),
    [
        (lambda home: edit_and_backdate(home / "worker/cluster.json"), "worker/cluster.json"),
        (lambda home: (home / "worker/cluster.json").chmod(0o604), "worker/cluster.json"),
        (lambda home: (home / "valkey/settings.conf").unlink(), "valkey/settings.conf"),
        (lambda home: (home / "worker").chmod(0o777), "worker"),
        (lambda home: (home / "rabbitmq/override.conf").touch(), "rabbitmq/override.conf"),
        (lambda home: (home / "releases/r1/venv/app.py").write_text(""), "releases/r1/venv"),
        (lambda home: (home / "releases/r1/venv/app.py").unlink(), "releases/r1/venv"),
        (lambda home: (home / "releases/r1/venv/__pycache__/app.pyc").write_text("compiled again"), ""),
        (lambda home: (home / "valkey/dump.rdb").write_text("new results"), ""),
        (lambda home: (home / "rabbitmq/data/queue").write_text("new messages"), ""),
        (lambda _: None, ""),
    ],
)
def test_detects_manual_changes_to_managed_files(
    private: Cluster, change: Callable[[Path], Any], subject: str
) -> None:
    before = list_files(private)
    change(private.home)
    assert baseline.difference(before, list_files(private)) == subject


def test_a_silent_host_and_a_stopped_service_count_as_changes() -> None:
    before = Baseline(hosts={host: ["cores: 2"] for host in ("h1", "h2", "h3")})
    states = (("h1", "worker-cpu", RETIRING), ("h3", "flower", "stopped"), ("new", "flower", "missing"))
    hosts = Hosts(tuple(ServiceStatus(*state, 0, 0) for state in states))
    found = before.changes(hosts, {"h1": ["cores: 2"], "h3": ["cores: 2"], "new": []})
    assert found == {"h2": "cores", "h3": "service flower: stopped"}


def test_common_digest_covers_the_playbooks_the_python_and_the_operator_networks(
    inventory: Inventory, private: Cluster
) -> None:
    digests = [baseline.common_digest(private)]
    inventory.settings(**PRIVATE, x="environment: {NEW: variable}")
    assert baseline.common_digest(private) == digests[0]
    (inventory.root / "ansible" / "up.yml").write_text("--- # other\n")
    digests.append(baseline.common_digest(private))
    inventory.write("ansible_python_interpreter: /opt/python", "host_vars/localhost.yml")
    digests.append(baseline.common_digest(private))
    digests.append(baseline.common_digest(private.model_copy(update={"operator_networks": ("10.0.0.0/8",)})))
    assert len({*digests}) == len(digests)


def seven_hosts(inventory: Inventory, count: int = 7, **settings: str) -> Cluster:
    """Return a cluster with the layout of a lab: brokers h1 to h3, the monitor h7, and workers."""
    hosts = {host: f"192.0.2.{plan.number(host)}" for host in plan.host_names(count)}
    inventory.write(plan.hosts_file("lab", hosts), "hosts.yml")
    inventory.settings(**settings)
    return vaults.writable(inventory.load())


@pytest.fixture
def deployed(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> Baseline:
    """The baseline of a cluster of seven hosts."""
    cluster = seven_hosts(inventory)
    monkeypatch.setattr(baseline, "_broker_state", lambda _: ["version: 4"])
    listed = Outcome({Task.LIST_FILES: {host: {"stdout": "cores: 2"} for host in cluster.hosts}})
    facts = dict.fromkeys(cluster.hosts, HostFacts(**FACTS))
    known = Baseline(baseline.common_digest(cluster))
    baseline.capture(
        cluster, known, baseline.digests(for_release(cluster), secrets.of(cluster)), facts, listed
    )
    found = Baseline.load(cluster)
    assert found
    return found


def outdated(deployed: Baseline, cluster: Cluster) -> dict[str, str]:
    plays = deployed.outdated(baseline.digests(for_release(cluster), secrets.of(cluster)))
    return {role: " ".join(sorted(hosts)) for role, hosts in plays.items()}


def test_no_role_runs_if_nothing_changed(inventory: Inventory, deployed: Baseline) -> None:
    assert outdated(deployed, seven_hosts(inventory)) == {}


def test_a_new_variable_does_not_visit_the_brokers(inventory: Inventory, deployed: Baseline) -> None:
    found = outdated(deployed, seven_hosts(inventory, x="environment: {NEW: variable}"))
    assert found == {"release": "h4 h5 h6 h7", "worker": "h4 h5 h6", "scheduler": "h4 h7"}


def test_a_new_worker_host_touches_that_host_and_the_firewalls(
    inventory: Inventory, deployed: Baseline
) -> None:
    found = outdated(deployed, seven_hosts(inventory, 8))
    assert found.pop("host") == "h1 h2 h3 h8"
    assert {"packages", "release", "worker"} <= found.keys()
    assert set(found.values()) == {"h8"}


def test_a_broker_alarm_is_refused_even_if_only_a_new_host_is_checked(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = seven_hosts(inventory, 8)
    cluster.state_dir.mkdir(parents=True, exist_ok=True)
    cluster.operator_file.touch()
    blank = asdict(HostFacts(**FACTS)) | {"running": False}
    monkeypatch.setattr(playbook, "run", lambda *_: Outcome({Task.FIND_PROBLEMS: {"h8": blank}}))
    broker = SimpleNamespace(alarms=lambda: ("h1: disk alarm",))
    monkeypatch.setattr(session, "monitor", lambda _: broker)
    with pytest.raises(PreflightError, match="alarm is blocking publishers"):
        prepare.check_hosts(cluster, Progress("", [], QUIET), only=["h8"])


def test_new_secrets_and_certificates_are_deployed(inventory: Inventory, deployed: Baseline) -> None:
    cluster = seven_hosts(inventory)
    pki.renew(cluster, addresses.identities(cluster), ["h2"])
    assert outdated(deployed, cluster) == {"rabbitmq": "h1 h2 h3", "valkey": "h1 h2 h3"}
    keystore.reset(cluster)
    assert outdated(deployed, cluster).keys() >= {"rabbitmq", "valkey", "worker", "scheduler", "flower"}


@pytest.mark.parametrize(
    ("host", "broker", "visited"),
    [("", "4", set()), ("h5", "4", {"h5"}), ("h2", "4", {"h1", "h2", "h3"}), ("", "5", {"h1", "h2", "h3"})],
    ids=["nothing", "a worker host", "a broker host", "the broker"],
)
def test_a_manual_change_runs_the_roles_of_that_host_or_quorum(  # noqa: PLR0913, PLR0917
    inventory: Inventory,
    deployed: Baseline,
    monkeypatch: pytest.MonkeyPatch,
    host: str,
    broker: str,
    visited: set[str],
) -> None:
    cluster = seven_hosts(inventory)
    monkeypatch.setattr(baseline, "query_hosts", lambda _: (Hosts(()), deployed.hosts | {host: ["cores: 4"]}))
    monkeypatch.setattr(baseline, "_broker_state", lambda _: [f"version: {broker}"])
    known, _ = baseline.confirmed(cluster, Progress("", [], QUIET))
    assert {host for hosts in outdated(known, cluster).values() for host in hosts.split()} == visited
    assert known.facts.keys() == cluster.hosts.keys() - {host}, "a changed host gets the preflight checks"


@pytest.mark.parametrize(
    ("path", "servers"),
    [
        ("releases/0123456789ab/release.json", False),
        ("/etc/clusterkit/scheduler.env", False),
        ("/etc/systemd/system/multi-user.target.wants/clusterkit-worker-cpu.b.service", False),
        ("/etc/systemd/system/clusterkit-proxy.service", True),
        ("/etc/hosts", True),
    ],
)
def test_the_files_that_a_release_changed_run_only_the_apps_roles(
    inventory: Inventory, deployed: Baseline, monkeypatch: pytest.MonkeyPatch, path: str, servers: bool
) -> None:
    cluster, files = seven_hosts(inventory), deployed.hosts | {"h7": ["cores: 2", f"{path}: 1 2.0"]}
    monkeypatch.setattr(baseline, "query_hosts", lambda _: (Hosts(()), files))
    roles = outdated(baseline.confirmed(cluster, Progress("", [], QUIET))[0], cluster).keys()
    assert roles >= {"release", "scheduler", "flower"}
    assert ("host" in roles, "proxy" in roles) == (servers, servers)


def test_digests_depend_on_a_generated_password(inventory: Inventory) -> None:
    generated, variables = secrets.of(seven_hosts(inventory)), {"cluster_roles": {"worker": {"h1": "weak"}}}
    other = replace(generated, erlang_cookie="another")
    assert baseline.digests(variables, generated) != baseline.digests(variables, other)


def test_an_unchanged_host_without_services_does_not_count_as_running(
    inventory: Inventory, deployed: Baseline, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = Hosts((ServiceStatus("h4", "worker-cpu", "running", 1, 1),))
    monkeypatch.setattr(baseline, "query_hosts", lambda _: (hosts, deployed.hosts))
    known, _ = baseline.confirmed(seven_hosts(inventory), Progress("", [], QUIET))
    assert (known.facts["h4"].running, known.facts["h5"].running) == (True, False)


def test_saves_the_baseline_privately_until_forgotten(inventory: Inventory, deployed: Baseline) -> None:
    cluster = seven_hosts(inventory)
    assert (cluster.state_dir / "baseline.json").stat().st_mode & 0o777 == 0o600
    baseline.forget(cluster)
    assert Baseline.load(cluster) is None


def test_playbooks_edited_during_a_run_invalidate_its_baseline(
    inventory: Inventory, private: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    secrets.of(private)
    known = Baseline(baseline.common_digest(private))
    (inventory.root / "ansible" / "up.yml").write_text("--- # of the next version\n")
    monkeypatch.setattr(baseline, "_broker_state", lambda _: ["version: 4"])
    baseline.capture(private, known, {}, {}, Outcome())
    assert Baseline.load(private)
    assert baseline.confirmed(private, Progress("", [], QUIET))[0] == Baseline()


def test_unreachable_broker_does_not_fail_a_finished_run(private: Cluster) -> None:
    baseline.capture(private, Baseline(), {}, {}, Outcome())
    assert Baseline.load(private) is None


def test_new_broker_version_counts_as_a_change(private: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The broker may restart long after a package upgrade, and then has feature flags to enable."""

    def of(version: str) -> list[str]:
        broker = SimpleNamespace(
            version=lambda: version,
            definitions=lambda: dict.fromkeys((*baseline._SECTIONS, "bindings"), ()),
            items=lambda *_: (),
            scoped=str,
        )
        monkeypatch.setattr(session, "administrator", lambda _: broker)
        return baseline._broker_state(private)

    assert baseline.difference(of("4.0.5"), of("4.1.0")) == "version"
