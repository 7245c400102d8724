"""Runs the files of the role `valkey` for several hosts on loopback: servers, watchdogs and Sentinels."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from clusterkit.ops.config import cluster_files
from clusterkit.ops.config.roles import valkey
from clusterkit.ops.config.servers import CA_FILE
from clusterkit.ops.health.stores import StoreServers
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.core.store.replication import wait_for_replicas
from clusterkit.runtime.monitor.store_election import MARK
from tests.support.harness import WAIT_TIMEOUT
from tests.support.inputs import vaults
from tests.support.servers import resultstore
from tests.support.servers.ports import free_ports
from tests.support.servers.resultstore import wait_until
from tests.unit.ops.conftest import Inventory

#: Seconds or milliseconds that no test reaches.
NEVER = 600_000


class StoreHosts:
    """The hosts h1, h2 and so on, of which h1 is the first master. Each has its own folder."""

    def __init__(self, inventory: Inventory, count: int = 3, **settings: str) -> None:
        self.names = [f"h{number + 1}" for number in range(count)]
        hosts = {
            name: {"ansible_host": f"127.0.0.{name[1:]}", "ansible_connection": "local"}
            for name in self.names
        }
        groups = {
            group: {"hosts": {"h1": None}} for group in ("brokers", "workers", "schedulers", "monitors")
        }
        inventory.hosts(json.dumps({"results": {"hosts": hosts}, **groups}))
        ports = dict(zip(("results", "sentinel"), free_ports(2), strict=True))
        inventory.settings(**{key: f"{key}: {value}" for key, value in (settings | {"ports": ports}).items()})
        self.cluster, self._root = vaults.writable(inventory.load()), inventory.root
        keys = Credentials.load(self.cluster)
        cluster_files.write_here(self.cluster, keys.secrets, {})
        (self.cluster.state_dir / CA_FILE).write_text(keys.pki.ca)
        for host, entry in valkey.entries(self.cluster, keys.secrets, keys.pki).items():
            for file in (*entry["service_set"]["files"], *entry["first_files"]["127.0.0.1"]):
                path = Path(self._localized(host, file["path"]))
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(self._localized(host, file["content"]))
        self.servers, self.processes = StoreServers(self.cluster), {}
        self.file = ClusterFile.load(self.cluster.operator_file)
        self.confirmed: list[str] = []

    def _localized(self, host: str, text: str) -> str:
        text = text.replace(valkey.programs(self.cluster)[0], resultstore.program())
        text = text.replace("/usr/bin/python3", sys.executable)
        return text.replace(f"{self.cluster.home}/", f"{self._root / host}/")

    def folder(self, host: str) -> Path:
        return self._root / host / "valkey"

    def used_by(self, file: ClusterFile) -> ClusterFile:
        """Return ``file`` with this store, and the login that its role has here."""
        own = cluster_files.cluster_file(self.cluster, secrets.of(self.cluster), file.role)
        return replace(
            file, result_url=own.result_url, result_master=own.result_master, store_ca_file=self.file.ca_file
        )

    def logs(self) -> str:
        """Return the state and the last log lines of all servers, for a failure's message."""
        files = sorted(self._root.glob("h*/valkey/*.log"))
        ends = ("\n".join([str(file), *file.read_text().splitlines()[-15:]]) for file in files)
        return "\n\n".join([str(self.servers.ask()), *ends])

    def edit(self, host: str, name: str, pattern: str, text: str) -> None:
        file = self.folder(host) / name
        file.write_text(re.sub(pattern, text, file.read_text()))

    def boot(self, *hosts: str, down_after_ms: int = 2_000, master_wait: int = NEVER) -> None:
        """Start the Sentinels and then the servers of ``hosts``, with these timeouts."""
        for host in hosts:
            self.edit(host, "watchdog.json", r'(?<="master_wait": )\d+', str(master_wait))
            self.edit(host, "sentinel/settings.conf", r"(?<=milliseconds results )\d+", str(down_after_ms))
            self.edit(host, "sentinel/settings.conf", r"(?<=failover-timeout results )\d+", "2000")
            self.start(host, "sentinel")
        wait_until("the Sentinels answer", lambda: len(self.servers.ask().sentinels) >= len(hosts))
        for host in hosts:
            self.start(host, "server")

    def start(self, host: str, which: str) -> None:
        with (self.folder(host) / f"{which}.log").open("a") as log:
            command = ["/bin/sh", str(self.folder(host) / "start.sh"), which]
            process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        self.processes[host, which] = process

    def cut(self, *hosts: str) -> None:
        """Kill all processes of ``hosts`` at once."""
        processes = [self.processes.pop(key) for key in list(self.processes) if key[0] in hosts]
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, number)
        for process in processes:
            process.wait()

    def suspend(self, host: str) -> None:
        self.processes[host, "server"].send_signal(signal.SIGSTOP)

    def run(self, host: str, *words: object) -> Any:
        return self.servers.execute(host, self.cluster.ports.results, *words)

    def run_sentinel(self, host: str, *words: object) -> Any:
        return self.servers.execute(host, self.cluster.ports.sentinel, *words)

    def settle(self, *hosts: str) -> str:
        """Wait until ``hosts`` can be promoted and have a mark of the master, and return its host."""

        def master() -> str:
            stores = self.servers.ask()
            epoch = max((sentinel.epoch for sentinel in stores.sentinels), default=None)
            states = [stores.by_host[host] for host in hosts]
            is_current = all(
                state.priority and state.position and state.position.epoch == epoch for state in states
            )
            return stores.master if is_current else ""

        def marks() -> list[int]:
            return [int(self.run(host, "GET", MARK).split()[1]) for host in hosts]

        elected = str(wait_until("the stores have settled", master, cluster=self, every=0.5))
        # A mark that came with a synchronization is in the snapshot, where no writes can be counted.
        last = max(marks())
        wait_until("the next mark", lambda: min(marks()) > last, every=0.3)
        return elected

    def confirm(self, count: int) -> None:
        """Write ``count`` keys as any client does, and record them once a majority has them."""
        keys = [f"celery-task-meta-{len(self.confirmed) + number}" for number in range(count)]
        with store_client(self.file, retry_for=WAIT_TIMEOUT) as client:
            for key in keys:
                client.set(key, "{}", ex=3_600)
            wait_until(
                "the confirmation", lambda: not wait_for_replicas(client, self.file.confirming_replicas)
            )
        self.confirmed += keys

    def lost(self, host: str) -> list[str]:
        """Return the confirmed keys that the store of ``host`` lacks."""
        values = self.run(host, "MGET", *self.confirmed)
        return [key for key, value in zip(self.confirmed, values, strict=True) if value is None]


@contextlib.contextmanager
def running(folder: Path, **settings: str) -> Iterator[StoreHosts]:
    """Provide three settled hosts, whose Sentinels start a failover after 2 s."""
    hosts = StoreHosts(Inventory(folder), **settings)
    try:
        hosts.boot(*hosts.names)
        hosts.settle(*hosts.names)
        yield hosts
    finally:
        hosts.cut(*hosts.names)
