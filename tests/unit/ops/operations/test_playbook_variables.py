"""Each operation passes its playbooks the variables that their roles require, on every host.

No host is contacted: `playbook_references` follows every variable that a task reads.
"""

from __future__ import annotations

import contextvars
import re
import shutil
import tarfile
from typing import TYPE_CHECKING, Any

import pytest
from rich.console import Console

from clusterkit.ops.build.release import Release, Target
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import cluster_files
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.health import checks, rotation
from clusterkit.ops.health.models import ServiceStatus
from clusterkit.ops.operations.access import rotate
from clusterkit.ops.operations.deploy import down, extra_vars, prepare, restart
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.outcomes import Outcome, Step, Task
from clusterkit.ops.state import audit, lock
from clusterkit.ops.state.credentials import app_environment, pki, variable_changes
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.contract.cluster_file import ClusterFile
from tests.support.inputs import vaults
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE
from tests.unit.ops.operations.playbook_references import ANSIBLE, complaints

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

pytestmark = pytest.mark.component
QUIET = Console(quiet=True)
FACTS: dict[str, Any] = {
    "python": "3.11",
    "machine": "x86_64",
    "cores": 2,
    "memory": 8192,
    "disk": 40_000,
    "queue_logs": 0,
    "control_address": "192.0.2.9",
    "programs": {},
    "operators": [],
    "restart_reasons": [],
    "servers": {},
    "store": "",
}


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    """Two hosts with certificates."""
    file = inventory.directory / "hosts.yml"
    file.write_text(file.read_text().replace("{h1: }", "{h1: {ansible_host: 192.0.2.1}}", 1))
    return inventory.load()


@pytest.fixture
def private(inventory: Inventory) -> Cluster:
    """One host, without certificates."""
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    return inventory.load()


def for_release(cluster: Cluster) -> dict[str, Any]:
    facts = HostFacts(**FACTS)
    archive = cluster.root / "r1-cp311.tar"
    tarfile.open(archive, "w").close()
    built = Release("r1", {Target("3.11", "x86_64"): archive})
    environment = app_environment.load(cluster)
    hosts = dict.fromkeys(cluster.hosts, facts)
    return extra_vars.for_release(cluster, Credentials.load(cluster), environment, built, hosts)


@pytest.fixture
def watched(inventory: Inventory, cluster: Cluster) -> Cluster:
    """A cluster with its own Prometheus."""
    inventory.settings(x="prometheus: true\nalerts: {webhook: {command: echo https://example.org}}")
    return inventory.load()


@pytest.mark.parametrize("kind", ["cluster", "watched", "private"])
def test_release_passes_all_role_variables(kind: str, request: pytest.FixtureRequest) -> None:
    cluster: Cluster = request.getfixturevalue(kind)
    variables = for_release(cluster) | {"cluster_handover": "/socket"}
    assert complaints(cluster, "up", variables) == []
    assert complaints(cluster, "first_install", variables) == []
    del variables["cluster_roles"]["rabbitmq"][cluster.group("brokers")[0]]["reload"]
    assert "'reload' is undefined" in str(complaints(cluster, "up", variables))


#: The variables that the commands add for the playbooks that change brokers.
SWITCHES: dict[str, Any] = {
    **dict.fromkeys(["broker_version", "broker_bundle"], "new"),
    "broker_hosts": ("h1",),
    "broker_gate_timeout": 1,
    "broker_khepri": True,
    "broker_khepri_last": True,
    "broker_host": "h1",
    "cluster_services": [],
}
RARE = [path.stem for path in ANSIBLE.glob("playbooks/broker_*.yml") if path.stem != "broker_remove"]


@pytest.mark.parametrize("name", [*sorted(RARE), "rotate", "takeover"])
def test_maintenance_playbooks_read_only_defined_variables(cluster: Cluster, name: str) -> None:
    assert complaints(cluster, name, extra_vars.for_brokers(cluster) | SWITCHES) == []


def test_a_broker_that_has_left_the_inventory_is_removed_without_an_entry(cluster: Cluster) -> None:
    found = complaints(cluster, "broker_remove", extra_vars.for_brokers(cluster) | SWITCHES)
    # h2 is no broker, so it stands in for the leaving host, and is never among those that stay.
    assert [item for item in found if not re.match(r"broker_remove: (Check that|Forget).* on h2", item)] == []


@pytest.mark.parametrize("name", ["down", "destroy", "logs", "stop_schedulers", "stop_workers"])
def test_stopping_needs_only_the_base_variables(cluster: Cluster, name: str) -> None:
    assert complaints(cluster, name, session.base_variables(cluster)) == []


def test_a_release_needs_no_archive_for_the_python_of_a_server_only_host(cluster: Cluster) -> None:
    hosts = dict.fromkeys(cluster.hosts, HostFacts(**FACTS))
    hosts["broker-only"] = HostFacts(**{**FACTS, "python": "3.14"})
    assert set(extra_vars.targets(cluster, hosts).values()) == {Target("3.11", "x86_64")}


class Handed:
    """A fake playbook runner that records and validates the variables of each run."""

    def __init__(self) -> None:
        self.runs: list[tuple[str, dict[str, Any]]] = []

    def run(self, cluster: Cluster, name: str, variables: dict[str, Any], *_: Any, **__: Any) -> Outcome:
        assert name in self.names or complaints(cluster, name, variables) == []
        self.runs.append((name, variables))
        fit = {host: {**FACTS, "running": False} for host in cluster.hosts}
        ran = {host: {"stdout": f"ran on {host}"} for host in cluster.hosts}
        restarted = Step("Restart", "service_control", "h1", {"affected": ["flower"]})
        return Outcome({Task.FIND_PROBLEMS: fit, Task.RUN_HOOK: ran}, steps=[restarted])

    @property
    def names(self) -> list[str]:
        return [name for name, _ in self.runs]


@pytest.fixture
def handed(monkeypatch: pytest.MonkeyPatch) -> Handed:
    found = Handed()
    monkeypatch.setattr(playbook, "run", found.run)
    return found


def store_files(variables: dict[str, Any], host: str) -> dict[str, str]:
    """Return the content of the result store's files on ``host``, by file name."""
    files = variables["cluster_roles"]["valkey"][host]["service_set"]["files"]
    return {file["path"].rpartition("/")[2]: file["content"] for file in files}


def deployed(cluster: Cluster) -> Credentials:
    """Create the secrets and the cluster files of a first deployment."""
    keys = Credentials.load(vaults.writable(cluster))
    cluster_files.write_here(cluster, keys.secrets, {})
    return keys


def test_old_ca_and_passwords_stay_until_the_rotation_is_finished(
    cluster: Cluster, handed: Handed, monkeypatch: pytest.MonkeyPatch
) -> None:
    def producers() -> list[str]:
        return re.findall(
            r"^user (producer\S*)", store_files(handed.runs[-1][1], "h1")["users.acl"], re.MULTILINE
        )

    old = deployed(cluster).pki
    assert old
    with pytest.raises(PreflightError, match="no rotation to finish"):
        rotate.rotate(cluster, QUIET, finish=True)
    for ca in (True, True, False):  # a timer or a renewal neither finishes it nor starts another
        waiting = rotate.rotate(cluster, QUIET, ca=ca)
        assert (waiting.step, producers()) == ("trust", ["producer", "producer~2"])
    assert waiting.ca.startswith(old.ca)
    assert list(rotation.observe(cluster, None).unfinished) == ["the CA"]
    monkeypatch.setattr(session, "monitor", lambda _: None)
    monkeypatch.setattr(rotation, "outdated", lambda *_: ["producer client on h9"])
    with pytest.raises(PreflightError, match="producer client on h9"):
        rotate.rotate(cluster, QUIET, finish=True)
    assert pki.stored(cluster).ca == waiting.ca
    assert old.ca not in rotate.rotate(cluster, QUIET, finish=True, revoke=True).ca
    assert producers() == ["producer~2"]
    assert not rotation.observe(cluster, None).unfinished


def test_ca_rotation_trusts_both_cas_while_it_reissues_certificates(cluster: Cluster, handed: Handed) -> None:
    first = deployed(cluster).pki
    assert first
    rotate.rotate(cluster, QUIET, ca=True, revoke=True)
    first_run, *steps, last = handed.runs
    trusting, issuing, settled = (store_files(variables, "h1") for _, variables in steps)
    assert [files["ca.pem"].count("BEGIN CERTIFICATE") for files in (trusting, issuing, settled)] == [2, 2, 1]
    assert trusting["cert.pem"] == first.hosts["h1"].certificate
    assert issuing["cert.pem"] != first.hosts["h1"].certificate
    assert first.ca not in settled["ca.pem"]
    assert (cluster.state_dir / "ca.pem").read_text() == settled["ca.pem"]
    assert pki.stored(cluster).step == "settled"
    assert (first_run[0], last[0]) == ("preflight", "restart")
    # These services read the CA only at start-up.
    assert last[1]["cluster_services"] == ["metrics", "flower"]


@pytest.mark.parametrize("runs", [True, False])
def test_ca_rotation_restarts_alertmanager_if_it_is_deployed(
    watched: Cluster, handed: Handed, monkeypatch: pytest.MonkeyPatch, *, runs: bool
) -> None:
    there = [ServiceStatus("h1", "alertmanager", "running", 7, 60)] if runs else []
    monkeypatch.setattr(checks, "services", lambda _: there)
    deployed(watched)
    rotate.rotate(watched, QUIET, ca=True, revoke=True)
    assert ("alertmanager" in handed.runs[-1][1]["cluster_services"]) is runs


def test_ca_rotation_is_unfinished_until_flower_has_restarted(
    cluster: Cluster, handed: Handed, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(cluster: Cluster, name: str, *arguments: Any) -> Outcome:
        if name == "restart":
            raise playbook.PlaybookError("h1 is unreachable", 1)
        return handed.run(cluster, name, *arguments)

    monkeypatch.setattr(playbook, "run", run)
    deployed(cluster)
    with pytest.raises(playbook.PlaybookError):
        rotate.rotate(cluster, QUIET, ca=True, revoke=True)
    assert pki.stored(cluster).step == "drop", "so `tls renew --due` resumes it"


def test_rotates_only_the_named_hosts(cluster: Cluster, handed: Handed) -> None:
    first = Credentials.load(vaults.writable(cluster)).pki
    rotate.rotate(cluster, QUIET, only=["h2"])
    assert first
    assert handed.names == ["preflight", "rotate"]
    assert store_files(handed.runs[1][1], "h1")["cert.pem"] == first.hosts["h1"].certificate
    assert pki.stored(cluster).hosts["h2"].certificate != first.hosts["h2"].certificate


def test_restarts_only_the_named_services(cluster: Cluster, handed: Handed) -> None:
    assert restart.restart(cluster, ["flower"], QUIET, gate_timeout=7) == ["flower"]
    ((name, variables),) = handed.runs
    assert (name, variables["cluster_services"]) == ("restart", ["flower"])
    assert variables["broker_gate_timeout"] == 7


def test_a_hook_runs_once_on_a_host_that_has_worker_nodes(
    inventory: Inventory, cluster: Cluster, handed: Handed
) -> None:
    inventory.nodes("name: cpu, queues: [default, cpu, io], hosts: [h2]")
    cluster = inventory.load()
    keys, environment = Credentials.load(cluster), app_environment.load(cluster)
    changes = variable_changes.compare(cluster, environment, keys.secrets)
    ready = prepare.Prepared({}, keys, Release("r1", {}), for_release(cluster), environment, changes)
    hooks = prepare.hooks(cluster, ready, Record.load(cluster), "release", Progress("", [], QUIET))
    assert hooks.run("the order") == "ran on h2"
    ((name, variables),) = handed.runs
    (file,) = variables["cluster_hook"]["file_set"]["files"]
    assert (name, file["content"], variables["cluster_hook_host"]) == ("hook", "the order", "h2")


def test_destroy_leaves_only_the_audit_log(private: Cluster, handed: Handed) -> None:
    Credentials.load(private)
    down.destroy(private, QUIET)
    assert handed.names == ["destroy"]
    assert not private.state_dir.exists()
    assert not private.home.exists()
    assert [entry.outcome for entry in audit.entries(private, 9)] == ["ok"]


def test_destroy_locks_out_other_commands_until_the_files_are_gone(
    private: Cluster, handed: Handed, monkeypatch: pytest.MonkeyPatch
) -> None:
    def another_command() -> None:
        with pytest.raises(lock.LockedError), lock.cluster_lock(private):
            pass

    def remove_slowly(path: Any, **options: Any) -> None:
        remove(path, **options)
        contextvars.Context().run(another_command)
        removed.append(path)

    remove, removed = shutil.rmtree, list[Any]()
    Credentials.load(private)
    (private.state_dir / "releases").mkdir(exist_ok=True)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", remove_slowly)
        down.destroy(private, QUIET)
    assert removed
    assert not private.state_dir.exists()


def test_rewriting_the_operator_file_keeps_the_task_names(cluster: Cluster) -> None:
    path = cluster.operator_file
    keys = Credentials.load(cluster)
    keys.write_operator_file(cluster)
    assert ClusterFile.load(path).tasks == {}
    keys.write_cluster_files(cluster, {"tasks.a": "cpu"})
    keys.write_operator_file(cluster)
    assert ClusterFile.load(path).tasks == {"tasks.a": "cpu"}
