"""Backups of format 1, and backups whose inventory has removed keys, are restored."""

from __future__ import annotations

import base64
import json

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import topology
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.recovery import backup, restoration
from clusterkit.ops.remote import definitions
from clusterkit.ops.state.credentials import pki, secrets, vault
from tests.tools.samples import PASSWORD, SETTINGS

VAULT = vault.Vault(typed=PASSWORD)


@pytest.fixture(autouse=True)
def _no_vault_password(monkeypatch):
    for name in (vault.PASSWORD_VARIABLE, vault.COMMAND_VARIABLE, vault.VAULT_VARIABLE):
        monkeypatch.delenv(name, raising=False)


def restore(path, root):
    """Restore the backup's files. Return it, its cluster, and the definitions that a restore would add."""
    found, directory = backup.read(path, VAULT), root / "deploy/clusters/shop"
    assert not restoration.restore_files(
        found, restoration.load_cluster(found, root, directory), directory, keep_inventory=False
    )
    cluster = loader.load("shop", root)
    added, _ = definitions.additions(found.definitions, topology.definitions(cluster, secrets.of(cluster)))
    return found, cluster, [definitions.title(kind, item) for kind, items in added.items() for item in items]


def edit(path, section, name, change):
    """Replace a file in the backup ``path`` with what ``change`` makes of it."""
    content = json.loads(VAULT.decrypt(path.read_bytes(), path))
    changed = change(base64.b64decode(content[section].get(name, "")))
    content[section][name] = base64.b64encode(changed).decode()
    path.write_bytes(VAULT.encrypt(json.dumps(content).encode()))


def test_restores_the_passwords_and_the_ca_of_format_1(sample, tmp_path):
    folder = sample("backup-1")
    for _ in range(2):  # as after an interruption
        found, cluster, added = restore(folder / "shop.backup", tmp_path)
    restored = secrets.of(cluster)
    assert {restored.broker["producer"], restored.flower["admin"], restored.erlang_cookie} == {PASSWORD}
    assert restored.scope == secrets.Scope("/", ""), "where its producers log in"
    assert pki.stored(cluster).ca == (folder / "ca.pem").read_text()
    assert cluster.ports.flower_backend == 6555
    assert [entry.name for entry in found.schedule] == ["nightly"]
    assert added == ["queue reports"]


def test_encrypted_secrets_of_format_1_keep_their_password(sample, tmp_path, monkeypatch):
    path = sample("backup-1") / "shop.backup"
    for name in ("secrets.yml", "pki/pki.yml"):
        edit(path, "state", name, vault.Vault(typed="of the team").encrypt)
    with pytest.raises(PreflightError, match=vault.PASSWORD_VARIABLE):
        backup.read(path, VAULT)
    monkeypatch.setenv(vault.PASSWORD_VARIABLE, "of the team")
    _, cluster, _ = restore(path, tmp_path)
    assert secrets.of(cluster).erlang_cookie == PASSWORD
    assert not (cluster.state_dir / "vault-password").exists()


def test_restores_an_inventory_without_its_removed_keys_and_obsolete_bindings(sample, tmp_path):
    found, cluster, added = restore(sample("backup-2") / "removed-keys.backup", tmp_path)
    assert (cluster.directory / "group_vars/all.yml").read_text() == f"{SETTINGS}log_format: json\n"
    losses = list(restoration._losses(found, cluster, restoration.Secrets.SAME, "release"))
    assert [loss.split(": ")[1] for loss in losses[:3]] == [
        f"the removed key {key}" for key in ("apps", "logs", "outbox")
    ]
    assert "'source': 'celery_delayed_delivery'" in str(found.definitions["bindings"])
    assert added == ["queue reports in shop"]


def test_removes_keys_from_a_shared_file_and_from_nodes(sample, tmp_path):
    path = sample("backup-2") / "removed-keys.backup"
    edit(path, "inventory", "group_vars/all.yml", lambda text: text + b"extends: ../shared.yml\n")
    shared = b"""\
keep_db_connections: true
autoscale: {max_hosts: 3}
accepted_findings: [no-producer, early-ack]
worker_nodes: [{name: all, queues: [default, mail], may_declare_queues: false}]
"""
    edit(path, "shared", "shared.yml", lambda _: shared)
    _, cluster, _ = restore(path, tmp_path)
    assert cluster.accepted_findings == ("early-ack",)
    assert [(node.name, node.queues) for node in cluster.worker_nodes] == [("all", ("default", "mail"))]
