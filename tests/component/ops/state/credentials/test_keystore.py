"""Clones of a repository share a cluster's secrets through the vault file and the state on the hosts."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import yaml

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import addresses
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.operations.recovery import backup, restoration
from clusterkit.ops.state import identity
from clusterkit.ops.state.credentials import keystore, pki, secrets
from clusterkit.ops.state.credentials.vault import COMMAND_VARIABLE, PASSWORD_VARIABLE, VAULT_VARIABLE, Vault
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records.releases import Record
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.contract.cluster_file import ClusterFile
from tests.unit.ops.conftest import HOSTS
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE
from tests.unit.ops.operations.recovery.test_backup import BACKUP

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

PASSWORD = "of the team"


@pytest.fixture(autouse=True)
def _password(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> None:
    inventory.settings(producers="producers: [{name: web}]")
    monkeypatch.setenv(PASSWORD_VARIABLE, PASSWORD)
    for name in (VAULT_VARIABLE, COMMAND_VARIABLE, "GITHUB_ACTIONS", "GITLAB_CI"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def first(inventory: Inventory) -> Cluster:
    """A cluster, in the checkout that deployed it."""
    deploy(inventory.load())
    return inventory.load()


@pytest.fixture
def generated(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A cluster that was deployed with no vault password set."""
    monkeypatch.delenv(PASSWORD_VARIABLE)
    deploy(inventory.load())
    return inventory.load()


def deploy(cluster: Cluster, task: str = "add", *, rotate: bool = False) -> dict[str, object]:
    """Make a deployment's changes to the state, and return the secrets that the hosts would get."""
    shared.pull(cluster)
    with cluster_lock(cluster):
        if rotate:
            secrets.renew(cluster, [cluster.producers[0].user], revoke=True)
        keys = Credentials.load(cluster)
        keys.write_cluster_files(cluster, {task: None})
        Record.load(cluster).deployed("0123456789ab", "up", ".", {task: None})
    assert keys.pki
    return vars(keys.secrets) | {"ca": keys.pki.ca, "hosts": keys.pki.hosts}


def clone(cluster: Cluster, name: str = "clone") -> Cluster:
    """Copy the inventory to another project, like `git clone` or `git pull`."""
    root = cluster.root / name
    shutil.copytree(cluster.root / "deploy", root / "deploy", dirs_exist_ok=True)
    return loader.load(cluster.name, root)


def read(cluster: Cluster, name: str = "producers/web.json") -> ClusterFile:
    """Return a connection file as a read-only command sees it."""
    shared.pull(cluster)
    keystore.refresh(cluster)
    return ClusterFile.load(cluster.state_dir / name)


def stored(cluster: Cluster) -> bytes:
    return keystore.path_of(cluster).read_bytes()


def test_a_clone_rebuilds_the_cache_and_deploys_the_same_secrets(first: Cluster) -> None:
    second, before = clone(first), stored(first)
    for name in ("operator.json", "client.json", "producers/web.json"):
        assert read(second, name) == replace(read(first, name), ca_file=str(second.state_dir / "ca.pem"))
        assert (second.state_dir / name).stat().st_mode & 0o777 == 0o600
    identity.check_hosts(second, {"h1": (first.state_dir / "ca.pem").read_text()})
    assert deploy(first) == deploy(second, "multiply")
    assert read(first).tasks == {"multiply": None}
    assert stored(first) == stored(second) == before


def test_git_sees_no_plain_secret_and_no_file_has_a_plain_key(first: Cluster) -> None:
    subprocess.run(["git", "init", "--quiet"], check=True)
    listed = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], text=True).split()
    assert "deploy/clusters/test/vault.yml" in listed
    password = secrets.of(first).broker["operator"].encode()
    assert not [name for name in listed if password in Path(name).read_bytes()]
    assert not [
        path for path in first.root.rglob("*") if path.is_file() and b"PRIVATE KEY" in path.read_bytes()
    ]


def test_new_hosts_and_renewed_certificates_need_no_commit(first: Cluster) -> None:
    job, before = clone(first), deploy(first)
    for cluster in (first, job):
        (cluster.directory / "hosts.yml").write_text(HOSTS.replace("h2:", "h3: , h2:"))
    first, job = (loader.load("test", operator.root) for operator in (first, job))
    with cluster_lock(job):
        issued = pki.renew(job, addresses.identities(job), ["h1"]).hosts
    assert "h3" in issued
    assert deploy(first)["hosts"] == issued != before["hosts"]
    assert stored(first) == stored(job)


def test_an_outdated_clone_is_refused_until_it_pulls(first: Cluster) -> None:
    second = clone(first)
    old, new = read(second), deploy(first, rotate=True)
    for command in (read, deploy):
        with pytest.raises(PreflightError, match="is out of date") as refused:
            command(second)
        assert refused.value.next_step.startswith("git pull")
    assert read(clone(first)).broker_url == read(first).broker_url != old.broker_url
    assert deploy(second) == new


def test_recovers_a_change_that_was_never_committed(first: Cluster) -> None:
    job = clone(first)
    new = deploy(job, rotate=True)
    with pytest.raises(PreflightError, match="is out of date") as refused:
        deploy(first)
    subprocess.run(shlex.split(refused.value.next_step.rpartition(": ")[2]), check=True)
    assert deploy(first) == new == deploy(job)


def test_a_deployed_manual_edit_is_not_rolled_back(first: Cluster) -> None:
    second, vault, path = clone(first), Vault(typed=PASSWORD), keystore.path_of(first)
    old = secrets.of(first).flower["admin"].encode()
    path.write_bytes(edited := vault.encrypt(vault.decrypt(stored(first), path).replace(old, b"chosen")))
    deploy(first)
    assert (secrets.of(first).flower["admin"], stored(first)) == ("chosen", edited)
    with pytest.raises(PreflightError, match="is out of date"):
        deploy(second)


def test_a_missing_vault_file_is_not_generated_again(first: Cluster) -> None:
    second = clone(first)
    keystore.path_of(second).unlink()
    for command in (read, deploy):
        with pytest.raises(PreflightError, match="which is missing"):
            command(second)
    assert not keystore.path_of(second).exists()


def test_a_reset_needs_no_old_password_and_locks_out_old_clones(
    first: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    second, old = clone(first), deploy(first)
    with monkeypatch.context() as patch:
        patch.setenv(PASSWORD_VARIABLE, "new")
        with cluster_lock(first, state_only=True):
            keystore.reset(first)
        assert [name for name, value in deploy(first).items() if value == old[name]] == [
            "scope",
            "names",
            "old",
            "existing",
        ]
    for command in (read, deploy):
        with pytest.raises(PreflightError, match="does not match the hosts"):
            command(second)


@pytest.mark.parametrize("own_vhost", [True, False], ids=["own vhost", "default vhost"])
def test_names_survive_a_new_clone_and_a_reset_without_the_vault(
    inventory: Inventory, own_vhost: bool
) -> None:
    first = inventory.load()
    if not own_vhost:
        with cluster_lock(first):
            keystore._start_empty(first, own_vhost=False)
    scope = secrets.Scope("test", "test.") if own_vhost else secrets.Scope("/", "")
    assert deploy(first)["scope"] == deploy(clone(first))["scope"] == scope
    third = clone(first, "third")
    keystore.path_of(third).unlink()
    shared.pull(third)
    with cluster_lock(third, state_only=True):
        keystore.reset(third)
    assert deploy(third)["scope"] == scope


def test_read_only_commands_store_nothing(inventory: Inventory) -> None:
    cluster = inventory.load()
    Credentials.load(cluster)
    assert not keystore.has_secrets(cluster)
    deploy(cluster)
    before = stored(cluster)
    inventory.settings(producers="producers: [{name: web}, {name: cron}]")
    Credentials.load(inventory.load())
    assert stored(cluster) == before


def test_reminds_the_operator_until_the_vault_file_is_committed(
    first: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    def is_reminded(*, rotate: bool = False) -> bool:
        capsys.readouterr()
        deploy(first, rotate=rotate)
        return f"commit and push {keystore.path_of(first)}" in capsys.readouterr().err

    assert (is_reminded(), is_reminded(rotate=True)) == (False, True)
    git = ["git", "-c", "user.name=A", "-c", "user.email=a@example.com"]
    subprocess.run([*git, "init", "--quiet"], check=True)
    subprocess.run([*git, "add", "deploy"], check=True)
    assert is_reminded()
    subprocess.run([*git, "commit", "--quiet", "--message", "Share"], check=True)
    assert not is_reminded()


@pytest.mark.parametrize("pattern", ["vault.yml", "deploy/"])
def test_reminds_the_operator_of_a_vault_file_that_git_ignores(
    first: Cluster, capsys: pytest.CaptureFixture[str], pattern: str
) -> None:
    git = ["git", "-c", "user.name=A", "-c", "user.email=a@example.com"]
    subprocess.run([*git, "init", "--quiet"], check=True)
    Path(".gitignore").write_text(pattern)
    deploy(first)
    assert "git add --force" in capsys.readouterr().err
    subprocess.run([*git, "add", "--force", str(keystore.path_of(first))], check=True)
    subprocess.run([*git, "commit", "--quiet", "--message", "Share"], check=True)
    deploy(first)
    assert "commit and push" not in capsys.readouterr().err


def test_ansible_vault_can_change_the_password(
    first: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = deploy(first)
    Path("old").write_text(PASSWORD)
    Path("new").write_text("rekeyed\n")
    passwords = ["--vault-password-file", "old", "--new-vault-password-file", "new"]
    subprocess.run(
        [Path(sys.executable).with_name("ansible-vault"), "rekey", *passwords, keystore.path_of(first)],
        env={**os.environ, "ANSIBLE_HOME": str(tmp_path), "LC_ALL": "C.UTF-8"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=True,
    )
    monkeypatch.delenv(PASSWORD_VARIABLE)
    monkeypatch.setenv(VAULT_VARIABLE, "new")
    assert deploy(first) == before
    monkeypatch.setenv(COMMAND_VARIABLE, "tee -a calls <new")
    deploy(first, rotate=True)
    assert Path("calls").read_text() == "rekeyed\n", "a command that prompts must run only once"


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        (PASSWORD_VARIABLE, "", "needs a vault password"),
        (PASSWORD_VARIABLE, "wrong", f"cannot be decrypted with the password from {PASSWORD_VARIABLE}"),
        (COMMAND_VARIABLE, "exit 3", "failed with exit code 3"),
        (COMMAND_VARIABLE, "echo", "printed nothing"),
    ],
)
def test_an_unusable_password_changes_nothing(
    first: Cluster, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, message: str
) -> None:
    second = clone(first)
    monkeypatch.delenv(PASSWORD_VARIABLE)
    monkeypatch.setenv(variable, value)
    with pytest.raises(PreflightError, match=message):
        deploy(second)
    assert stored(second) == stored(first)
    assert not (second.state_dir / "vault-password").exists()


def test_refuses_a_copied_decrypted_or_damaged_vault_file(first: Cluster) -> None:
    shutil.copytree(first.directory, first.directory.with_name("staging"))
    with pytest.raises(PreflightError, match="holds the secrets of cluster 'test'"):
        keystore.refresh(loader.load("staging", first.root))
    vault, path = Vault(typed=PASSWORD), keystore.path_of(first)
    plain = vault.decrypt(stored(first), path)
    for content, message in (
        (plain, "is not encrypted"),
        (b"<<<<<<< HEAD\n" + stored(first), "merge conflict"),
        (vault.encrypt(yaml.safe_dump(yaml.safe_load(plain) | {"key": None}).encode()), "`key` is missing"),
    ):
        path.write_bytes(content)
        with pytest.raises(PreflightError, match=message):
            keystore.refresh(first)


def test_a_ci_job_does_not_create_the_only_copy_of_the_secrets(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    with pytest.raises(PreflightError, match="would be lost"):
        deploy(inventory.load())
    assert not keystore.has_secrets(inventory.load())


def test_a_ci_job_without_the_password_generates_nothing(
    generated: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = clone(generated)
    monkeypatch.setenv("GITLAB_CI", "true")
    with pytest.raises(PreflightError, match="needs a vault password") as refused:
        deploy(job)
    assert PASSWORD_VARIABLE in refused.value.next_step
    assert stored(job) == stored(generated)
    assert not (job.state_dir / "vault-password").exists()


def test_a_lab_needs_no_commit_and_can_be_created_in_ci(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    (inventory.load().state_dir / "lab").mkdir(parents=True)
    deploy(inventory.load())
    assert "commit" not in capsys.readouterr().err
    deploy(inventory.load(), rotate=True)


def test_a_ci_job_does_not_add_the_password_of_a_new_service_user(
    first: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(secrets, "ROLES", (*secrets.ROLES, "added-by-an-upgrade"))
    with monkeypatch.context() as patch:
        patch.setenv("GITHUB_ACTIONS", "true")
        with pytest.raises(PreflightError, match="cannot write a new password"):
            deploy(clone(first, "runner"))
        assert secrets.of(first).erlang_cookie, "the clone is not out of date, and CI may read secrets"
    deploy(first)
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    deploy(clone(first, "next-runner"))


def test_a_ci_job_does_not_rotate_a_password(first: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    before = stored(first)
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    with pytest.raises(PreflightError, match="cannot write a new password"):
        deploy(first, rotate=True)
    assert stored(first) == before


def test_a_local_cluster_ignores_the_password_and_leaves_nothing_to_commit(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    cluster, before = inventory.load(), backup.files_in(inventory.directory)
    with cluster_lock(cluster):
        passwords = secrets.of(cluster)
    monkeypatch.delenv(PASSWORD_VARIABLE)
    assert secrets.of(cluster) == passwords
    assert (backup.files_in(inventory.directory), capsys.readouterr().err) == (before, "")


def test_a_colleague_needs_only_the_generated_password(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv(PASSWORD_VARIABLE)
    cluster = inventory.load()
    before, file = deploy(cluster), cluster.state_dir / "vault-password"
    assert f"the vault password is in {file}" in capsys.readouterr().err
    assert file.stat().st_mode & 0o777 == 0o600
    subprocess.run(["git", "init", "--quiet"], check=True)
    subprocess.run(["git", "check-ignore", "--quiet", file], check=True)
    monkeypatch.setenv(PASSWORD_VARIABLE, file.read_text())
    assert deploy(clone(cluster)) == before
    monkeypatch.setenv(PASSWORD_VARIABLE, "of another cluster")
    assert deploy(cluster) == before
    assert "vault password" not in capsys.readouterr().err


def test_a_reset_replaces_the_generated_password(generated: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    file = generated.state_dir / "vault-password"
    old = file.read_text()
    with cluster_lock(generated, state_only=True):
        keystore.reset(generated)
    assert file.read_text() != old
    deploy(generated)
    monkeypatch.setenv(PASSWORD_VARIABLE, PASSWORD)
    with cluster_lock(generated, state_only=True):
        keystore.reset(generated)
    assert not file.exists()
    assert deploy(generated) == deploy(clone(generated))


def backup_of(cluster: Cluster) -> backup.Backup:
    vault, file = Vault(typed="of the backup"), cluster.root / "backup"
    files, state = backup.files_in(cluster.directory), backup._state_files(cluster.state_dir)
    file.write_bytes(vault.encrypt(replace(BACKUP, inventory=files, state=state).to_bytes()))
    return backup.read(file, vault)


@pytest.mark.parametrize("keep_inventory", [True, False])
@pytest.mark.parametrize("kind", ["first", "generated"])
def test_a_backup_restores_the_vault_file(
    kind: str, keep_inventory: bool, request: pytest.FixtureRequest
) -> None:
    first: Cluster = request.getfixturevalue(kind)
    second = clone(first)
    keystore.path_of(second).unlink()
    restoration.restore_files(backup_of(first), second, second.directory, keep_inventory=keep_inventory)
    assert deploy(second) == deploy(first)


def test_a_backup_restores_a_lost_password_and_keeps_a_later_vault_file(generated: Cluster) -> None:
    content, later = backup_of(generated), deploy(generated, rotate=True)
    shutil.rmtree(generated.state_dir)
    with pytest.raises(PreflightError, match="needs a vault password"):
        deploy(generated)
    assert restoration.restore_files(content, generated, generated.directory, keep_inventory=True) is None
    assert deploy(generated) == later


@pytest.mark.parametrize("how", ["rotation", "takeover"])
def test_a_forced_restore_keeps_later_secrets(first: Cluster, how: str) -> None:
    content = backup_of(first)
    if how == "takeover":
        with cluster_lock(first, state_only=True):
            keystore.reset(first)
    later = deploy(first, rotate=how == "rotation")
    (first.directory / "notes.md").write_text("added since")
    shutil.rmtree(first.state_dir)
    file = keystore.path_of(first).read_bytes()
    aside = restoration.restore_files(content, first, first.directory, keep_inventory=False)
    assert aside
    assert (aside / "inventory" / "notes.md").exists()
    assert keystore.path_of(first).read_bytes() == file
    assert deploy(first) == later


def test_a_restore_replaces_the_revoked_secrets_of_an_outdated_clone(first: Cluster) -> None:
    second = clone(first)
    later = deploy(first, rotate=True)
    restoration.restore_files(backup_of(first), second, second.directory, keep_inventory=True)
    assert deploy(second) == later


def test_a_restore_keeps_a_vault_that_has_branched_off_since_the_backup(first: Cluster) -> None:
    second = clone(first)
    deploy(first, rotate=True)
    content = backup_of(first)
    assert restoration.compare_secrets(content, second, second.directory) is restoration.Secrets.OLDER
    branch = keystore._read_vault(second) | {"changed": "2999-01-01T00:00:00+00:00"}
    keystore._write_vault(keystore.path_of(second), branch, keystore._password(second))
    assert restoration.compare_secrets(content, second, second.directory).stay


def test_a_restore_stops_if_only_the_hosts_have_the_later_secrets(first: Cluster) -> None:
    content = backup_of(first)
    deploy(first, rotate=True)
    shutil.rmtree(first.state_dir)
    keystore.path_of(first).unlink()
    restoration.restore_files(content, first, first.directory, keep_inventory=False)
    with pytest.raises(PreflightError, match="is out of date"):
        deploy(first)


def test_a_restore_refuses_to_replace_a_vault_that_it_cannot_read(generated: Cluster) -> None:
    content = backup_of(generated)
    with cluster_lock(generated, state_only=True):
        keystore.reset(generated)
    shutil.rmtree(generated.state_dir)
    with pytest.raises(PreflightError, match="may have replaced the backup's secrets"):
        restoration.restore_files(content, generated, generated.directory, keep_inventory=False)
