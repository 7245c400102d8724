"""Clones of a repository share a cluster's secrets through the vault file and the state on the hosts."""

from __future__ import annotations

import contextlib
import os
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
from clusterkit.ops.init import scaffold
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations import backup, share
from clusterkit.ops.operations.credentials import Credentials
from clusterkit.ops.state import identity, keystore, pki, secrets, shared
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.releases import Record
from clusterkit.ops.state.vault import COMMAND_VARIABLE, PASSWORD_VARIABLE, VAULT_VARIABLE, Vault
from clusterkit.runtime._config.cluster_file import ClusterFile
from tests.unit.ops.conftest import HOSTS
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE
from tests.unit.ops.operations.test_backup import BACKUP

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
    """A shared cluster, in the checkout that deployed it."""
    deploy(inventory.load())
    return inventory.load()


@pytest.fixture
def unshared(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A cluster that was deployed without a vault password."""
    with monkeypatch.context() as patch:
        patch.delenv(PASSWORD_VARIABLE)
        deploy(inventory.load())
    return inventory.load()


def deploy(cluster: Cluster, task: str = "add", *, rotate: bool = False) -> dict[str, object]:
    """Make a deployment's changes to the state, and return the secrets that the hosts would get."""
    shared.pull(cluster)
    with cluster_lock(cluster):
        if rotate:
            secrets.forget(cluster, cluster.producers[0].user)
        keys = Credentials.load(cluster)
        keys.write_cluster_files(cluster, {task: None})
        Record.load(cluster).deployed("0123456789ab", "up", ".", {task: None})
    assert keys.pki
    return keys.secrets.to_ansible() | keys.pki.to_ansible()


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


def migrate(cluster: Cluster) -> None:
    shared.pull(cluster)
    with cluster_lock(cluster, state_only=True):
        keystore.share(cluster)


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
    assert not [one for one in first.root.rglob("*") if one.is_file() and b"PRIVATE KEY" in one.read_bytes()]


def test_new_hosts_and_renewed_certificates_need_no_commit(first: Cluster) -> None:
    job, before = clone(first), deploy(first)
    for cluster in (first, job):
        (cluster.directory / "hosts.yml").write_text(HOSTS.replace("h2:", "h3: , h2:"))
    first, job = (loader.load("test", one.root) for one in (first, job))
    with cluster_lock(job):
        issued = pki.renew(pki.location(job), addresses.identities(job), ["h1"]).to_ansible()["hosts"]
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
    migrate(first)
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
    for command in (read, deploy, migrate):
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
        assert all(value != old[name] for name, value in deploy(first).items())
    for command in (deploy, migrate):
        with pytest.raises(PreflightError, match="does not match the hosts"):
            command(second)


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
    assert not (second.state_dir / "secrets.yml").exists()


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


def test_a_ci_job_cannot_share_a_new_cluster(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    with pytest.raises(PreflightError, match="would be lost"):
        migrate(inventory.load())
    assert not keystore.has_secrets(inventory.load())


def test_a_ci_job_can_only_repeat_a_migration(unshared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GITLAB_CI", "true")
    with pytest.raises(PreflightError, match="would be lost"):
        migrate(unshared)
    assert not keystore.path_of(unshared).exists()
    with monkeypatch.context() as patch:
        patch.delenv("GITLAB_CI")
        migrate(unshared)
    migrate(clone(unshared))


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


def test_a_local_cluster_ignores_the_password(inventory: Inventory) -> None:
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    cluster = inventory.load()
    with cluster_lock(cluster):
        assert secrets.of(cluster).erlang_cookie in (cluster.state_dir / "secrets.yml").read_text()
    assert not keystore.path_of(cluster).exists()


@pytest.mark.parametrize("interrupted_at", ["", "_write_vault", "_write_sealed", "_restore_files"])
def test_migration_keeps_every_secret_and_can_be_repeated(
    unshared: Cluster, monkeypatch: pytest.MonkeyPatch, interrupted_at: str
) -> None:
    before = deploy(unshared)
    assert not keystore.path_of(unshared).exists()
    if interrupted_at:
        with monkeypatch.context() as patch:
            patch.setattr(keystore, interrupted_at, lambda *_: sys.exit())
            with pytest.raises(SystemExit):
                migrate(unshared)
        assert deploy(unshared) == before
    migrate(unshared)
    written = stored(unshared)
    migrate(unshared)
    assert stored(unshared) == written
    assert not list(unshared.state_dir.rglob("*.yml"))
    assert deploy(clone(unshared)) == before


def test_moves_a_cluster_to_another_project_after_an_interruption(unshared: Cluster) -> None:
    before, root = deploy(unshared), unshared.root / "app"
    (unshared.directory / "secrets.yml").write_text("TOKEN: plain\n")
    with contextlib.suppress(KeyboardInterrupt), share.moved("test", unshared.root, root):
        raise KeyboardInterrupt
    assert deploy(unshared) == before
    for _ in range(2):
        with share.moved("test", unshared.root, root):
            migrate(loader.load("test", root))
    assert deploy(clone(loader.load("test", root))) == before
    assert not list(unshared.state_dir.rglob("*.yml"))
    subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)
    for name in ("deploy/clusters/test/secrets.yml", ".cluster/test/operator.json"):
        subprocess.run(["git", "check-ignore", "--quiet", name], cwd=root, check=True)


def test_a_move_copies_the_extended_file_unless_another_exists(unshared: Cluster) -> None:
    with (unshared.directory / "group_vars" / "all.yml").open("a") as file:
        file.write("\nextends: ../shared.yml\n")
    source, root = unshared.directory.with_name("shared.yml"), unshared.root / "app"
    source.write_text("environment: {STAGE: production}\n")
    target = root / "deploy" / "clusters" / "shared.yml"
    target.parent.mkdir(parents=True)
    target.write_text("environment: {STAGE: other}\n")
    with pytest.raises(PreflightError, match="differs"), share.moved("test", unshared.root, root):
        pass
    assert list(target.parent.iterdir()) == [target]
    shutil.rmtree(root)
    with share.moved("test", unshared.root, root):
        migrate(loader.load("test", root))
    assert target.read_text() == source.read_text()


def test_a_move_refuses_the_example_inventory_of_init(unshared: Cluster) -> None:
    root = unshared.root / "app"
    root.mkdir()
    (root / "shop.py").write_text("from celery import Celery\napp = Celery()\n")
    scaffold.init(root)
    example = (root / "deploy/clusters/production").rename(root / "deploy/clusters/test")
    before = set(root.rglob("*"))
    with pytest.raises(PreflightError, match="example hosts"), share.moved("test", unshared.root, root):
        pass
    assert set(root.rglob("*")) == before
    shutil.rmtree(example)
    with share.moved("test", unshared.root, root):
        migrate(loader.load("test", root))


def test_moving_a_shared_cluster_deletes_the_old_operator_file(first: Cluster) -> None:
    before, root = read(first, "operator.json"), first.root / "app"
    with share.moved("test", first.root, root):
        migrate(loader.load("test", root))
    assert not (first.state_dir / "operator.json").exists()
    assert (first.state_dir / "producers/web.json").exists()
    assert read(loader.load("test", root), "operator.json").broker_url == before.broker_url


def test_a_repeated_move_takes_the_secrets_that_changed_meanwhile(unshared: Cluster) -> None:
    root = unshared.root / "app"
    with contextlib.suppress(KeyboardInterrupt), share.moved("test", unshared.root, root):
        raise KeyboardInterrupt
    rotated = deploy(unshared, rotate=True)
    with share.moved("test", unshared.root, root):
        migrate(loader.load("test", root))
    assert deploy(loader.load("test", root)) == rotated


@pytest.mark.parametrize("keep_inventory", [True, False])
def test_a_backup_restores_the_vault_file(first: Cluster, keep_inventory: bool) -> None:
    vault, file, second = Vault(typed="of the backup"), first.root / "backup", clone(first)
    content = replace(BACKUP, inventory=backup._files(first.directory), state={})
    file.write_bytes(vault.encrypt(content.to_bytes()))
    keystore.path_of(second).unlink()
    backup.restore_files(backup.read(file, vault), second, second.directory, keep_inventory=keep_inventory)
    assert deploy(second) == deploy(first)
