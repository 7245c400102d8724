"""A cluster that a clusterkit older than 1.0.0rc2 deployed, or that has further apps, is refused."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from rich.console import Console

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import GROUPS, Cluster
from clusterkit.ops.operations.release import rollout
from clusterkit.ops.state import lock
from clusterkit.ops.state.records import deployed, releases
from clusterkit.ops.state.sharing import shared, snapshot
from clusterkit.ops.state.sharing.old_cluster import OldClusterError
from clusterkit.runtime.contract.manifest import Signatures
from clusterkit.runtime.errors import BadInputError
from tests.unit.ops.conftest import Inventory

SIGNATURES: Signatures = {"parameters": {}, "wrapped": [], "schedule": {}}
ROOT = Path(__file__).parents[5]
OLD_FILE = '{"format": 1, "cluster": "test", "role": "operator", "result_url": "redis://127.0.0.1:1/0"}'
RC1_FILE = OLD_FILE.replace("}", ', "defer_calls_by_name": false, "keep_db_connections": false}')


@pytest.fixture
def local(tmp_path: Path) -> Cluster:
    shutil.copytree(ROOT / "deploy/clusters/local", tmp_path / "deploy/clusters/local")
    (tmp_path / "tasks").mkdir()
    return loader.load("local", tmp_path)


@pytest.mark.parametrize(("command", "content"), [("up", RC1_FILE), ("status", OLD_FILE)], ids=["rc1", "0.6"])
def test_commands_refuse_old_files_and_change_nothing(
    command: str, content: str, local: Cluster, tmp_path: Path
) -> None:
    state = local.state_dir
    state.mkdir(parents=True)
    (state / "operator.json").write_text(content)
    done = subprocess.run(
        [sys.executable, "-m", "clusterkit", "cluster", command],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 4, done.stderr
    assert "was deployed by a clusterkit older than 1.0.0rc2" in " ".join(done.stderr.split())
    assert "1.0.0rc2 first, which is commit cab4bb20" in " ".join(done.stderr.split())
    assert [path.name for path in state.iterdir()] == ["operator.json"]


@pytest.mark.parametrize("version", ["0.6.0", "1.0.0rc1"])
def test_refuses_old_state_on_the_hosts(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, version: str
) -> None:
    cluster = inventory.load()
    monkeypatch.setattr(shared, "__version__", version)
    with monkeypatch.context() as old, lock.cluster_lock(cluster):
        if version == "0.6.0":
            old.setattr(snapshot, "FILES", (*snapshot.FILES, "scaled-hosts.yml"))  # only 0.x has this file
            (cluster.state_dir / "scaled-hosts.yml").touch()
        releases.Record.load(cluster).deployed("r1", "up", ".", {})
    with pytest.raises(OldClusterError):
        shared.pull(cluster)
    with pytest.raises(OldClusterError), lock.cluster_lock(cluster):
        pass


def deploy(cluster: Cluster, release_id: str, signatures: Signatures) -> None:
    record = releases.Record.load(cluster)
    record.deployed(release_id, "up", ".", {})
    record.update_tasks({}, signatures)


@pytest.mark.parametrize("on_hosts", [True, False])
def test_accepts_the_oldest_version_but_none_of_the_releases_before_it(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, *, on_hosts: bool
) -> None:
    cluster = request.getfixturevalue("inventory").load() if on_hosts else request.getfixturevalue("local")
    monkeypatch.setattr(shared, "__version__", "1.0.0rc2")
    with lock.cluster_lock(cluster):
        deploy(cluster, "r1", SIGNATURES)
        deploy(cluster, "r2", {**SIGNATURES, "runtime": "1.0.0rc2"})
    with pytest.raises(BadInputError, match="release r1 was built by a clusterkit older than"):
        rollout.rollback(cluster, Console(quiet=True))
    with lock.cluster_lock(cluster):
        deploy(cluster, "r1", SIGNATURES)  # 1.0.0rc2 could roll back to it
    with pytest.raises(OldClusterError), lock.cluster_lock(cluster):
        pass


@pytest.mark.parametrize(("runtime", "is_noted"), [("1.0.0rc2", True), ("1.0.0rc3", False)])
def test_a_rollback_names_the_removed_modules_that_its_release_may_use(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, runtime: str, is_noted: bool
) -> None:
    cluster, console = inventory.load(), Console(record=True)
    with lock.cluster_lock(cluster):
        deploy(cluster, "r1", {**SIGNATURES, "runtime": runtime})
        deploy(cluster, "r2", {**SIGNATURES, "runtime": runtime})
    monkeypatch.setattr(rollout, "_roll", lambda *_, **__: None)
    rollout.rollback(cluster, console)
    assert ("they will never run" in console.export_text()) == is_noted


def test_accepts_the_hosts_once_the_old_version_has_destroyed_the_cluster(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = inventory.load()
    with monkeypatch.context() as old:
        old.setattr(shared, "__version__", "0.6.0")
        with lock.cluster_lock(cluster):
            releases.Record.load(cluster).deployed("r1", "up", ".", {})
            shared.push(cluster)
            shared.clear(cluster)
    cluster.operator_file.write_text(OLD_FILE)  # as in another operator's clone
    with lock.cluster_lock(cluster):
        releases.Record.load(cluster).deployed("r2", "up", ".", {})
    shared.pull(cluster)
    assert [entry.id for entry in releases.Record.load(cluster).entries] == ["r2"]


def test_refuses_hosts_that_still_serve_a_further_app(inventory: Inventory) -> None:
    cluster = inventory.load()
    version = deployed.Version(content={"host h1": "", "apps.billing": ""}, revision=None)
    with lock.cluster_lock(cluster):
        deployed.update(cluster, versions={"inventory": version})
    with pytest.raises(PreflightError, match=r"further apps.*\s+billing\n"), lock.cluster_lock(cluster):
        pass


def test_refuses_a_local_cluster_that_still_has_the_store_of_a_further_app(local: Cluster) -> None:
    (local.home / "stores/app-billing").mkdir(parents=True)
    with pytest.raises(PreflightError, match=r"further apps.*\s+billing\n"), lock.cluster_lock(local):
        pass
    (local.home / "stores/app-billing").rmdir()  # as `app remove` did
    with lock.cluster_lock(local):
        pass


def test_refuses_the_inventory_of_a_further_app(inventory: Inventory) -> None:
    inventory.hosts("\n".join(f"{group}: {{hosts: {{h1: }}}}" for group in GROUPS if group != "brokers"))
    inventory.settings(broker_url="broker_url: {file: servers-secrets.cfg}")
    (problem,) = inventory.problems
    assert problem.endswith("(docs/howto/existing-servers.md#several-apps)")
