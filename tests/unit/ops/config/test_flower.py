"""Who only looks at Flower can change nothing with it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from clusterkit.ops.config import flower, urls
from clusterkit.ops.state.secrets import Secrets
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

SECRETS = Secrets(
    broker={"flower": "of-the-broker"},
    results={},
    flower={"viewer": "looks", "admin": "acts"},
    metrics={"prometheus": "scrapes"},
    erlang_cookie="",
)


def users(told: dict[str, Any]) -> dict[str, set[str]]:
    return {"looks" if one["read_only"] else "acts": {*one["users"]} for one in told["instances"]}


def test_on_hosts_a_viewer_has_pages_that_change_nothing(inventory: Inventory) -> None:
    cluster = inventory.load()
    told = flower.to_ansible(cluster, SECRETS)
    assert users(told) == {"looks": {"viewer", "admin"}, "acts": {"admin"}}
    assert told["address"] == "127.0.0.1", "others come through the proxy, which has the certificate"
    assert urls.flower_pages(cluster) == {"viewer": "https://h1/", "admin": "https://h1/admin/"}


def test_a_private_cluster_has_one_flower_without_a_viewer(inventory: Inventory) -> None:
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    cluster = inventory.load()
    assert users(flower.to_ansible(cluster, SECRETS)) == {"acts": {"admin"}}
    assert urls.flower_pages(cluster).keys() == {"admin"}
