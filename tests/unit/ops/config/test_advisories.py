"""Server versions are compared with the table of security advisories."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from harness import ROOT

from clusterkit.ops.config import advisories
from clusterkit.ops.config.advisories import RABBITMQ, VALKEY
from clusterkit.ops.config.host_requirements import HostFacts

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

OF_4_0 = ("CVE-2026-66079", "CVE-2026-67235", "CVE-2026-57217")


def warnings(
    cluster: Cluster, version: str, *fixed: str, package: str = RABBITMQ, installed: bool = True
) -> str:
    servers = {package: {"version": version, "installed": installed, "fixed": fixed}}
    hosts = dict.fromkeys(cluster.hosts, HostFacts("3.13", "x86_64", "", {}, servers=servers))
    return "\n".join(map(str, advisories.of_installed(cluster, hosts)))


@pytest.mark.parametrize(
    ("package", "version", "expected"),
    [
        (RABBITMQ, "4.0.5-6+deb13u2", "RabbitMQ 4.0.5 has known vulnerabilities: CVE-2026-66079 (a client"),
        (RABBITMQ, "4.0.20", ": CVE-2026-57217. To fix it, use 4.3.8 or later"),
        (RABBITMQ, "4.2.5", "Until then, 4.2.9 has some of the fixes"),
        (RABBITMQ, "4.2.9", "no public fix, so move to a new cluster with `rabbitmq_packages` ("),
        (RABBITMQ, "4.3.6", "use 4.3.8 or later, or a package with the fixes: set `rabbitmq_packages`"),
        (RABBITMQ, "3.10.8-1.1", "RabbitMQ 3.10.8 is outdated"),
        (VALKEY, "8.1.1+dfsg1-3", "use 8.1.13 or later"),
        (VALKEY, "9.1.1", ": CVE-2026-125944, CVE-2026-125945. To fix it, use 9.1.5 or later"),
    ],
)
def test_names_the_advisories_and_the_fixed_version(
    inventory: Inventory, package: str, version: str, expected: str
) -> None:
    assert expected in warnings(inventory.load(), version, package=package)


@pytest.mark.parametrize("version", ["4.0.21", "4.2.13-1", "4.3.10", "5.0.0"])
def test_a_fixed_version_causes_no_warning(inventory: Inventory, version: str) -> None:
    assert warnings(inventory.load(), version) == ""


def test_backported_and_ignored_advisories_do_not_count(inventory: Inventory) -> None:
    assert f": {OF_4_0[2]}. " in warnings(inventory.load(), "4.0.5-7", *OF_4_0[:2])
    inventory.settings(x=f"ignored_advisories: [{OF_4_0[2]}]\n")
    assert warnings(inventory.load(), "4.0.5-7", *OF_4_0[:2]) == ""


def test_a_backport_counts_only_if_every_broker_has_it(inventory: Inventory) -> None:
    cluster = inventory.load()
    cluster = cluster.model_copy(update={"members": {**cluster.members, "brokers": ("a", "b")}})
    hosts = {
        name: HostFacts("", "", "", {}, servers={RABBITMQ: {"version": "4.0.5", "fixed": fixed}})
        for name, fixed in (("a", OF_4_0), ("b", ()))
    }
    assert list(advisories.of_version(cluster, RABBITMQ, "4.0.5", hosts))


def test_ignores_the_candidate_that_rabbitmq_packages_replaces(inventory: Inventory) -> None:
    assert warnings(inventory.load(), "4.0.5", installed=False)
    inventory.settings(x="rabbitmq_packages: deb https://example.org/debian trixie main\n")
    assert warnings(inventory.load(), "4.0.5", installed=False) == ""


def test_the_guide_has_the_table_and_its_date() -> None:
    guide = (ROOT / "docs/howto/advisories.md").read_text()
    rows = [line.split(" | ", 1)[1] for line in guide.splitlines() if " | CVE-" in line]
    for row, advisory in zip(rows, advisories.TABLE, strict=True):
        public = [version for version in advisory.fixed if advisories.is_public(advisory.package, version)]
        paid = [version.rpartition(".")[0] for version in advisory.fixed if version not in public]
        assert row == f"{advisory.id} | {', '.join(public)} | {', '.join(paid)} |"
    assert f"as of {advisories.DATE}" in guide
