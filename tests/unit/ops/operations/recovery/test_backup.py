"""Backup files are encrypted, validated before a restore, and never overwrite existing files."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from clusterkit.ops.common.errors import PreflightError, ReleaseError
from clusterkit.ops.operations.recovery import backup, restoration
from clusterkit.ops.operations.schedule import ScheduleEntry
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.credentials.vault import Vault
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records.drain_marks import DrainMark
from clusterkit.ops.state.records.releases import new_entry
from clusterkit.runtime.contract.pauses import Pause
from clusterkit.runtime.errors import BadInputError
from tests.unit.ops.conftest import Inventory
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE

VAULT = Vault(typed="of the backup")
BACKUP = backup.Backup(
    cluster="test",
    made=datetime(2026, 1, 2, tzinfo=UTC),
    inventory={"hosts.yml": b"brokers: {}\n", "group_vars/all.yml": b"# \xff\n"},
    state={"vault.yml": b"$ANSIBLE_VAULT;1.1;AES256\n", "vault-password": b"secret\n"},
    definitions={"queues": []},
    schedule=(ScheduleEntry("nightly", {"definition": "{}"}, 12.5),),
    modes={"hosts.yml": 0o644},
    release=new_entry("0123456789ab", "rollback", ".", {}, pinned=True),
    paused=(Pause("cpu", "ann", "2026-01-01T00:00:00+00:00", "a test"),),
    drained=(DrainMark("h2", "2026-01-01T00:00:00+00:00", "ann"),),
)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "test.backup"
    path.write_bytes(VAULT.encrypt(BACKUP.to_bytes()))
    return path


def test_round_trips_without_exposing_secrets(file: Path) -> None:
    assert backup.read(file, VAULT) == BACKUP
    assert b"secret" not in file.read_bytes()
    assert "secret" not in repr(BACKUP)


def test_reads_a_backup_without_a_release(file: Path) -> None:
    added = {"release", "paused", "drained", "statics"}
    old = {key: value for key, value in json.loads(BACKUP.to_bytes()).items() if key not in added}
    found = backup.Backup.from_bytes(json.dumps(old).encode(), file)
    assert found == replace(BACKUP, release=None, paused=(), drained=())


def test_refuses_to_deploy_another_release(inventory: Inventory) -> None:
    cluster = inventory.load()
    restoration.require_release(cluster, BACKUP.release, "0123456789ab")
    with pytest.raises(ReleaseError, match=r"ran release 0123456789ab \(rollback by .* builds release other"):
        restoration.require_release(cluster, BACKUP.release, "other")


def test_rejects_a_wrong_password_and_a_corrupt_file(file: Path) -> None:
    with pytest.raises(PreflightError, match="cannot be decrypted with this password"):
        backup.read(file, Vault(typed="another"))
    content = bytearray(file.read_bytes())
    content[-20] ^= 1
    file.write_bytes(content)
    with pytest.raises(PreflightError, match="cannot be decrypted"):
        backup.read(file, VAULT)


@pytest.mark.parametrize(
    "content", [b"{}", b"text", b'{"format": "clusterkit backup 1"}', b'{"format": "clusterkit backup 2"}']
)
def test_rejects_files_that_are_not_backups(content: bytes, file: Path) -> None:
    file.write_bytes(VAULT.encrypt(content))
    with pytest.raises(BadInputError, match="is not a cluster backup"):
        backup.read(file, VAULT)
    file.write_bytes(content)
    with pytest.raises(BadInputError, match="is not a cluster backup"):
        backup.read(file, VAULT)


@pytest.mark.parametrize("name", ["../../etc/passwd", "/etc/passwd"])
def test_rejects_path_traversal(name: str, file: Path) -> None:
    evil = backup.Backup(**{**vars(BACKUP), "inventory": {name: b""}})
    file.write_bytes(VAULT.encrypt(evil.to_bytes()))
    with pytest.raises(BadInputError, match="points outside its directory"):
        backup.read(file, VAULT)


def test_restores_file_permissions_and_defaults_to_private(inventory: Inventory, tmp_path: Path) -> None:
    directory, cluster = tmp_path / "elsewhere" / "test", inventory.load()
    directory.mkdir(parents=True)
    (directory / "hosts.yml").write_text("other")
    aside = restoration.restore_files(BACKUP, cluster, directory, keep_inventory=False)
    assert aside
    assert (aside / "inventory" / "hosts.yml").read_text() == "other"
    modes = {name: (directory / name).stat().st_mode & 0o777 for name in BACKUP.inventory}
    assert modes == {"hosts.yml": 0o644, "group_vars/all.yml": 0o600}


def test_validates_the_inventory_in_a_temporary_directory(inventory: Inventory) -> None:
    files = backup.files_in(inventory.directory)
    found = restoration.load_cluster(backup.Backup(**{**vars(BACKUP), "inventory": files}), inventory.root)
    assert found.directory.is_relative_to(inventory.root / ".cluster")
    assert list((inventory.root / ".cluster").iterdir()) == []


#: Reads a backup from stdin and is killed while validating its inventory.
KILLED_RESTORE = """
import os, pathlib, signal, sys
from clusterkit.ops.operations.recovery import backup, restoration
restoration.loader.load = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
root = pathlib.Path(sys.argv[1])
restoration.load_cluster(backup.Backup.from_bytes(sys.stdin.buffer.read(), root), root)
"""


def test_cleans_up_after_a_killed_restore(inventory: Inventory) -> None:
    content = replace(BACKUP, inventory=backup.files_in(inventory.directory))
    command = [sys.executable, "-c", KILLED_RESTORE, str(inventory.root)]
    assert subprocess.run(command, input=content.to_bytes(), check=False).returncode == -signal.SIGKILL
    restoration.load_cluster(content, inventory.root)
    assert list((inventory.root / ".cluster").iterdir()) == []


@pytest.mark.parametrize("own", [True, False], ids=["its own backup", "another cluster's backup"])
def test_new_checkout_takes_over_a_local_cluster_only_with_its_own_backup(
    inventory: Inventory, own: bool
) -> None:
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    cluster = inventory.load().model_copy(update={"home": inventory.root / "shared"})
    cookie = cluster.home / "rabbitmq" / ".erlang.cookie"
    cookie.parent.mkdir(parents=True)
    kept = secrets.of(cluster)
    cookie.write_text(kept.erlang_cookie if own else "another")
    content = replace(BACKUP, state=backup._state_files(cluster.state_dir))
    shutil.rmtree(cluster.state_dir)
    restoration.restore_files(content, cluster, cluster.directory, keep_inventory=True)
    refused = pytest.raises(PreflightError, match="another checkout")
    with (
        contextlib.nullcontext() if own else refused,
        cluster_lock(cluster),
    ):  # as the deployment that follows does
        pass


def test_a_forced_restore_replaces_the_secrets_of_a_local_cluster(inventory: Inventory) -> None:
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    cluster, directory = inventory.load(), inventory.directory
    kept = secrets.of(cluster)
    content = replace(
        BACKUP, inventory=backup.files_in(directory), state=backup._state_files(cluster.state_dir)
    )
    assert restoration.conflicts(content, cluster, directory) == []
    shutil.rmtree(cluster.state_dir)
    assert restoration.conflicts(content, cluster, directory) == []
    assert secrets.of(cluster) != kept
    other = backup._state_files(cluster.state_dir)
    inventory.write("other", "notes.md")
    files = [cluster.state_dir / "vault.yml", cluster.state_dir / "vault-password"]
    assert restoration.conflicts(content, cluster, directory) == [directory, *files]
    assert restoration.conflicts(content, cluster, directory, keep_inventory=True) == files
    aside = restoration.restore_files(content, cluster, directory, keep_inventory=False)
    assert aside
    assert backup._state_files(aside) == other
    assert secrets.of(cluster) == kept
