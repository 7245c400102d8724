"""Flower's instances, and their configuration files, executed as Flower does."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any
from unittest import mock

from clusterkit.ops.config import urls
from clusterkit.ops.config.roles import flower
from tests.unit.ops.config.roles.example import SECRETS
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.credentials.secrets import Secrets
    from tests.unit.ops.conftest import Inventory


def options(cluster: Cluster, secrets: Secrets = SECRETS) -> list[dict[str, Any]]:
    """Return the settings of each instance. `page` has the arguments of the kit's pages."""
    (entry,) = flower.entries(cluster, secrets, dict.fromkeys(cluster.hosts, "environments/e1")).values()
    instances = []
    for file in entry["service_set"]["files"]:
        if file["path"].endswith(".py"):
            found: dict[str, Any] = {}
            with mock.patch("clusterkit.runtime.services.flower.install") as install:
                exec(compile(file["content"], "flower.py", "exec"), {}, found)  # noqa: S102 - as Flower does
            instances.append(found | {"page": install.call_args.kwargs})
    return instances


def test_viewer_can_access_only_the_read_only_instance(inventory: Inventory) -> None:
    cluster = inventory.load()
    viewer, admin = options(cluster)
    assert (viewer["read_only"], viewer["basic_auth"]) == (True, ["admin:acts", "viewer:views"])
    assert (admin["read_only"], admin["basic_auth"]) == (False, ["admin:acts"])
    assert viewer["address"] == admin["address"] == "127.0.0.1", "others come through the proxy"
    assert ("url_prefix" in viewer, admin["url_prefix"]) == (False, "admin")
    assert urls.flower_pages(cluster) == {"viewer": "https://h1/", "admin": "https://h1/admin/"}


def test_private_cluster_has_only_an_admin_instance(inventory: Inventory) -> None:
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    cluster = inventory.load()
    (admin,) = options(cluster)
    assert (admin["read_only"], admin["basic_auth"]) == (False, ["admin:acts"])
    assert urls.flower_pages(cluster).keys() == {"admin"}


def test_only_the_administrators_instance_gets_the_credentials_for_the_queues(inventory: Inventory) -> None:
    viewer, admin = options(inventory.load())
    assert viewer["page"] == {"admin": (f"http://127.0.0.1:{admin['port']}/admin/", "admin:acts")}
    assert admin["page"] == {
        "retry_file": "/opt/clusterkit/flower/retry.json",
        "broker_api": admin["broker_api"],
        "broker_ca": "",
    }


def test_passwords_may_contain_special_characters(inventory: Inventory) -> None:
    viewer, _ = options(inventory.load(), replace(SECRETS, flower={"viewer": 'a,b"c', "admin": "d:e\\f<"}))
    assert viewer["basic_auth"] == ["admin:d:e\\f<", 'viewer:a,b"c']
