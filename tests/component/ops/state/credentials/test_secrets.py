"""Secrets are generated once, private to their owner, and encrypted."""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import yaml

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.credentials.secrets import (
    RESULT_ROLES,
    ROLES,
    Secrets,
    forget,
    of,
    renew,
    retire,
)
from clusterkit.ops.state.credentials.vault import VAULT_VARIABLE, Vault, read_only
from clusterkit.ops.state.records.releases import Record
from tests.support.inputs import vaults
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    """A local cluster."""
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    return inventory.load()


@pytest.fixture
def path(cluster: Cluster) -> Path:
    return cluster.state_dir / "vault.yml"


def vault_of(path: Path) -> Vault:
    return Vault(path.with_name("vault-password"))


def content_of(path: Path) -> Any:
    return yaml.safe_load(vault_of(path).decrypt(path.read_bytes(), path))


def save(path: Path, passwords: Any) -> None:
    path.write_bytes(
        vault_of(path).encrypt(yaml.safe_dump(content_of(path) | {"passwords": passwords}).encode())
    )


def passwords(secrets: Secrets) -> list[str]:
    return [
        *secrets.broker.values(),
        *secrets.results.values(),
        *secrets.flower.values(),
        *secrets.metrics.values(),
        secrets.erlang_cookie,
    ]


def error_text(error: BaseException) -> str:
    """Return all text that ``error`` could show to a user."""
    return "".join(traceback.format_exception(error)) + repr(error)


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_every_user_gets_a_password_of_its_own(cluster: Cluster) -> None:
    secrets = of(cluster)
    assert tuple(secrets.broker) == ROLES
    assert tuple(secrets.results) == RESULT_ROLES
    assert tuple(secrets.flower) == ("admin", "viewer")
    everything = passwords(secrets)
    assert len(set(everything)) == len(everything) == 21
    assert all(re.fullmatch(r"[A-Za-z0-9]{32}", password) for password in everything)


def test_only_the_owner_can_read_them(cluster: Cluster, path: Path) -> None:
    of(cluster)
    assert (mode(path), mode(path.with_name("vault-password")), mode(path.parent)) == (0o600, 0o600, 0o700)


def test_restricts_the_mode_of_an_existing_directory(cluster: Cluster, path: Path) -> None:
    path.parent.mkdir(parents=True, mode=0o755)
    of(cluster)
    assert mode(path.parent) == 0o700


def test_second_call_changes_nothing(cluster: Cluster, path: Path) -> None:
    first, written = of(cluster), path.stat()
    assert of(cluster) == first
    assert (path.stat().st_ino, path.stat().st_mtime_ns) == (written.st_ino, written.st_mtime_ns)


def test_adds_missing_entries_and_keeps_the_rest(cluster: Cluster, path: Path) -> None:
    of(cluster)
    content = content_of(path)["passwords"]
    del content["broker"]["monitor"], content["results"]["sentinel"], content["flower"]
    content["broker"]["auditor"] = "of-a-later-version"
    content["ca"] = "also"
    save(path, content)
    secrets = of(cluster)
    written = content_of(path)["passwords"]
    assert secrets.broker["worker"] == content["broker"]["worker"]
    assert written["broker"]["monitor"] == secrets.broker["monitor"]
    assert written["results"] == {**content["results"], "sentinel": secrets.results["sentinel"]}
    assert written["flower"] == secrets.flower
    assert (written["broker"]["auditor"], written["ca"]) == ("of-a-later-version", "also")
    assert mode(path) == 0o600


def test_readded_or_rotated_producer_gets_a_new_password(inventory: Inventory) -> None:
    def passwords_of(producers: str) -> dict[str, str]:
        inventory.settings(producers=f"producers: [{producers}]")
        return dict(of(vaults.writable(inventory.load())).results)

    both = passwords_of("{name: web}, {name: desk}")
    assert both["producer-web"] != both["producer-desk"]
    inventory.settings(producers="producers: [{name: desk}]")
    forget(inventory.load())
    again = passwords_of("{name: web}, {name: desk}")
    assert {user for user, password in again.items() if password != both[user]} == {"producer-web"}
    renew(inventory.load(), ["producer-desk", "producer"])
    rotated = passwords_of("{name: web}, {name: desk}")
    changed = {user for user, password in rotated.items() if password != again[user]}
    assert changed == {"producer-desk", "producer"}


def test_old_passwords_are_accepted_until_they_are_retired_or_revoked(inventory: Inventory) -> None:
    inventory.settings(producers="producers: [{name: web}]")
    cluster, web = vaults.writable(inventory.load()), "producer-web"
    first = of(cluster)
    for _ in range(9):
        renew(cluster, [web, "producer"])
    forget(cluster)  # as every deployment does
    assert of(cluster).user(web) == f"{web}~10"
    assert of(cluster).accepted("broker", web)[web] == first.broker[web]
    assert of(cluster).accepted("results", web)[web] == first.results[web]
    retire(cluster, [web])
    assert of(cluster).unfinished == ["producer"]
    assert list(of(cluster).accepted("results", web)) == [f"{web}~10"]
    renew(cluster, ["producer"], revoke=True)
    assert list(of(cluster).accepted("broker", "producer")) == ["producer~11"]


@pytest.mark.parametrize("wide", [0o640, 0o604, 0o660, 0o620])
def test_a_password_file_that_others_may_read_is_refused_with_the_fix(
    cluster: Cluster, path: Path, wide: int
) -> None:
    of(cluster)
    file = path.with_name("vault-password")
    file.chmod(wide)
    with pytest.raises(PreflightError, match=f"has mode 0{wide:o}") as caught:
        of(cluster)
    assert f"chmod 600 {file}" in caught.value.next_step


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ("- results", "`passwords` is missing or invalid"),
        ("", "`passwords` is missing or invalid"),
        ("broker: password", "broker is not a mapping of users"),
        ("broker: {worker: 12345}", "broker.worker is not a string"),
        ("results: 12345", "results is not a mapping of users"),
        ("results: {worker: 12345}", "results.worker is not a string"),
        ("flower: [12345]", "flower is not a mapping of users"),
        ("erlang_cookie: 12345", "erlang_cookie is not a string"),
    ],
)
def test_a_damaged_file_is_refused_and_left_alone(
    cluster: Cluster, path: Path, content: str, reason: str
) -> None:
    of(cluster)
    save(path, yaml.safe_load(content))
    before = path.read_bytes()
    with pytest.raises(PreflightError, match=reason) as caught:
        of(cluster)
    assert path.read_bytes() == before
    assert "12345" not in error_text(caught.value)
    assert "backup" in caught.value.next_step


def test_failed_write_leaves_no_partial_file(
    cluster: Cluster, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError("disk full")

    monkeypatch.setattr("os.fsync", fail)
    with pytest.raises(OSError, match="disk full"):
        of(cluster)
    assert list(path.parent.iterdir()) == []


def test_concurrent_threads_get_the_same_secrets(cluster: Cluster) -> None:
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(lambda _: of(cluster), range(8)))
    assert all(result == results[0] for result in results)


@pytest.mark.usefixtures("cluster")
def test_concurrent_processes_get_the_same_secrets() -> None:
    program = (
        "from pathlib import Path; from clusterkit.ops.inventory.loader import load\n"
        "from clusterkit.ops.state.credentials.secrets import of; print(vars(of(load('test', Path.cwd()))))"
    )
    command = [sys.executable, "-c", program]
    running = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    assert len({process.communicate(timeout=300)[0] for process in running}) == 1
    assert [process.returncode for process in running] == [0, 0]


def test_overwrites_the_partial_file_of_a_killed_process(cluster: Cluster, path: Path) -> None:
    path.parent.mkdir(parents=True)
    (path.parent / ".vault.yml.part").write_text("half a passw")
    of(cluster)
    assert set(path.parent.iterdir()) == {path, path.with_name("vault-password")}
    assert mode(path) == 0o600


def test_repr_hides_the_secrets(cluster: Cluster) -> None:
    secrets = of(cluster)
    shown = repr(secrets) + str(secrets)
    assert not [password for password in passwords(secrets) if password in shown]


def test_ansible_vault_reads_the_file_with_the_generated_password(cluster: Cluster, path: Path) -> None:
    secrets = of(cluster)
    assert path.read_bytes().startswith(b"$ANSIBLE_VAULT;1.1;AES256")
    shown = subprocess.run(
        [str(Path(sys.executable).with_name("ansible-vault")), "view", str(path)],
        env={**os.environ, VAULT_VARIABLE: str(path.with_name("vault-password"))},
        capture_output=True,
        check=True,
    ).stdout
    derived = {name: getattr(secrets, name) for name in ("scope", "names", "old", "existing")}
    assert yaml.safe_load(shown)["passwords"] | derived == vars(secrets)


def test_rejects_any_change_to_an_encrypted_file() -> None:
    vault = Vault(typed="sesame")
    header, _, body = vault.encrypt(b"secret").partition(b"\n")
    fields = bytes.fromhex(body.decode()).split(b"\n")
    for index, field in enumerate(fields):
        changed = [*fields[:index], (b"1" if field[:1] == b"0" else b"0") + field[1:], *fields[index + 1 :]]
        assert not vault.opens(header + b"\n" + b"\n".join(changed).hex().encode())


def test_a_plan_generates_no_file(cluster: Cluster, path: Path) -> None:
    with read_only():
        of(cluster)
    assert list(path.parent.iterdir()) == []


def test_starts_again_after_the_state_directory_is_deleted(cluster: Cluster, path: Path) -> None:
    before = of(cluster)
    shutil.rmtree(path.parent)
    assert of(cluster) != before


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("vault.yml", None, "which is missing"),
        ("vault-password", None, "needs a vault password"),
        ("vault-password", "open barley", "cannot be decrypted with the password in"),
    ],
)
def test_a_deployed_cluster_never_gets_new_secrets(
    cluster: Cluster, path: Path, name: str, content: str | None, message: str
) -> None:
    of(cluster)
    Record.load(cluster).deployed("0123456789ab", "up", ".", {})
    path.with_name(name).write_text(content) if content else path.with_name(name).unlink()
    before = {file: file.read_bytes() for file in path.parent.iterdir()}
    with pytest.raises(PreflightError, match=message) as caught:
        of(cluster)
    assert "cluster restore" in caught.value.next_step
    assert "barley" not in error_text(caught.value)
    assert {file: file.read_bytes() for file in path.parent.iterdir()} == before


@pytest.mark.parametrize("cut", [30, 200, -2])
def test_a_damaged_encrypted_file_is_refused_and_left_alone(cluster: Cluster, path: Path, cut: int) -> None:
    of(cluster)
    path.write_bytes(path.read_bytes()[:cut])
    before = path.read_bytes()
    with pytest.raises(PreflightError, match="cannot be decrypted") as caught:
        of(cluster)
    assert "backup" in caught.value.next_step
    assert path.read_bytes() == before


def test_a_program_may_print_the_vaults_password(tmp_path: Path) -> None:
    program = tmp_path / "print-password"
    program.write_text("#!/bin/sh\necho open sesame\n")
    program.chmod(0o700)
    assert Vault(program).opens(Vault(typed="open sesame").encrypt(b""))


@pytest.mark.parametrize("content", [None, "", "#!/bin/false\n"])
def test_reports_an_unusable_vault_password_file(tmp_path: Path, content: str | None) -> None:
    file = tmp_path / "password"
    if content is not None:
        file.write_text(content)
        file.chmod(0o700 if content else 0o600)
    with pytest.raises(PreflightError, match="cannot get the vault password") as caught:
        Vault(file).encrypt(b"")
    assert VAULT_VARIABLE in caught.value.next_step
