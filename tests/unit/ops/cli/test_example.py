"""The example inventory is valid and has the same layout as the lab."""

from __future__ import annotations

from pathlib import Path

from clusterkit.extras.lab import plan
from clusterkit.ops.inventory import loader

ROOT = Path(__file__).resolve().parents[4]


def test_example_inventory_loads_without_warnings() -> None:
    example = loader.load("example", ROOT)
    assert example.warnings == ()
    assert (example.has_ca, example.sentinel) == (True, True)
    assert example.listen_address("h6") == "192.0.2.6"


def test_lab_layout_matches_example() -> None:
    example = loader.load("example", ROOT)
    layout = plan.layout(len(example.hosts))
    assert {group: tuple(hosts) for group, hosts in layout.items()} == example.members
