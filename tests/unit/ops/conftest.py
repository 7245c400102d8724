"""A valid inventory in a temporary checkout, which tests can modify."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.common.errors import InventoryError
from clusterkit.ops.config import cluster_files
from clusterkit.ops.inventory.loader import load
from clusterkit.ops.remote import reachability
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.sharing import host_ssh, shared
from tests.support.fakes.statehosts import StateHosts
from tests.support.servers.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster

HOSTS = """\
brokers: {hosts: {h1: }}
results: {hosts: {h1: }}
workers: {hosts: {h1: , h2: {ansible_host: 192.0.2.2}}}
schedulers: {hosts: {h1: }}
monitors: {hosts: {h1: }}
"""
SETTINGS = """\
celery_app: tasks.app:app
service_backend: systemd
queues: {default: {}, cpu: {}, io: {}}
worker_nodes:
  - {name: cpu, queues: [cpu]}
  - {name: io, pool: threads, queues: [io, default]}
"""


@dataclass(frozen=True)
class Inventory:
    """The inventory `test` in the checkout ``root``."""

    root: Path

    @property
    def directory(self) -> Path:
        """The inventory directory."""
        return self.root / "deploy" / "clusters" / "test"

    def write(self, text: str, name: str = "group_vars/all.yml") -> None:
        """Replace a file of the inventory."""
        file = self.directory / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def hosts(self, text: str) -> None:
        """Replace hosts.yml."""
        self.write(text, "hosts.yml")

    def settings(self, **replaced: str) -> None:
        """Write the settings, replacing or appending the line for each key of ``replaced``."""
        lines = SETTINGS.splitlines()
        for key, text in replaced.items():
            found = [index for index, line in enumerate(lines) if line.startswith(f"{key}:")]
            lines[found[0] if found else len(lines) :] = [
                *text.splitlines(),
                *(lines[found[0] + 1 :] if found else []),
            ]
        self.write("\n".join(lines) + "\n")

    def nodes(self, *nodes: str) -> None:
        """Write the settings with these worker nodes, the first on line 5."""
        head = SETTINGS.partition("worker_nodes:")[0]
        self.write(head + "worker_nodes:\n" + "".join(f"  - {{{node}}}\n" for node in nodes))

    def profiled(self, *nodes: str) -> None:
        """Write the settings with these worker nodes, and a profile for the queues cpu and io."""
        self.nodes(*nodes)
        file = self.directory / "group_vars" / "all.yml"
        profiles = "queues: {default: {}, cpu: {profile: throughput}, io: {profile: long-tasks}}"
        file.write_text(file.read_text().replace("queues: {default: {}, cpu: {}, io: {}}", profiles))

    def load(self) -> Cluster:
        """Load the inventory."""
        return load("test", self.root)

    @property
    def problems(self) -> list[str]:
        """The errors from loading the inventory, without the inventory's path."""
        with pytest.raises(InventoryError) as caught:
            self.load()
        return [str(line).removeprefix("deploy/clusters/test/") for line in caught.value.problems]


@pytest.fixture(autouse=True)
def state_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StateHosts]:
    """The inventories' hosts do not exist, so their lock and state are in folders of this machine."""
    hosts = StateHosts(tmp_path.with_name(f"{tmp_path.name}-hosts"))
    monkeypatch.setattr(host_ssh, "commands", hosts.commands)
    monkeypatch.setenv("TEST_STATE_HOSTS", str(hosts.folder))
    for name in ("GITHUB_ACTIONS", "GITLAB_CI"):  # a CI job may not create a vault file
        monkeypatch.delenv(name, raising=False)
    yield hosts
    shared.disconnect()
    reachability._networks.clear()


@pytest.fixture
def inventory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Inventory:
    inventory = Inventory(tmp_path)
    inventory.hosts(HOSTS)
    inventory.write(SETTINGS)
    monkeypatch.chdir(tmp_path)
    return inventory


@pytest.fixture
def stopped_cluster(inventory: Inventory) -> Cluster:
    """A local cluster with the files of a deployment. Nothing listens on the ports of its servers."""
    groups = ("brokers", "results", "workers", "schedulers", "monitors")
    inventory.hosts("".join(f"{group}: {{hosts: {{localhost: }}}}\n" for group in groups))
    ports = dict(zip(("amqp", "management", "results"), free_ports(3), strict=True))
    inventory.settings(service_backend="service_backend: supervisor", ports=f"ports: {ports}")
    cluster = inventory.load()
    cluster_files.write_here(cluster, secrets.of(cluster), {})
    return cluster
