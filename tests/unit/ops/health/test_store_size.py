"""`result_memory`: its default, and how a real store is resized with the role's files and module."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import redis

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import sizes
from clusterkit.ops.config.roles import valkey
from clusterkit.ops.config.sizes import MIB
from clusterkit.ops.health import store_size
from clusterkit.ops.operations.deploy import throwaway
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.state.records import servers
from tests.support.playbooks import roles
from tests.support.servers import testservers
from tests.support.servers.ports import free_ports
from tests.support.servers.resultstore import wait_until
from tests.unit.ops.config.roles.example import CLUSTER

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

#: 24 GB.
MEMORY = {throwaway.HOST: 22_888}


class Server:
    """A store that runs from the role's files."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.keys = Credentials.load(cluster)
        self.keys.write_cluster_files(cluster, {})
        password = self.keys.secrets.results["operator"]
        self.client: Any = redis.Redis(
            "127.0.0.1", cluster.ports.results, username="operator", password=password, socket_timeout=60
        )
        self.write(None)

    def write(self, size: str | None) -> None:
        self.cluster = self.cluster.model_copy(update={"result_memory": size})
        (self.entry,) = valkey.entries(self.cluster, self.keys.secrets, None, MEMORY).values()
        (self.service,) = self.entry["service_set"]["services"]
        throwaway.write_files(self.entry["service_set"])

    def start(self) -> None:
        self.process = roles.spawn(self.entry["service_set"], self.service)
        wait_until("the store answers", self.client.ping, needs=[self.process])

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def module(self, state: str) -> dict[str, Any]:
        return roles.call("valkey_cluster", state=state, **self.entry["server"])

    @property
    def size(self) -> int:
        return int(self.client.info()["maxmemory"]) // MIB


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    programs = {"valkey-server": testservers.programs().valkey}
    monkeypatch.setattr(servers, "programs", lambda _: programs)
    with throwaway.copy_of(CLUSTER) as cluster:
        ports = cluster.ports.model_copy(update={"results": free_ports(1)[0]})
        server = Server(cluster.model_copy(update={"ports": ports}))
        server.start()
        yield server
        server.stop()


def test_a_new_size_applies_without_a_restart_and_survives_one(server: Server) -> None:
    assert server.size >= 3 * 1024
    assert store_size.check(server.cluster, MEMORY) == []
    before = server.service
    server.write("1500M")
    assert server.service == before
    assert "to 1500M" in store_size.check(server.cluster, MEMORY)[0]
    assert "size" in server.module("ready")["updated"]
    assert server.size == 1500
    assert not server.module("ready")["changed"]

    server.client.config_rewrite()  # as in a failover
    server.write("2G")
    server.stop()
    server.start()
    assert server.size == 2048
    assert server.client.info()["maxmemory_policy"] == "noeviction"


def test_refuses_a_size_or_a_restart_that_leaves_the_data_no_room(server: Server) -> None:
    server.write("128M")
    assert not server.module("fits")["failed"]
    server.client.setrange("filler", 130 * MIB, "x")
    with pytest.raises(PreflightError, match="a size of 128M would leave no room"):
        store_size.check(server.cluster, MEMORY)
    for state in ("fits", "ready"):
        assert "Set `result_memory` to at least" in server.module(state)["msg"]
    assert server.size >= 3 * 1024

    server.client.config_set("maxmemory", "128mb")
    assert not server.module("fits")["failed"], "a restart takes nothing from a store that is already full"


def test_reports_a_store_that_started_with_more_data_than_its_size(server: Server) -> None:
    server.client.setrange("filler", 150 * MIB, "x")
    store_size.require_fit(server.cluster)
    server.process.terminate()
    server.process.wait()
    server.write("128M")
    server.start()
    assert not server.module("ready")["failed"]
    with pytest.raises(PreflightError, match="more than its size of 128M"):
        store_size.require_fit(server.cluster)


def test_the_default_follows_the_store_host_with_the_least_room(inventory: Inventory) -> None:
    inventory.hosts(
        "brokers: {hosts: {h1: }}\nresults: {hosts: {h1: , h2: , h3: }}\nworkers: {hosts: {h2: }}\n"
        "schedulers: {hosts: {h1: }}\nmonitors: {hosts: {h1: }}\n"
    )
    cluster = inventory.load()
    large = dict.fromkeys(cluster.hosts, 65_536)
    by_small_host = {host: sizes.result_memory(cluster, large | {host: 8192}) for host in cluster.hosts}
    assert by_small_host == {"h1": 2048, "h2": 2816, "h3": 3584}


def test_refuses_a_size_that_a_host_cannot_hold(inventory: Inventory) -> None:
    inventory.settings(result_memory="result_memory: 8G")
    with pytest.raises(PreflightError, match="exceeds 90 %"):
        store_size.check(inventory.load(), {"h1": 8192})


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("2gb", "suffix K, M or G"),
        ("64M", "at least 128M"),
        ("2G\nresult_url: {env: STORE}", "has no effect with `result_url`"),
    ],
)
def test_refuses_an_invalid_size(inventory: Inventory, text: str, problem: str) -> None:
    inventory.settings(result_memory=f"result_memory: {text}")
    assert problem in "".join(inventory.problems)
