"""Errors from looking up and exporting producers."""

from __future__ import annotations

import subprocess
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest
from amqp.exceptions import AccessRefused

from clusterkit.ops.operations.access import producers
from clusterkit.runtime import client
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError

if TYPE_CHECKING:
    from pathlib import Path

    from tests.unit.ops.conftest import Inventory


def test_suggests_the_closest_producer_name(inventory: Inventory) -> None:
    inventory.settings(producers="producers: [{name: web}]")
    with pytest.raises(BadInputError, match=r"no producer 'wbe'\. Did you mean 'web'\?"):
        producers.find(inventory.load(), "wbe")


def test_export_rejects_a_folder_with_other_files(inventory: Inventory) -> None:
    with pytest.raises(BadInputError, match="contains other files"):
        producers.export(inventory.load(), "client", inventory.root)


def test_git_ignores_the_files_of_an_export_and_what_it_ignored_before(tmp_path: Path) -> None:
    (tmp_path / ".gitignore").write_text("notes")
    for name in ("notes", "own.py"):
        (tmp_path / name).touch()
    for _ in range(2):
        producers.write_texts(tmp_path, {"cluster.json": "secret", "examples/secret.yaml": "secret"})
    script = "git init --quiet && git ls-files --others --exclude-per-directory=.gitignore"
    found = subprocess.run(["/bin/sh", "-c", script], cwd=tmp_path, capture_output=True, check=True)
    assert found.stdout.split() == [b".gitignore", b"own.py"]
    assert len((tmp_path / ".gitignore").read_text().split()) == 3


def test_export_rejects_a_producer_that_is_not_deployed(inventory: Inventory, tmp_path: Path) -> None:
    inventory.settings(producers="producers: [{name: web}]")
    with pytest.raises(ClusterUnreachableError, match="producer 'web' cannot connect") as refused:
        producers.export(inventory.load(), "web", tmp_path / "out")
    assert refused.value.next_step == "deploy the producer's credentials with clusterkit up --cluster test"
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("cause", "inner", "shown"),
    [
        (TimeoutError(), "clusterkit status", "clusterkit status"),
        (AccessRefused(), "run clusterkit producer export", "clusterkit up --cluster test"),
    ],
)
def test_export_keeps_the_next_step_of_a_connection_error_unless_it_is_to_export(
    cause: Exception, inner: str, shown: str, inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    error = ClusterUnreachableError("no connection", next_step=inner)
    error.__cause__ = cause
    monkeypatch.setattr(client, "connect", Mock(side_effect=error))
    with pytest.raises(ClusterUnreachableError, match=r"nothing was exported: .*no connection") as refused:
        producers.export(inventory.load(), "client", inventory.root / "out")
    assert refused.value.next_step.endswith(shown)
