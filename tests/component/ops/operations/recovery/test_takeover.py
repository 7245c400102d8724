"""What a takeover refuses, and when it resumes. tests/cluster/test_takeover.py runs it on hosts."""

from __future__ import annotations

import tarfile
from typing import TYPE_CHECKING

import pytest
from rich.console import Console

from clusterkit.ops.build.release import Release, Target
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.operations.deploy import prepare
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.operations.recovery import takeover as operation
from clusterkit.ops.remote import playbook
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.ops.state import identity
from clusterkit.ops.state.credentials import keystore, pki
from clusterkit.ops.state.credentials.vault import COMMAND_VARIABLE, PASSWORD_VARIABLE
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records import takeover
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.errors import InterruptedByUserError
from tests.support.inputs import vaults
from tests.unit.ops.operations.playbook_references import complaints
from tests.unit.ops.operations.test_playbook_variables import FACTS, for_release

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

QUIET = Console(quiet=True)


@pytest.fixture
def cluster(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A cluster that has secrets, but no release."""
    monkeypatch.setenv(PASSWORD_VARIABLE, "the old password")
    file = inventory.directory / "hosts.yml"
    file.write_text(file.read_text().replace("{h1: }", "{h1: {ansible_host: 192.0.2.1}}", 1))
    cluster = inventory.load()
    with cluster_lock(cluster):
        Credentials.load(cluster)
    return cluster


def test_needs_no_vault_password_but_refuses_an_unusable_one(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(PASSWORD_VARIABLE, "a new password")
    operation.check(cluster)
    monkeypatch.delenv(PASSWORD_VARIABLE)
    operation.check(cluster)
    monkeypatch.setenv(COMMAND_VARIABLE, "exit 3")
    with pytest.raises(PreflightError, match="cannot get the vault password"):
        operation.check(cluster)


def test_keeps_the_secrets_if_there_is_no_release_to_start(cluster: Cluster) -> None:
    before = keystore.path_of(cluster).read_bytes()
    with pytest.raises(PreflightError, match="no release history"):
        operation.take_over(cluster, QUIET)
    assert keystore.path_of(cluster).read_bytes() == before
    takeover.refuse(cluster)


def test_keeps_the_secrets_until_the_services_have_stopped(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = cluster.root / "r1-cp311.tar"
    tarfile.open(archive, "w").close()
    with cluster_lock(cluster):
        Record.load(cluster).deployed("r1", "up", ".", {})

    def run(_: Cluster, name: str, *__: object) -> Outcome:
        if name == "down":
            raise InterruptedByUserError("interrupted")
        return Outcome({Task.INSTALL_RELEASE: {"h1": {"manifest": {"tasks": {}}}}})

    hosts = dict.fromkeys(cluster.hosts, HostFacts(**FACTS))
    monkeypatch.setattr(prepare, "check_hosts", lambda *_, **__: hosts)
    monkeypatch.setattr(
        prepare, "running_release", lambda *_: Release("r1", {Target("3.11", "x86_64"): archive})
    )
    monkeypatch.setattr(playbook, "run", run)
    before = keystore.path_of(cluster).read_bytes()
    with pytest.raises(InterruptedByUserError):
        operation.take_over(cluster, QUIET)
    assert keystore.path_of(cluster).read_bytes() == before
    takeover.refuse(cluster)  # `cluster up` can start the services again


def test_resumes_only_with_the_secrets_that_the_brokers_have(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with cluster_lock(cluster):
        assert not operation._can_resume(cluster)
        takeover.save(cluster)
        assert not operation._can_resume(cluster)
        takeover.save(cluster, pki.stored(cluster).ca)
        assert operation._can_resume(cluster)
        monkeypatch.setenv(PASSWORD_VARIABLE, "a new password")
        assert not operation._can_resume(cluster)
        keystore.reset(cluster)
        Credentials.load(cluster)
        assert not operation._can_resume(cluster)


def test_only_a_takeover_accepts_hosts_with_another_ca(cluster: Cluster, tmp_path: Path) -> None:
    hosts = {"h1": vaults.certificates(tmp_path / "other", {}).ca}
    with identity.any_ca():
        identity.check_hosts(cluster, hosts)
    with pytest.raises(PreflightError, match="another checkout"):
        identity.check_hosts(cluster, hosts)
    takeover.save(cluster)
    with pytest.raises(PreflightError, match="is unfinished"):
        identity.check_hosts(cluster, hosts)


def test_refuses_deployments_while_unfinished(cluster: Cluster) -> None:
    takeover.save(cluster)
    with pytest.raises(PreflightError, match="is unfinished") as caught:
        prepare.preflight(cluster, QUIET)
    assert "clusterkit cluster takeover" in caught.value.next_step


def test_refuses_to_run_in_a_ci_job(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    with pytest.raises(PreflightError, match="a CI job cannot replace"):
        operation.check(cluster)


def test_passes_all_role_variables(cluster: Cluster) -> None:
    assert complaints(cluster, "takeover", for_release(cluster)) == []
