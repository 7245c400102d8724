"""The operator's own settings: what is refused, and what reaches the servers' files."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.operations.deploy import throwaway
from clusterkit.ops.state.credentials import existing
from tests.unit.ops.config.roles.test_server_roles import HOSTS, entries
from tests.unit.ops.operations.test_playbook_variables import for_release

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


@pytest.fixture(autouse=True)
def three_servers(inventory: Inventory) -> None:
    inventory.hosts(HOSTS)


def lines_of(entry: dict[str, Any], name: str) -> list[str]:
    (file,) = (file for file in entry["service_set"]["files"] if file["path"].endswith(name))
    return list(file["content"].splitlines())


def restarted(before: dict[str, Any], after: dict[str, Any]) -> list[str]:
    old = before["service_set"]["services"]
    return [service["name"] for service in after["service_set"]["services"] if service not in old]


def test_rabbitmq_settings_replace_the_defaults(inventory: Inventory) -> None:
    before = entries(inventory)["rabbitmq", "h1"]
    inventory.settings(x="rabbitmq_settings: {disk_free_limit.relative: 1.5, reverse_dns_lookups: on}")
    after = entries(inventory)["rabbitmq", "h1"]
    own = ["disk_free_limit.relative = 1.5", "reverse_dns_lookups = true"]
    assert lines_of(after, "/rabbitmq.conf")[-3:] == [after["trial"]["heading"], *own]
    assert after["trial"]["lines"] == own
    assert "disk_free_limit.absolute" not in str(after)
    assert restarted(before, after) == ["rabbitmq"]


def test_the_prometheus_plugin_listens_on_loopback_by_default(inventory: Inventory) -> None:
    inventory.settings(x="rabbitmq_plugins: [rabbitmq_prometheus, rabbitmq_management]")
    entry = entries(inventory)["rabbitmq", "h1"]
    assert lines_of(entry, "enabled_plugins") == ["[rabbitmq_management,rabbitmq_prometheus]."]
    assert "prometheus.tcp.ip = 127.0.0.1" in lines_of(entry, "/rabbitmq.conf")


def test_valkey_settings_come_last_and_do_not_restart_sentinel(inventory: Inventory) -> None:
    before = entries(inventory)["valkey", "h1"]
    inventory.settings(
        x="valkey_settings: {save: [900 1, 60 99], activedefrag: no, notify-keyspace-events: ''}"
    )
    after = entries(inventory)["valkey", "h1"]
    own = ["activedefrag no", 'notify-keyspace-events ""', "save 900 1", "save 60 99"]
    assert lines_of(after, "/valkey/settings.conf")[-4:] == own
    assert restarted(before, after) == ["valkey"]


def test_unit_settings_reach_only_their_node(inventory: Inventory) -> None:
    inventory.nodes("name: a, unit_settings: {Nice: 5, PrivateTmp: no}", "name: b")
    services = for_release(inventory.load())["cluster_roles"]["worker"]["h4"]["service_set"]["services"]
    assert [service["unit_settings"] for service in services] == [["Nice=5", "PrivateTmp=false"], []]


def test_the_servers_of_a_check_get_no_settings_of_the_hosts(inventory: Inventory) -> None:
    inventory.settings(x="rabbitmq_settings: {disk_free_limit.absolute: 50GB}\nvalkey_settings: {hz: 20}")
    with throwaway.copy_of(inventory.load()) as copy:
        assert copy.rabbitmq_settings == copy.valkey_settings == {}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("valkey_settings: {maxmemory: 2gb}", "maxmemory is not allowed: use `result_memory`"),
        ("valkey_settings: {maxmemory-policy: allkeys-lru}", "maxmemory-policy is not allowed"),
        ("valkey_settings: {proto-max-bulk-len: 1gb}", "proto-max-bulk-len is not allowed"),
        ("valkey_settings: {client-query-buffer-limit: 2gb}", "client-query-buffer-limit is not allowed"),
        ("valkey_settings: {AppendOnly: no}", "'AppendOnly' is not a name"),
        ("valkey_settings: {min-slaves-to-write: 0}", "min-slaves-to-write is not allowed"),
        ("valkey_settings: {appendfsync: no}", "appendfsync must be always or everysec"),
        ('valkey_settings: {hz: ["10\\nappendonly no"]}', "must be one line"),
        ("rabbitmq_settings: {consumer_timeout: 1000}", "consumer_timeout is not allowed"),
        ("rabbitmq_settings: {listeners.tcp.2: 5673}", "listeners.tcp.2 is not allowed"),
        ("rabbitmq_settings: {raft: {wal_max_size_bytes: 1}}", "must be text, a number or a boolean"),
        ("rabbitmq_plugins: [rabbitmq_web_stomp]", "rabbitmq_web_stomp is not allowed"),
        ("rabbitmq_plugins: [rabbitmq_top]\nbroker_url: amqp://a:b@c/d", "does not work with broker_url"),
        (
            "valkey_settings: {hz: 20}\nservice_backend: compose",
            "does not work with service_backend: compose",
        ),
    ],
)
def test_refuses_a_setting_by_name(inventory: Inventory, text: str, message: str) -> None:
    inventory.settings(x=text)
    (problem,) = (problem for problem in inventory.problems if text.partition(":")[0] in problem)
    assert problem.startswith("group_vars/all.yml:")
    assert message in problem


@pytest.mark.parametrize("name", ["KillMode", "Restart", "TimeoutStopSec", "MemoryMax", "WatchdogSec"])
def test_refuses_a_unit_setting_by_name(inventory: Inventory, name: str) -> None:
    inventory.nodes(f"name: a, unit_settings: {{{name}: 1}}")
    (problem,) = inventory.problems
    assert f"{name} is not allowed" in problem


@pytest.mark.parametrize(
    ("key", "name", "refused", "allowed"),
    [
        ("rabbitmq_settings", "disk_free_limit.absolute", "0", "50MB"),
        ("rabbitmq_settings", "disk_free_limit.absolute", "900kB", "1GiB"),
        ("rabbitmq_settings", "disk_free_limit.relative", "0.0", "0.5"),
        ("rabbitmq_settings", "vm_memory_high_watermark.relative", "1.5", "0.7"),
        ("rabbitmq_settings", "channel_max", "1", "0"),
        ("rabbitmq_settings", "ranch_connection_max", "5", "infinity"),
        ("valkey_settings", "auto-aof-rewrite-percentage", "0", "200"),
        ("valkey_settings", "maxclients", "10", "20000"),
        ("unit_settings", "RestartSec", "1d", "500ms"),
        ("unit_settings", "RestartSec", "4min 90s", "4 minutes"),
        ("unit_settings", "RestartMaxDelaySec", "infinity", "60"),
    ],
)
def test_refuses_a_value_that_disables_a_safeguard(
    inventory: Inventory, key: str, name: str, refused: str, allowed: str
) -> None:
    def write(value: str) -> None:
        text = f"{key}: {{{name}: {value}}}"
        if key == "unit_settings":
            inventory.nodes(f"name: a, {text}")
        else:
            inventory.settings(x=text)

    write(refused)
    (problem,) = inventory.problems
    assert f"{name} must be at " in problem
    assert f"got {refused}: " in problem
    write(allowed)
    inventory.load()


@pytest.mark.parametrize(("hosts", "replicas"), [(3, 1), (5, 2)])
def test_the_store_accepts_writes_only_with_a_majority(inventory, hosts, replicas):
    if hosts == 5:
        inventory.hosts(HOSTS.replace("h3: }}", "h3: , h4: , h5: {ansible_host: 192.0.2.5}}}"))
    entry = entries(inventory)["valkey", "h1"]
    assert f"min-replicas-to-write {replicas}" in lines_of(entry, "valkey/settings.conf")
    assert existing.confirming_replicas(inventory.load()) == replicas
