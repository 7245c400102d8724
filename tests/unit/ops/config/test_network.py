"""Firewall rules and /etc/hosts entries."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest

from clusterkit.ops.config import network, operators
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.inventory.model import GROUPS, Ports
from tests.tools import reference

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

HOSTS = """\
brokers: {hosts: {h1: , h2: , h3: }}
results:
  hosts: {h1: {ansible_host: 192.0.2.1}, h2: {ansible_host: 192.0.2.2}, h3: {ansible_host: 192.0.2.3}}
workers: {hosts: {h4: {ansible_host: 192.0.2.4}, h5: {ansible_host: 192.0.2.5}}}
schedulers: {hosts: {h4: , h6: }}
monitors: {hosts: {h6: {ansible_host: 192.0.2.6}}}
"""
Load = Callable[..., "Cluster"]


@pytest.fixture
def load(inventory: Inventory) -> Load:
    """Return a function that loads an inventory of six hosts, or of others, with these settings."""

    def loaded(hosts: str = HOSTS, **settings: str) -> Cluster:
        inventory.hosts(hosts)
        inventory.settings(**{"service_backend": "service_backend: systemd", **settings})
        cluster: Cluster = inventory.load()
        return cluster

    return loaded


def opening(cluster: Cluster, host: str, name: str) -> dict[str, Any]:
    (found,) = [entry for entry in network.firewall(cluster)[host] if entry["name"] == name]
    return found


def test_amqp_is_open_to_workers_and_producers(load: Load) -> None:
    cluster = load(client_networks="client_networks: [198.51.100.0/24]")
    assert opening(cluster, "h1", "amqp") == {
        "name": "amqp",
        "port": 5671,
        "sources": ["192.0.2.4", "192.0.2.5", "192.0.2.6", "198.51.100.0/24"],
        "control": True,
    }


@pytest.mark.parametrize("name", ["distribution", "epmd"])
def test_erlang_ports_are_open_only_to_brokers(load: Load, name: str) -> None:
    cluster = load(client_networks="client_networks: [198.51.100.0/24]")
    found = opening(cluster, "h2", name)
    assert (found["sources"], found["control"]) == (["192.0.2.1", "192.0.2.3"], False)


def test_http_api_is_open_to_monitors_and_the_control_machine(load: Load) -> None:
    cluster = load(client_networks="client_networks: [198.51.100.0/24]")
    found = opening(cluster, "h1", "management")
    assert (found["sources"], found["control"]) == (["192.0.2.6"], True)


@pytest.mark.parametrize("name", ["results", "sentinel"])
def test_result_store_is_open_to_replicas_and_result_readers(load: Load, name: str) -> None:
    found = opening(load(), "h1", name)
    assert found["sources"] == ["192.0.2.2", "192.0.2.3", "192.0.2.4", "192.0.2.5", "192.0.2.6"]
    assert found["control"] is True


def test_flower_is_open_to_clients_but_its_backends_are_closed(load: Load) -> None:
    cluster = load(client_networks="client_networks: [198.51.100.0/24]")
    (found,) = network.firewall(cluster)["h6"]
    assert found == {"name": "flower", "port": 443, "sources": ["198.51.100.0/24"], "control": True}


def test_port_without_remote_users_is_closed(load: Load) -> None:
    hosts = "\n".join(f"{group}: {{hosts: {{h1: {{ansible_host: 192.0.2.1}}}}}}" for group in GROUPS)
    found = opening(load(hosts), "h1", "epmd")
    assert (found["sources"], found["control"]) == ([], False)


def test_worker_host_has_no_open_ports(load: Load) -> None:
    assert network.firewall(load())["h5"] == []


def test_no_rules_when_the_firewall_is_disabled(load: Load) -> None:
    assert set(map(len, network.firewall(load(firewall="firewall: false")).values())) == {0}


def test_private_cluster_has_no_firewall_or_hosts_entries(load: Load) -> None:
    hosts = "\n".join(f"{group}: {{hosts: {{h1: }}}}" for group in GROUPS)
    cluster = load(hosts, service_backend="service_backend: supervisor")
    assert network.firewall(cluster) == {"h1": []}
    assert network.names(cluster) == {"h1": []}


def lines(cluster: Cluster, host: str) -> list[str]:
    return [f"{line['address']} {line['name']}" for line in network.names(cluster)[host]]


def test_hosts_file_lists_the_host_and_the_servers(load: Load) -> None:
    assert lines(load(), "h5") == [
        "192.0.2.1 h1.test.internal",
        "192.0.2.2 h2.test.internal",
        "192.0.2.3 h3.test.internal",
        "192.0.2.5 h5.test.internal",
        "192.0.2.6 h6.test.internal",
        "192.0.2.2 brokers.test.internal",
        "192.0.2.3 brokers.test.internal",
        "192.0.2.1 brokers.test.internal",
        "192.0.2.2 results.test.internal",
        "192.0.2.3 results.test.internal",
        "192.0.2.1 results.test.internal",
        "192.0.2.6 monitors.test.internal",
    ]


def addresses(cluster: Cluster, host: str, name: str) -> list[str]:
    return [line["address"] for line in network.names(cluster)[host] if line["name"] == name]


def test_broker_tries_itself_first(load: Load) -> None:
    assert addresses(load(), "h2", "brokers.test.internal") == ["192.0.2.2", "192.0.2.3", "192.0.2.1"]


def test_hosts_start_with_different_brokers(load: Load) -> None:
    cluster = load()
    first = {addresses(cluster, host, "brokers.test.internal")[0] for host in ("h4", "h5", "h6")}
    assert len(first) == 3


def test_adding_a_worker_does_not_change_other_hosts_files(load: Load) -> None:
    before = network.names(load())
    more = HOSTS.replace("workers: {hosts: {", "workers: {hosts: {a0: {ansible_host: 192.0.2.7}, ")
    after = network.names(load(more))
    assert {host: after[host] for host in before} == before


def test_reference_lists_every_port(load: Load) -> None:
    assert network.PORTS.keys() == Ports.model_fields.keys()
    text = reference.ports()
    assert all(f"| `{name}` |" in text for name in Ports.model_fields)


def test_proxied_services_listen_on_loopback(load: Load) -> None:
    cluster = load()
    found = [
        (listener.name, listener.address) for listener in network.listeners(cluster, cluster.hosts["h6"])
    ]
    assert found == [
        ("flower", "192.0.2.6"),
        ("flower_backend", "127.0.0.1"),
        ("metrics", "127.0.0.1"),
        ("flower", "127.0.0.1"),
    ]


def seen_from(address: str, *admitted: str) -> HostFacts:
    return HostFacts("3.13", "x86_64", address, {}, operators=admitted)


def test_deployment_keeps_other_operators_and_admits_them_on_a_new_host(load: Load) -> None:
    hosts = {"h1": seen_from("203.0.113.2", "203.0.113.1"), "h2": seen_from("203.0.113.2")}
    assert operators.wanted(load(), hosts) == ["203.0.113.1", "203.0.113.2"]


def test_operator_networks_replace_the_recorded_addresses(load: Load) -> None:
    cluster = load(x="operator_networks: [10.8.0.0/24]")
    assert operators.wanted(cluster, {"h1": seen_from("10.8.0.2", "203.0.113.1")}) == ["10.8.0.0/24"]


@pytest.mark.parametrize("address", ["203.0.113.2", "2001:db8::2", "fe80::2%eth0"])
def test_firewall_excludes_an_operator_outside_operator_networks(load: Load, address: str) -> None:
    key, hosts = "operator_networks: [10.8.0.0/24]", {"h1": seen_from(address)}
    assert operators.excluding(load(x=key), hosts) == ["h1"]
    assert not operators.excluding(load(), hosts)
    assert not operators.excluding(load(x=key, firewall="firewall: false"), hosts)
    # h2 is the control machine, and h5 has no port.
    assert not operators.excluding(
        load(x=key), {"h1": seen_from("10.8.0.2"), "h2": seen_from(""), "h5": seen_from(address)}
    )


def test_firewall_does_not_admit_a_bastion(load: Load) -> None:
    hosts = {"h1": HostFacts("3.13", "x86_64", "203.0.113.2", {}, proxied=True)}
    assert operators.wanted(load(), hosts) == []
    assert operators.excluding(load(), hosts) == ["h1"]
