"""Packing the inventory's `rabbitmq_packages` as a bundle."""

from __future__ import annotations

import json
import tarfile

import pytest

from clusterkit.ops.config import broker_packages
from clusterkit.ops.config.roles import preflight
from clusterkit.ops.inventory import loader
from tests.support.harness import ROOT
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


def test_upstream_limits_the_platforms_of_brokers_only() -> None:
    example = loader.load("example", ROOT)
    assert not any(entry["rabbitmq_platforms"] for entry in preflight.entries(example).values())
    entries = preflight.entries(example.model_copy(update={"rabbitmq_packages": "upstream"}))
    assert [host for host, entry in entries.items() if entry["rabbitmq_platforms"]] == ["h1", "h2", "h3"]


def test_packs_nothing_without_the_setting(inventory: Inventory) -> None:
    assert broker_packages.pack(inventory.load()) == ""
