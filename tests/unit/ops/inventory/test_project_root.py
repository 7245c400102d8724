"""Finding the project root from the working directory."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from clusterkit.ops.inventory import project_root
from clusterkit.runtime.errors import BadInputError
from tests.support.harness import ROOT
from tests.unit.ops.conftest import Inventory


def test_finds_the_project_from_a_subfolder(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(inventory.directory)
    assert project_root.find() == inventory.root


def test_does_not_search_above_a_repository(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> None:
    (inventory.root / "other/.git").mkdir(parents=True)
    monkeypatch.chdir(inventory.root / "other")
    assert project_root.find() == ROOT


@pytest.mark.component
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to change a folder's owner")
def test_ignores_inventories_of_another_user(inventory: Inventory, monkeypatch: pytest.MonkeyPatch) -> None:
    os.chown(inventory.directory.parent, 65534, 65534)
    (inventory.root / "mine").mkdir()
    monkeypatch.chdir(inventory.root / "mine")
    assert project_root.find() == ROOT


def test_refuses_the_inventory_of_another_project(inventory: Inventory, tmp_path: Path) -> None:
    with pytest.raises(BadInputError, match="belongs to the project") as refused:
        project_root.check_owns(tmp_path / "other", str(inventory.directory))
    assert refused.value.next_step.startswith(f"cd {inventory.root},")
    for root in (ROOT, inventory.root):
        project_root.check_owns(root, str(inventory.directory))
