"""The packages that each host needs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.ops.config import host_requirements

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


def test_system_packages_go_to_release_hosts_and_the_bundle(
    inventory: Inventory,
) -> None:
    inventory.hosts(
        "brokers: {hosts: {h1: }}\nresults: {hosts: {h1: }}\n"
        "workers: {hosts: {h2: }}\nschedulers: {hosts: {h3: }}\nmonitors: {hosts: {h4: }}\n"
    )
    inventory.settings(x="system_packages: [libpq5]")
    cluster = inventory.load()
    wanted = {"names": ["libpq5"], "provides": []}
    assert [host for host, packages in host_requirements.packages(cluster).items() if wanted in packages] == [
        "h2",
        "h3",
        "h4",
    ]
    assert ["libpq5"] in host_requirements.alternatives(cluster)
