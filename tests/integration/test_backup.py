"""A destroyed cluster is restored from its backup, and existing clients can connect again."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
from celery.schedules import schedule
from harness import WAIT_TIMEOUT, LocalCluster
from redbeat import RedBeatSchedulerEntry

from clusterkit.ops.remote import session
from clusterkit.runtime import client

QUEUE = {
    "name": "audit",
    "durable": True,
    "auto_delete": False,
    "arguments": {"x-queue-type": "quorum"},
}


@pytest.fixture
def _inventory_stays(cluster: LocalCluster, tmp_path: Path) -> Iterator[None]:
    """Restore the inventory for later tests, even if this test fails."""
    kept = shutil.copytree(cluster.directory, tmp_path / "inventory")
    yield
    if not cluster.directory.exists():
        shutil.copytree(kept, cluster.directory)


@pytest.mark.usefixtures("_inventory_stays")
def test_restores_a_destroyed_cluster_from_its_backup(cluster: LocalCluster, tmp_path: Path) -> None:
    old_client, file, password = tmp_path / "client.json", tmp_path / "it.backup", tmp_path / "password"
    password.write_text("of the backup\n")
    shutil.copy(cluster.home / "client.json", old_client)
    secrets = (cluster.home / "vault.yml").read_bytes()
    operator = session.operator_app(cluster.model)
    entry = RedBeatSchedulerEntry(
        "nightly", "tasks.probes.echo", schedule(timedelta(hours=9)), args=["mine"], app=operator
    )
    entry.save()
    broker = session.administrator(cluster.model)
    broker.add_definitions({"queues": [QUEUE | {"vhost": broker.vhost}]})

    cluster.make("cluster-backup", f"FILE={file}", f"PASSWORD_FILE={password}")
    assert file.stat().st_mode & 0o777 == 0o600
    assert file.read_bytes().startswith(b"$ANSIBLE_VAULT;")
    cluster.make("cluster-destroy", "YES=1")
    shutil.rmtree(cluster.directory)

    wrong = tmp_path / "wrong"
    wrong.write_text("another\n")
    output = cluster.make("cluster-restore", f"FILE={file}", f"PASSWORD_FILE={wrong}", code=4).stderr
    assert "cannot be decrypted" in output
    assert not cluster.directory.exists(), "nothing was changed"
    done = json.loads(
        cluster.make("cluster-restore", f"FILE={file}", f"PASSWORD_FILE={password}", "JSON=1").stdout
    )
    assert done["definitions"] == [f"queue audit in {cluster.name}"]
    assert (cluster.home / "vault.yml").read_bytes() == secrets
    app = client.connect(path=old_client)
    assert app.send_task("tasks.probes.echo", ["as before"]).get(timeout=WAIT_TIMEOUT) == "as before"
    restored = RedBeatSchedulerEntry.from_key(
        "clusterkit:redbeat:nightly", app=session.operator_app(cluster.model)
    )
    assert restored.args == ["mine"]
    restored.delete()
    assert "audit" in cluster.broker().queues()

    (cluster.home / "vault.yml").write_bytes(secrets + b"# another\n")
    output = cluster.make("cluster-restore", f"FILE={file}", f"PASSWORD_FILE={password}", code=2).stderr
    assert f"{cluster.home / 'vault.yml'}" in output
    assert "--force" in output
    (cluster.home / "vault.yml").write_bytes(secrets)
