"""The inventory's `apps`: what is refused, and what each app gets on hosts."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.config import advisories, apps, host_requirements, network
from clusterkit.ops.config.roles import rabbitmq, valkey
from clusterkit.ops.health import rotation
from clusterkit.ops.operations.deploy.credentials import Credentials
from tests.unit.ops.config.test_network import HOSTS

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

ONE = "apps: [{name: billing, results_port: 6380}]\n"
TWO = """\
apps:
  - {name: billing, results_port: 6380, results_host: h2, networks: [198.51.100.0/24]}
  - {name: search, results_port: 6381, results_host: h2, networks: [203.0.113.0/24]}
"""


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    inventory.hosts(HOSTS)
    inventory.settings(apps=TWO)
    return inventory.load()


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (ONE + "client_certificates: required", "apps: does not work with client_certificates: required"),
        (ONE + "result_url: {file: secrets.yml}", "apps: does not work with broker_url or result_url"),
        (ONE.replace("6380", "6379"), "apps[0].results_port: port 6379 is also used by ports.results"),
        (ONE.replace("}]", ", results_host: h2}]"), "'h2' is not in the group results"),
        (ONE.replace("billing", "b" * 18), "apps[0].name: "),
        (ONE.replace("}]", "}, {name: other, results_port: 6380}]"), "port 6380 is also used by apps[0]"),
        (ONE.replace("}]", "}, {name: billing, results_port: 6381}]"), "is already used by apps[0]"),
    ],
)
def test_refuses_apps_that_cannot_work(inventory: Inventory, text: str, problem: str) -> None:
    inventory.settings(apps=text)
    assert any(problem in line for line in inventory.problems), inventory.problems


def test_replicated_cluster_must_accept_that_an_apps_store_has_no_replica(inventory: Inventory) -> None:
    inventory.hosts(HOSTS)
    inventory.settings(apps=ONE)
    (problem,) = inventory.problems
    assert "has no replica and no failover" in problem
    assert "set `results_host` to one of h1, h2, h3" in problem


def test_firewall_admits_an_app_to_the_broker_and_to_no_store_but_its_own(cluster: Cluster) -> None:
    def ports(host: str, source: str) -> set[int]:
        return {rule["port"] for rule in network.firewall(cluster)[host] if source in rule["sources"]}

    assert ports("h1", "198.51.100.0/24") == {5671, 15671}
    assert ports("h2", "198.51.100.0/24") == {5671, 15671, 6380}
    assert ports("h2", "203.0.113.0/24") == {5671, 15671, 6381}
    assert {6380, 6381} < {port["port"] for port in host_requirements.ports(cluster)["h2"]}
    assert advisories.exposure(cluster) == "198.51.100.0/24, 203.0.113.0/24"


def test_each_store_has_tls_a_system_user_and_passwords_of_its_own(cluster: Cluster) -> None:
    keys = Credentials.load(cluster)
    entries = valkey.entries(cluster, keys.secrets, keys.pki)
    assert [list(entry["apps"]) for entry in entries.values()] == [[], ["billing", "search"], []]
    stores = [entries["h2"], *entries["h2"]["apps"].values()]
    assert len({store["service_set"]["user"] for store in stores}) == 3
    assert len({store["server"]["password"] for store in stores}) == 3
    assert "port 0\ntls-port 6380\n" in stores[1]["service_set"]["files"][0]["content"]
    urls = apps.urls(cluster, keys.secrets, cluster.apps[0])
    assert (
        urls["result_url"] == f"rediss://app-billing:{keys.secrets.results['app-billing']}@192.0.2.2:6380/0"
    )
    assert urls["broker_api_url"] == ";".join(f"https://192.0.2.{host}:15671" for host in (1, 2, 3))
    assert urls["broker_url"].endswith("@192.0.2.3:5671/test.billing")


def test_new_ca_renews_the_logins_of_apps_and_a_takeover_deletes_the_old_ones(cluster: Cluster) -> None:
    assert rotation.owners(cluster)["app-billing"] == ("app", "billing")
    keys = Credentials.load(cluster)
    assert "test.app-billing" not in rabbitmq.entries(cluster, keys.secrets, keys.pki)["h1"]["users"]
