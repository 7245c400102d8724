"""Flower's read-only and admin instances."""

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
    flower={"viewer": "views", "admin": "acts"},
    metrics={"prometheus": "scrapes"},
    erlang_cookie="",
)


def users(variables: dict[str, Any]) -> dict[str, set[str]]:
    return {"views" if one["read_only"] else "acts": {*one["users"]} for one in variables["instances"]}


def test_viewer_can_access_only_the_read_only_instance(inventory: Inventory) -> None:
    cluster = inventory.load()
    variables = flower.to_ansible(cluster, SECRETS)
    assert users(variables) == {"views": {"viewer", "admin"}, "acts": {"admin"}}
    assert variables["address"] == "127.0.0.1", "others come through the proxy, which has the certificate"
    assert urls.flower_pages(cluster) == {"viewer": "https://h1/", "admin": "https://h1/admin/"}


def test_private_cluster_has_only_an_admin_instance(inventory: Inventory) -> None:
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    cluster = inventory.load()
    assert users(flower.to_ansible(cluster, SECRETS)) == {"acts": {"admin"}}
    assert urls.flower_pages(cluster).keys() == {"admin"}
