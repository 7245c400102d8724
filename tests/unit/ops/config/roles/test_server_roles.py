"""The data of the roles host, packages, rabbitmq and valkey."""

from __future__ import annotations

import hashlib
import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config.roles import rabbitmq, valkey
from clusterkit.ops.operations.deploy import extra_vars
from clusterkit.ops.operations.deploy.credentials import Credentials
from tests.support.inputs import vaults
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

HOSTS = """\
brokers:
  hosts: {h1: {ansible_host: 192.0.2.1}, h2: {ansible_host: 192.0.2.2}, h3: {ansible_host: 192.0.2.3}}
results: {hosts: {h1: , h2: , h3: }}
schedulers: {hosts: {h1: }}
monitors: {hosts: {h1: }}
workers:
  hosts:
    h4: {ansible_host: 192.0.2.4}
"""


@pytest.fixture(autouse=True)
def three_servers(inventory: Inventory) -> None:
    inventory.hosts(HOSTS)


def entries(inventory: Inventory) -> dict[tuple[str, str], Any]:
    roles = json.loads(json.dumps(extra_vars.for_brokers(vaults.writable(inventory.load()))["cluster_roles"]))
    names = ("host", "packages", "rabbitmq", "valkey")
    return {(role, host): entry for role in names for host, entry in roles[role].items()}


def changed(before: dict[tuple[str, str], Any], after: dict[tuple[str, str], Any]) -> set[tuple[str, str]]:
    return {key for key in after if after[key] != before.get(key)}


def fingerprints(entry: dict[str, Any]) -> dict[str, str]:
    return {service["name"]: service.get("fingerprint", "") for service in entry["service_set"]["services"]}


def test_an_environment_variable_changes_no_entry(inventory: Inventory) -> None:
    before = entries(inventory)
    inventory.settings(x="environment: {COLOR: blue}")
    assert entries(inventory) == before


def test_a_new_worker_host_changes_only_its_own_entries_and_the_servers_firewalls(
    inventory: Inventory,
) -> None:
    before = entries(inventory)
    inventory.hosts(HOSTS + "    h5: {ansible_host: 192.0.2.5}\n")
    firewalls = {("host", host) for host in ("h1", "h2", "h3")}
    assert changed(before, entries(inventory)) == {("host", "h5"), ("packages", "h5"), *firewalls}


def test_a_new_time_limit_restarts_no_broker(inventory: Inventory) -> None:
    before = entries(inventory)["rabbitmq", "h1"]
    inventory.nodes("name: all, queues: [default, cpu, io], time_limit: 9000")
    after = entries(inventory)["rabbitmq", "h1"]
    assert after["reload"] != before["reload"]
    assert fingerprints(after) == fingerprints(before)


def test_new_certificates_restart_only_sentinel(inventory: Inventory) -> None:
    cluster = inventory.load()
    keys = Credentials.load(cluster)
    assert keys.pki
    renewed = replace(keys.pki, hosts={**keys.pki.hosts, "h1": keys.pki.hosts["h2"]})
    before, after = (
        fingerprints(rabbitmq.entries(cluster, keys.secrets, pki)["h1"])
        | fingerprints(valkey.entries(cluster, keys.secrets, pki)["h1"])
        for pki in (keys.pki, renewed)
    )
    assert [name for name in before if before[name] != after[name]] == ["valkey-sentinel"]


def test_a_new_result_store_follows_the_given_master(inventory: Inventory) -> None:
    first_files = entries(inventory)["valkey", "h2"]["first_files"]
    server, sentinel = (file["content"] for file in first_files["192.0.2.3"])
    assert server == "replicaof 192.0.2.3 6379\n"
    assert "sentinel monitor results 192.0.2.3 6379 2\n" in sentinel
    assert first_files["192.0.2.2"][0]["content"] == ""


def test_acl_files_have_only_hashes_of_the_passwords(inventory: Inventory) -> None:
    password = Credentials.load(vaults.writable(inventory.load())).secrets.results["worker"]
    files = entries(inventory)["valkey", "h1"]["service_set"]["files"]
    acls = [file["content"] for file in files if file["path"].endswith("users.acl")]
    assert [hashlib.sha256(password.encode()).hexdigest() in acl for acl in acls] == [True, True]
    assert password not in str(files)


@pytest.mark.parametrize("secret", ["short", "x" * 20 + "\nuser evil on", "x" * 20 + "\n"])
def test_refuses_an_edited_secret_that_would_break_a_configuration_file(
    inventory: Inventory, secret: str
) -> None:
    cluster = inventory.load()
    secrets = Credentials.load(cluster).secrets
    with pytest.raises(PreflightError, match="erlang_cookie must be at least 20 letters and digits"):
        rabbitmq.entries(cluster, replace(secrets, erlang_cookie=secret), None)
    with pytest.raises(PreflightError, match=r"results\.worker must be"):
        valkey.entries(cluster, replace(secrets, results={**secrets.results, "worker": secret}), None)


def test_only_a_local_broker_has_a_smaller_process_table(inventory: Inventory) -> None:
    assert "+P " not in str(entries(inventory)["rabbitmq", "h1"])
    secrets = Credentials.load(vaults.writable(inventory.load())).secrets
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    (entry,) = rabbitmq.entries(inventory.load(), secrets, None).values()
    assert "+P " in entry["service_set"]["services"][-1]["environment"]["RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"]
