"""Flower's logins, and its configuration file, executed as Flower does."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest

from clusterkit.ops.config.roles import flower
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.logins import Logins
from clusterkit.runtime.errors import ClusterkitError
from tests.unit.ops.config.roles.example import SECRETS
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.credentials.secrets import Secrets
    from tests.unit.ops.conftest import Inventory


def files(cluster: Cluster, passwords: Secrets) -> dict[str, str]:
    (entry,) = flower.entries(cluster, passwords, dict.fromkeys(cluster.hosts, "environments/e1")).values()
    return {file["path"].rpartition("/")[2]: file["content"] for file in entry["service_set"]["files"]}


def options(cluster: Cluster, passwords: Secrets = SECRETS) -> dict[str, Any]:
    """Return Flower's settings. `page` has the arguments of the kit's pages."""
    settings: dict[str, Any] = {}
    with mock.patch("clusterkit.runtime.services.flower.install") as install:
        exec(files(cluster, passwords)["flower.py"], {}, settings)  # noqa: S102 - as Flower does
    return settings | {"page": install.call_args.kwargs}


def test_flowers_own_option_has_no_persons_password(inventory: Inventory) -> None:
    settings = options(inventory.load())
    assert [login.partition(":")[0] for login in settings["basic_auth"]] == ["clusterkit"]
    assert settings["page"] == {
        "retry_file": "/opt/clusterkit/flower/retry.json",
        "broker_api": settings["broker_api"],
        "broker_ca": "",
    }
    assert (settings["address"], settings["port"]) == ("127.0.0.1", 5555), "others come through the proxy"


def test_passwords_may_contain_special_characters(inventory: Inventory) -> None:
    cluster, passwords = inventory.load(), replace(SECRETS, flower={"viewer": 'a,b"ç', "admin": "d:e\\f<"})
    logins = Logins(**json.loads(files(cluster, passwords)["logins.json"]))
    assert logins.identify("viewer", 'a,b"ç', "") == "viewer"
    assert logins.identify("admin", "d:e\\f<", "") == "admin"


def test_a_header_counts_for_nothing_without_single_sign_on(inventory: Inventory) -> None:
    logins = Logins(**json.loads(files(inventory.load(), SECRETS)["logins.json"]))
    assert logins.identify("single-sign-on", "", "admin") is None
    assert logins.identify("viewer", "views", "admin") == "viewer"


def test_a_person_who_is_removed_and_added_again_gets_a_new_password(inventory: Inventory) -> None:
    def deploy(*names: str) -> dict[str, str]:
        inventory.settings(**PRIVATE, logins=f"logins: {dict.fromkeys(names, 'viewer')}")
        return dict(secrets.without_removed(inventory.load()).flower)

    inventory.hosts(ONE_HOST)
    first = deploy("ann", "bob")
    assert deploy("ann") == {"ann": first["ann"]}
    assert deploy("ann", "bob")["bob"] != first["bob"]


@pytest.mark.parametrize(
    ("logins", "message"),
    [
        ({"Ann": "viewer"}, "in lower case"),
        ({"a:b": "viewer"}, "invalid login"),
        ({"single-sign-on": "viewer"}, "is reserved"),
        ({"ann": "admin"}, "administrator"),
    ],
)
def test_refuses_an_invalid_login(inventory: Inventory, logins: dict[str, str], message: str) -> None:
    inventory.settings(logins=f"logins: {logins}")
    with pytest.raises(ClusterkitError, match=f"(?s)all.yml:.*{message}"):
        inventory.load()
