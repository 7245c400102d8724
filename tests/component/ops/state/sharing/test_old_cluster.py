"""A cluster that a clusterkit older than 1.0.0rc3 deployed is refused."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from rich.console import Console

from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.operations.release import commands
from clusterkit.ops.state import lock
from clusterkit.ops.state.records import releases
from clusterkit.ops.state.sharing import shared
from clusterkit.ops.state.sharing.old_cluster import OldClusterError
from clusterkit.runtime.contract.manifest import Signatures
from clusterkit.runtime.errors import BadInputError

SIGNATURES: Signatures = {"parameters": {}, "wrapped": [], "schedule": {}}
ROOT = Path(__file__).parents[5]
OPERATOR_FILE = '{"format": 1, "cluster": "test", "role": "operator", "result_url": "redis://127.0.0.1:1/0"}'


@pytest.fixture
def local(tmp_path: Path) -> Cluster:
    shutil.copytree(ROOT / "deploy/clusters/local", tmp_path / "deploy/clusters/local")
    (tmp_path / "tasks").mkdir()
    return loader.load("local", tmp_path)


def deploy(cluster, release_id, runtime):
    record = releases.Record.load(cluster)
    record.deployed(release_id, "up", ".", {})
    record.update_tasks({}, SIGNATURES | ({"runtime": runtime} if runtime else {}))


@pytest.mark.parametrize(("command", "runtime"), [("up", "1.0.0rc2"), ("status", None)])
def test_commands_refuse_old_files_and_change_nothing(command, runtime, local, tmp_path):
    local.state_dir.mkdir(parents=True)
    local.operator_file.write_text(OPERATOR_FILE)
    deploy(local, "r1", runtime)
    before = {path: path.read_bytes() for path in local.state_dir.iterdir()}
    done = subprocess.run(
        [sys.executable, "-m", "clusterkit", "cluster", command],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 4, done.stderr
    assert "was deployed by a clusterkit older than 1.0.0rc3" in " ".join(done.stderr.split())
    assert "1.0.0rc3 first, which is commit 2f0ffcdd" in " ".join(done.stderr.split())
    assert {path: path.read_bytes() for path in local.state_dir.iterdir()} == before


@pytest.mark.parametrize("on_hosts", [True, False])
def test_accepts_the_oldest_version_but_none_of_the_releases_before_it(request, on_hosts):
    cluster = request.getfixturevalue("inventory").load() if on_hosts else request.getfixturevalue("local")
    with lock.cluster_lock(cluster):
        deploy(cluster, "r1", "1.0.0rc2")
        deploy(cluster, "r2", "1.0.0rc3")
    with pytest.raises(BadInputError, match="release r1 was built by a clusterkit older than"):
        commands.rollback(cluster, Console(quiet=True))
    with lock.cluster_lock(cluster):
        deploy(cluster, "r1", "1.0.0rc2")  # 1.0.0rc3 could roll back to it
    with pytest.raises(OldClusterError), lock.cluster_lock(cluster):
        pass
    if on_hosts:
        with pytest.raises(OldClusterError):
            shared.pull(cluster)


def test_accepts_the_hosts_once_the_old_version_has_destroyed_the_cluster(inventory):
    cluster = inventory.load()
    with lock.cluster_lock(cluster):
        deploy(cluster, "r1", "1.0.0rc2")
        shared.push(cluster)
        shared.clear(cluster)
    with lock.cluster_lock(cluster):
        deploy(cluster, "r2", "1.0.0rc3")
    shared.pull(cluster)
    assert releases.Record.load(cluster).entries[-1].id == "r2"
