"""A producer that the inventory does not have is told with the one that was probably meant."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.operations import producers
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError

if TYPE_CHECKING:
    from pathlib import Path

    from tests.unit.ops.conftest import Inventory


def test_a_misspelt_producer(inventory: Inventory) -> None:
    inventory.settings(producers="producers: [{name: web}]")
    with pytest.raises(BadInputError, match=r"no producer 'wbe'\. Did you mean 'web'\?"):
        producers.find(inventory.load(), "wbe")


def test_a_folder_with_other_files_is_left_alone(inventory: Inventory) -> None:
    with pytest.raises(BadInputError, match="has other files"):
        producers.export(inventory.load(), "client", inventory.root)


def test_a_producer_that_the_cluster_does_not_know_yet_is_not_exported(
    inventory: Inventory, tmp_path: Path
) -> None:
    inventory.settings(producers="producers: [{name: web}]")
    with pytest.raises(ClusterUnreachableError, match="does not let the producer 'web' in yet") as refused:
        producers.export(inventory.load(), "web", tmp_path / "out")
    assert refused.value.next_step == "make cluster-up CLUSTER=test"
    assert not (tmp_path / "out").exists()
