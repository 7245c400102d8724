"""Address resolution and the names in host certificates."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import addresses
from clusterkit.ops.inventory import loader

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

ROOT = Path(__file__).resolve().parents[4]


def test_resolves_names_to_addresses(inventory: Inventory) -> None:
    inventory.hosts(
        "all: {hosts: {h1: {ansible_host: localhost}}, children: {brokers: {hosts: {h1: }},"
        " results: {hosts: {h1: }}, workers: {hosts: {h1: }}, schedulers: {hosts: {h1: }},"
        " monitors: {hosts: {h1: }}}}\n"
    )
    assert addresses.resolved(inventory.load()).hosts["h1"].address == "127.0.0.1"


def test_reports_unresolvable_and_duplicate_addresses_together(inventory: Inventory) -> None:
    inventory.hosts(
        "brokers: {hosts: {h1: {ansible_host: nowhere.invalid}}}\n"
        "results: {hosts: {h1: }}\n"
        "workers: {hosts: {h2: {ansible_host: 192.0.2.2}, h3: {ansible_host: 192.0.2.2},"
        " h4: {ansible_host: '2001:db8::4'}}}\n"
        "schedulers: {hosts: {h2: }}\nmonitors: {hosts: {h2: }}\n"
    )
    with pytest.raises(PreflightError) as caught:
        addresses.resolved(inventory.load())
    problems = [str(problem) for problem in caught.value.problems]
    assert problems[0].startswith("h1: nowhere.invalid: ")
    assert problems[1].startswith("h4: 2001:db8::4: ")
    assert problems[2:] == ["h3: 192.0.2.2 is also the address of h2"]
    assert "cluster_address" in caught.value.next_step


@pytest.mark.parametrize("address", ["localhost", "127.0.1.1", "0.0.0.0"])  # noqa: S104 - it is refused
def test_refuses_a_loopback_address_among_several_hosts(inventory: Inventory, address: str) -> None:
    inventory.hosts(
        f"brokers: {{hosts: {{h1: {{ansible_host: {address}}}}}}}\n"
        "results: {hosts: {h1: }}\nworkers: {hosts: {h2: {ansible_host: 192.0.2.2}}}\n"
        "schedulers: {hosts: {h2: }}\nmonitors: {hosts: {h2: }}\n"
    )
    with pytest.raises(PreflightError, match=f"h1: {address} is a loopback address"):
        addresses.resolved(inventory.load())


def test_certificate_covers_host_names_groups_and_address() -> None:
    found = addresses.identities(loader.load("example", ROOT))["h1"]
    assert found.names == (
        "h1.example.internal",
        "h1",
        "brokers.example.internal",
        "results.example.internal",
    )
    assert found.addresses == ("192.0.2.1",)
