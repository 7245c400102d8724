"""Server versions are compared with the table of security advisories."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.config import advisories
from clusterkit.ops.config.advisories import RABBITMQ, VALKEY
from clusterkit.ops.config.host_requirements import HostFacts
from tests.support.harness import ROOT

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

OF_4_0 = ("CVE-2026-66079", "CVE-2026-67235", "CVE-2026-57217")


def warnings(
    cluster: Cluster, version: str, *fixed: str, package: str = RABBITMQ, installed: bool = True
) -> str:
    servers = {package: {"version": version, "installed": installed, "fixed": fixed}}
    hosts = dict.fromkeys(cluster.hosts, HostFacts("3.13", "x86_64", "", {}, servers=servers))
    return "\n".join(map(str, advisories.of_installed(cluster, hosts, candidates=True)))


@pytest.mark.parametrize(
    ("package", "version", "expected"),
    [
        (RABBITMQ, "4.0.5-6+deb13u2", "RabbitMQ 4.0.5 has known vulnerabilities: CVE-2026-66079 (a client"),
        (RABBITMQ, "4.0.20", ": CVE-2026-57217. Next: set `rabbitmq_packages` to `upstream`"),
        (RABBITMQ, "4.0.5", 'set `rabbitmq_series` to "4.2", then "4.3", and'),
        (RABBITMQ, "4.2.9", 'set `rabbitmq_series` to "4.3", and'),
        (RABBITMQ, "4.3.6", "fixed upstream in 4.3.8"),
        (RABBITMQ, "3.10.8-1.1", "RabbitMQ 3.10.8 is outdated"),
        (VALKEY, "8.1.1+dfsg1-3", "fixed upstream in 8.1.13"),
        (
            VALKEY,
            "9.1.1",
            ": CVE-2026-125944, CVE-2026-125945. Next: no fix is available from the hosts' apt",
        ),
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
    guide = (ROOT / "docs/howto/brokers.md").read_text()
    rows = [line.split(" | ", 1)[1] for line in guide.splitlines() if " | CVE-" in line]
    for row, advisory in zip(rows, advisories.TABLE, strict=True):
        public = [version for version in advisory.fixed if advisories.is_public(advisory.package, version)]
        paid = [version.rpartition(".")[0] for version in advisory.fixed if version not in public]
        assert row == f"{advisory.id} | {', '.join(public)} | {', '.join(paid)} |"
    assert f"as of {advisories.DATE}" in guide


@pytest.mark.parametrize(
    ("installed", "update", "advice"),
    [
        ("8.1.1-3", "", "no fix is available"),
        (
            "8.1.1-3",
            "8.1.1-4",
            "apt has 8.1.1-4, which may have fixes: run `apt-get install valkey-server` on h1",
        ),
        ("8.1.13-1", "", "a newer package is installed; run clusterkit cluster restart valkey"),
    ],
)
def test_advises_only_a_valkey_that_apt_has(
    inventory: Inventory, installed: str, update: str, advice: str
) -> None:
    servers = {VALKEY: {"version": installed, "update": update, "fixed": ()}}
    hosts = {"h1": HostFacts("", "", "", {}, servers=servers)}
    (affected,) = advisories.of_version(inventory.load(), VALKEY, "8.1.1", hosts)
    assert affected.fix.startswith(advice)
