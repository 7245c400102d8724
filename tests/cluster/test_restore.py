"""Restoring a backup to blank hosts after losing all hosts. Existing clients keep working."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from harness import WAIT_TIMEOUT
from labcluster import KEPT_LAB, MEASUREMENTS, LabCluster, up_result

from clusterkit.runtime import client


@pytest.mark.long
@pytest.mark.skipif(bool(KEPT_LAB), reason="a lab that is to stay is not thrown away")
def test_restores_a_backup_to_blank_hosts(cluster: LabCluster, tmp_path: Path) -> None:
    old_client, file, password = tmp_path / "client.json", tmp_path / "lab.backup", tmp_path / "password"
    password.write_text("of the backup\n")
    state = cluster.model.state_dir
    shutil.copy(state / "client.json", old_client)
    cluster.healthy()
    cluster.make("cluster-backup", f"FILE={file}", f"PASSWORD_FILE={password}")
    hosts = len(cluster.model.hosts)
    cluster.lab("lab-down")
    shutil.rmtree(state, ignore_errors=True)
    cluster.lab("lab-up", f"HOSTS={hosts}")
    # The new hosts have new SSH keys, so keep the new lab's inventory.
    restore = ("cluster-restore", f"FILE={file}", f"PASSWORD_FILE={password}", "KEEP=1", "JSON=1")
    result = up_result(cluster.make(*restore))
    MEASUREMENTS.append(f"{hosts} blank hosts restored from a backup: {result['seconds']} s")
    cluster.healthy()
    app = client.connect(path=old_client)
    assert app.send_task("tasks.probes.echo", ["as before"]).get(timeout=WAIT_TIMEOUT) == "as before"
