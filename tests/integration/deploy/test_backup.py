"""A destroyed cluster is restored from its backup, and existing clients can connect again."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from celery.schedules import crontab, schedule
from redbeat import RedBeatSchedulerEntry
from redbeat.decoder import RedBeatJSONEncoder

from clusterkit.ops.build import release
from clusterkit.ops.operations.recovery import backup, restoration
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials.vault import Vault
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime import client, submit_many
from clusterkit.runtime.core.store import paused_queues, revokes
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

#: Half a year from now.
YEARLY = crontab(minute=0, hour=0, day_of_month=1, month_of_year=(datetime.now(UTC).month + 5) % 12 + 1)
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


def make_overdue(file: Path, password: Path) -> None:
    """Edit a backup as if the entry `yearly` had missed two runs since."""
    vault = Vault(password)
    saved = backup.read(file, vault)
    last = datetime.now(UTC) - timedelta(days=800)
    meta = json.dumps({"last_run_at": last, "total_run_count": 1}, cls=RedBeatJSONEncoder)
    entries = tuple(
        replace(entry, fields=entry.fields | {"meta": meta}, due=last.timestamp())
        if entry.name == "yearly"
        else entry
        for entry in saved.schedule
    )
    file.write_bytes(vault.encrypt(replace(saved, schedule=entries).to_bytes()))


def check_job_runs(cluster: LocalCluster) -> None:
    job = submit_many("tasks.probes.echo", ["tea"], app=cluster.producer(), job="saved")
    assert (job.resumed, [outcome.get() for _, outcome in job.as_completed(WAIT_TIMEOUT)]) == (0, ["tea"])


def check_store(cluster: LocalCluster, restored: backup.Backup) -> None:
    store = session.operator_app(cluster.model).backend.client
    assert revokes.has(store, ["revoked-before-the-backup"])
    check_job_runs(cluster)  # again, because the backup has neither its message nor its result
    assert restoration.later_pauses(restored, store, cluster.model) == []
    (line,) = restoration.later_pauses(replace(restored, paused=()), store, cluster.model)
    assert line.startswith("queue io was paused after the backup, and stays paused")


@pytest.mark.usefixtures("_inventory_stays")
def test_restores_a_destroyed_cluster_from_its_backup(cluster: LocalCluster, tmp_path: Path) -> None:
    old_client, file, password = tmp_path / "client.json", tmp_path / "it.backup", tmp_path / "password"
    password.write_text("of the backup\n")
    shutil.copy(cluster.home / "client.json", old_client)
    secrets, operator = (cluster.home / "vault.yml").read_bytes(), session.operator_app(cluster.model)
    entry = RedBeatSchedulerEntry(
        "nightly", "tasks.probes.echo", schedule(timedelta(hours=9)), args=["mine"], app=operator
    )
    entry.save()
    revokes.add(revokes.entries(["revoked-before-the-backup"]), operator.backend.client)
    RedBeatSchedulerEntry(
        "yearly", "tasks.probes.echo", YEARLY, args=["overdue"], options={"queue": "io"}, app=operator
    ).save()
    check_job_runs(cluster)
    cluster.make("queue-pause", "QUEUE=io", "REASON=a test")
    paused, running = paused_queues.read(operator.backend.client, ["io"]), Record.load(cluster.model).current
    assert running
    broker = session.administrator(cluster.model)
    broker.add_definitions({"queues": [QUEUE | {"vhost": broker.vhost}]})

    cluster.make("cluster-backup", f"FILE={file}", f"PASSWORD_FILE={password}")
    assert file.stat().st_mode & 0o777 == 0o600
    assert file.read_bytes().startswith(b"$ANSIBLE_VAULT;")
    cluster.make("cluster-destroy", "YES=1")
    make_overdue(file, password)
    shutil.rmtree(cluster.directory)

    wrong = tmp_path / "wrong"
    wrong.write_text("another\n")
    output = cluster.make("cluster-restore", f"FILE={file}", f"PASSWORD_FILE={wrong}", code=4).stderr
    assert "cannot be decrypted" in output
    assert not cluster.directory.exists(), "nothing was changed"
    done = json.loads(
        cluster.make("cluster-restore", f"FILE={file}", f"PASSWORD_FILE={password}", "JSON=1").stdout
    )
    try:
        assert paused_queues.read(session.operator_app(cluster.model).backend.client, ["io"]) == paused
        check_store(cluster, backup.read(file, Vault(password)))
        assert eventually(lambda: cluster.waiting("io"), what="the overdue task waits", cluster=cluster) == 1
    finally:
        key = "clusterkit:redbeat:yearly"
        RedBeatSchedulerEntry.from_key(key, app=session.operator_app(cluster.model)).delete()
        cluster.make("queue-resume", "QUEUE=io")
    assert done["release"] == release.original(running.id)
    assert all(any(text in line for line in done["not_restored"]) for text in ("repeat any", "revoke them"))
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
