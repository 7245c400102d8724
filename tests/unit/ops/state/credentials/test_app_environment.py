"""Resolving the app's variables and secrets, and tracking their changes."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.credentials import app_environment, secrets, variable_changes
from clusterkit.ops.state.credentials.vault import Vault
from clusterkit.runtime.release.environment import file_value
from tests.support.inputs import vaults

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

ALL = """\
environment: {LOG: json, SITE: "{{ a }}"}
secrets:
  TOKEN: {variable: OUR_TOKEN}
  KEY: {command: echo a b; echo}
  DATABASE: {file: secrets.yml}
"""


def values(cluster: Cluster) -> Mapping[str, Mapping[str, str]]:
    return app_environment.load(cluster).services


@pytest.fixture
def complete(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> Inventory:
    inventory.settings(x=ALL)
    inventory.write("DATABASE: 'postgres://u:p#w@db'\n", "secrets.yml")
    (inventory.directory / "secrets.yml").chmod(0o600)
    monkeypatch.setenv("OUR_TOKEN", "t0ken")
    return inventory


def test_node_variables_override_the_common_ones(complete: Inventory) -> None:
    complete.nodes("name: cpu, queues: [cpu, io, default]", "name: io, queues: [io]")
    file = complete.directory / "group_vars" / "all.yml"
    own = "name: cpu, environment: {TOKEN: plain}, secrets: {LOG: {variable: OUR_TOKEN}}"
    file.write_text(file.read_text().replace("name: cpu", own) + ALL)
    found = values(complete.load())
    common = {
        "LOG": "json",
        "SITE": "{{ a }}",
        "TOKEN": "t0ken",
        "KEY": "a b\n",
        "DATABASE": "postgres://u:p#w@db",
    }
    assert found == {
        "scheduler": common,
        "worker-cpu": {**common, "TOKEN": "plain", "LOG": "t0ken"},
        "worker-io": common,
    }


def test_encrypted_secrets_file_may_be_world_readable(
    complete: Inventory, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    password = tmp_path / "password"
    password.write_text("of the vault")
    file = complete.directory / "secrets.yml"
    file.write_bytes(Vault(password).encrypt(b"DATABASE: other"))
    file.chmod(0o644)
    monkeypatch.setenv("ANSIBLE_VAULT_PASSWORD_FILE", str(password))
    assert values(complete.load())["scheduler"]["DATABASE"] == "other"
    monkeypatch.delenv("ANSIBLE_VAULT_PASSWORD_FILE")
    with pytest.raises(
        PreflightError, match=r"secrets\.yml is encrypted: export ANSIBLE_VAULT_PASSWORD_FILE="
    ):
        values(complete.load())


def test_reports_all_missing_secrets_with_their_location(
    complete: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    complete.settings(x=ALL.replace("echo a b", "exit 3") + "  OTHER: {file: nowhere.yml}\n")
    monkeypatch.delenv("OUR_TOKEN")
    file = complete.directory / "secrets.yml"
    file.chmod(0o640)
    with pytest.raises(PreflightError) as caught:
        values(complete.load())
    place = "deploy/clusters/test/group_vars/all.yml"
    assert caught.value.problems == (
        f"{place}:9: secrets.TOKEN: the environment variable OUR_TOKEN is unset or empty: export it",
        f"{place}:10: secrets.KEY: `exit 3; echo` failed with exit code 3: run it by hand to see why",
        f"{place}:11: secrets.DATABASE: other users on this machine can read {file}: chmod 600 {file}",
        f"{place}:12: secrets.OTHER: {file.parent / 'nowhere.yml'} cannot be read: No such file or directory",
    )


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("DATABASE: 12345678", "is not a string: put it in quotes"),
        ("OTHER: hunter2", "secrets.yml has no value for DATABASE: add it there"),
        ("hunter2", "is not a YAML mapping"),
        ("hunter2: [", "is not a YAML mapping"),
        ("DATABASE: hunter2\\0", "contains a NUL"),
        pytest.param(f"DATABASE: {'hunter2' * 20_000}", "read the largest, DATABASE, from", id="too long"),
        pytest.param("DATABASE: " + "\u20ac" * 17_000, "131,000 is the", id="not ASCII"),
    ],
)
def test_rejects_invalid_values_without_showing_them(complete: Inventory, content: str, message: str) -> None:
    text = content.replace("hunter2\\0", '"hunter2\\0"')
    (complete.directory / "secrets.yml").write_text(text)
    with pytest.raises(PreflightError) as caught:
        values(complete.load())
    assert message in str(caught.value)
    assert "hunter2" not in str(caught.value)
    assert "12345678" not in str(caught.value)


def test_reports_changed_names_and_stores_no_values(
    complete: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def changes() -> variable_changes.VariableChanges:
        cluster = complete.load()
        kept = secrets.of(vaults.writable(cluster))
        return variable_changes.compare(cluster, app_environment.load(cluster), kept)

    first = changes()
    assert first.remarks() == []
    first.save()
    assert changes().remarks() == []
    since = {secret.name: secret.since for secret in variable_changes.secrets_of(complete.load())}
    monkeypatch.setenv("OUR_TOKEN", "another")
    complete.settings(x=ALL.replace("LOG: json", "NEW: x"))
    second = changes()
    (message,) = second.remarks()
    assert message == (
        "the app's variables: LOG was removed, NEW is new, TOKEN changed;"
        " restarting: scheduler, worker-cpu, worker-io"
    )
    second.save()
    assert "another" not in second.path.read_text()
    assert second.path.stat().st_mode & 0o077 == 0
    now = {secret.name: secret.since for secret in variable_changes.secrets_of(complete.load())}
    assert (now["KEY"], now["DATABASE"]) == (since["KEY"], since["DATABASE"])


def test_lists_secrets_with_source_and_services(complete: Inventory) -> None:
    file = complete.directory / "group_vars" / "all.yml"
    file.write_text(file.read_text().replace("name: cpu", "name: cpu, secrets: {TOKEN: {command: echo x}}"))
    listed = {
        (secret.name, secret.source): secret.services
        for secret in variable_changes.secrets_of(complete.load())
    }
    everybody = ("scheduler", "worker-cpu", "worker-io")
    assert listed == {
        ("DATABASE", "file secrets.yml"): everybody,
        ("KEY", "command echo a b; echo"): everybody,
        ("TOKEN", "command echo x"): ("worker-cpu",),
        ("TOKEN", "variable OUR_TOKEN"): ("scheduler", "worker-io"),
    }


def test_a_secret_file_keeps_the_bytes_of_its_source(inventory: Inventory) -> None:
    inventory.settings(x="secrets: {KEY: {command: printf 'a\\0\\377\\n', as_file: true}}\n")
    assert values(inventory.load())["scheduler"] == {"KEY": file_value(b"a\0\xff\n")}
