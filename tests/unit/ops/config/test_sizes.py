"""The limits in the servers' files follow the host or a key. See also health/test_store_size.py."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.config import topology
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.config.roles import prometheus
from clusterkit.ops.operations.deploy import extra_vars
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from tests.unit.ops.config.test_network import HOSTS

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


@pytest.mark.parametrize(
    ("memory", "disk", "reserve", "buffer"),
    [(2_000, 10_000, 512, 256), (16_000, 100_000, 1024, 512), (64_000, 2_000_000, 2048, 2048)],
)
def test_the_servers_follow_their_hosts(
    inventory: Inventory, memory: int, disk: int, reserve: int, buffer: int
) -> None:
    inventory.hosts(HOSTS)
    cluster = inventory.load()
    hosts = dict.fromkeys(cluster.hosts, HostFacts("3.13", "x86_64", "", {}, memory=memory, disk=disk))
    roles = extra_vars.for_servers(cluster, Credentials.load(cluster), hosts)["cluster_roles"]
    assert f"disk_free_limit.absolute = {reserve}MB" in str(roles["rabbitmq"])
    assert f"client-output-buffer-limit replica {buffer}mb 0 0" in str(roles["valkey"])


@pytest.mark.parametrize(
    ("key", "disk", "size"),
    [("", 10_000, 2048), ("", 200_000, 16_384), ("prometheus_disk: 5G", 200_000, 5120)],
)
def test_prometheus_follows_its_disk_or_the_key(inventory: Inventory, key: str, disk: int, size: int) -> None:
    inventory.settings(prometheus=f"prometheus: true\n{key}")
    service, _ = prometheus.services(inventory.load(), "h1", disk)
    assert f"retention.size={size}MB " in service["command"]


def test_prometheus_disk_requires_prometheus(inventory: Inventory) -> None:
    inventory.settings(prometheus_disk="prometheus_disk: 5G")
    assert "requires `prometheus: true`" in inventory.problems[0]


def test_the_dead_letter_queue_can_take_the_longest_queue(inventory: Inventory) -> None:
    inventory.settings(queues="queues: {default: {max_length: 5000000}, cpu: {}, io: {}}")
    policies = topology.declared(inventory.load())["policies"]
    (policy,) = (policy for policy in policies if policy["name"].endswith(DEAD_LETTERS))
    assert policy["definition"]["max-length"] == 5_000_000


@pytest.mark.parametrize(
    ("key", "disk", "length", "mib"),
    [
        ("", 10_000, 131_072, 1024),
        ("", 40_000, 524_288, 4096),
        ("", 2_000_000, 1_000_000, 131_072),
        ("failed_max_length: 500", 40_000, 500, 4096),
        ("failed_max_mib: 64", 40_000, 524_288, 64),
    ],
)
def test_the_failed_tasks_follow_the_smallest_disk_or_the_keys(
    inventory: Inventory, key: str, disk: int, length: int, mib: int
) -> None:
    inventory.hosts(HOSTS)
    inventory.settings(failed=key)
    cluster = inventory.load()
    hosts = dict.fromkeys(cluster.hosts, HostFacts("3.13", "x86_64", "", {}, memory=16_000, disk=4 * disk))
    hosts[cluster.group("brokers")[-1]] = HostFacts("3.13", "x86_64", "", {}, memory=16_000, disk=disk)
    roles = extra_vars.for_servers(cluster, Credentials.load(cluster), hosts)["cluster_roles"]
    for broker in roles["rabbitmq"].values():
        (file,) = (
            file for file in broker["service_set"]["files"] if file["path"].endswith("definitions.json")
        )
        policies = {
            policy["name"]: policy["definition"] for policy in json.loads(file["content"])["policies"]
        }
        limits = [policies["celery.failed"][name] for name in ("max-length", "max-length-bytes", "overflow")]
        assert limits == [length, mib * 2**20, "reject-publish"]
