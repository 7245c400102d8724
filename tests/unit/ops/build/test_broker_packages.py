"""Packing the inventory's `rabbitmq_packages` as a bundle."""

from __future__ import annotations

import json
import tarfile

import pytest

from clusterkit.ops.build import broker_packages
from tests.unit.ops.conftest import Inventory


@pytest.mark.parametrize(
    ("named", "source", "files"),
    [
        ("debs", "", ["a.deb", "rabbitmq-server_4.3.7-1_all.deb"]),
        ("deb https://packages.example.org/debian trixie main", None, []),
    ],
)
def test_packs_a_folder_or_an_apt_source(
    inventory: Inventory, named: str, source: str | None, files: list[str]
) -> None:
    cluster = inventory.load().model_copy(update={"rabbitmq_packages": named, "rabbitmq_series": "4.3"})
    folder = cluster.root / "debs"
    folder.mkdir()
    for name in ("rabbitmq-server_4.3.7-1_all.deb", "a.deb", "notes.txt"):
        (folder / name).write_bytes(b"")
    with tarfile.open(broker_packages.pack(cluster)) as tar:
        assert tar.getnames() == ["bundle.json", *files]
        about = tar.extractfile("bundle.json")
        assert about
        assert json.load(about) == {
            "source": named if source is None else source,
            "series": {"rabbitmq-server": "4.3"},
        }


def test_packs_nothing_without_the_setting(inventory: Inventory) -> None:
    assert broker_packages.pack(inventory.load()) == ""
