"""Ask each server of the cluster's own result store about itself. This needs no master."""

import contextlib
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any, Final
lazy from collections.abc import Iterable

from redis.exceptions import RedisError, ResponseError

from clusterkit.ops.config.servers import Servers
from clusterkit.ops.remote import logs
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core import causes
from clusterkit.runtime.core.store.connection import TransientReplyError, store_client
from clusterkit.runtime.errors import NotAllowedError
from clusterkit.runtime.monitor import store_election
from clusterkit.runtime.monitor.catalogue.store_servers import StoreDamage, Stores
from clusterkit.runtime.monitor.store_election import Phase
lazy from clusterkit.ops.health.facts import ClusterState
lazy from clusterkit.ops.health.models import ServiceStatus
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds for a connection, and for each reply.
_TIMEOUT: Final = 3.0
#: How Valkey 8 and 9 and Redis 7 and 8 refuse a damaged file (aof.c, rdb.c), and how they end a start.
_REFUSAL: Final = re.compile(
    r"(?:Bad file format|Unknown command .*|Unexpected end of file) reading the append only file [\w.-]*\w"
    r"|Error reading the RDB base file [\w.-]*\w|The append log file \S+ doesn't exist"
    r"|FATAL AOF MANIFEST FILE ERROR|Internal error in RDB reading.*|Duplicated key found in RDB file"
    r"|appendonly\.aof\.manifest is missing"  # from the role's trim_aof.py
)
_READY: Final = "Ready to accept connections"
#: Log lines to search. A damaged snapshot can end the server with a crash report of about 400.
_LOG_LINES: Final = 1_000


class StoreServers:
    """Sends commands to single servers and Sentinels of the result store, as the user `operator`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._file = cluster, ClusterFile.load(cluster.operator_file)
        self._login = Servers(cluster, secrets.of(cluster)).store("operator")

    def address(self, host: str) -> str:
        """Return the address by which the certificate of ``host`` and the other servers know it."""
        address = self._cluster.listen_address(host)
        with contextlib.suppress(OSError):  # the name of a lost host may not resolve
            return socket.gethostbyname(address) if self._cluster.on_hosts else address
        return address

    def execute(self, host: str, port: int, *words: object) -> Any:
        """Send a command to ``port`` of ``host``, and return the reply (see `store_election.Execute`)."""
        file = self._file
        if self._cluster.sentinel:
            url = replace(self._login, scheme="redis", addresses=(f"{self.address(host)}:{port}",), path="0")
            file = replace(file, result_url=url.url, result_master="")
        try:
            with store_client(file, retry_for=0, timeout=_TIMEOUT, decode_responses=True) as client:
                client.response_callbacks.clear()
                return client.execute_command(*words)
        except (NotAllowedError, ResponseError, TransientReplyError) as error:
            raise store_election.RefusedError(str(error)) from error
        except RedisError as error:
            if causes.of(error) == causes.CERTIFICATE:
                raise store_election.RefusedError(str(error)) from error
            raise ConnectionError(str(error)) from error

    def ask(self) -> Stores:
        """Ask all servers and Sentinels at once."""
        cluster, hosts = self._cluster, self._cluster.group("results")
        with ThreadPoolExecutor(2 * len(hosts)) as pool:
            stores = pool.map(self._ask_store, hosts)
            sentinels = pool.map(self._ask_sentinel, hosts if cluster.sentinel else ())
            return Stores(dict(zip(hosts, stores, strict=True)), tuple(filter(None, sentinels)))

    def _ask_store(self, host: str) -> store_election.Store:
        execute = partial(self.execute, host, self._cluster.ports.results)
        return store_election.ask_store(self.address(host), execute)

    def _ask_sentinel(self, host: str) -> store_election.Sentinel | None:
        execute = partial(self.execute, host, self._cluster.ports.sentinel)
        return store_election.ask_sentinel(self.address(host), execute, self._file.result_master)


def observe(facts: ClusterState, read_logs: logs.Fetch | None = None) -> tuple[object, ...]:
    """Return the catalogue's facts about the store's servers, if the status's ``facts`` show one failing."""
    cluster, services = facts.cluster, _servers(facts.cluster, facts.hosts.services)
    is_failing = (
        "results" in facts.errors
        or facts.store.get("connected_slaves", 0) < len(services) - 1
        or any(service.state != "running" for service in services)
    )
    if not (cluster.own_store and is_failing):
        return ()
    stores = StoreServers(cluster).ask()
    return stores, find_damage(cluster, stores, services, read_logs)


def find_damage(
    cluster: Cluster, stores: Stores, services: Iterable[ServiceStatus], read_logs: logs.Fetch | None = None
) -> StoreDamage:
    """Read the log of each store that should run, but does not serve. A log that cannot be read adds nothing.

    A large store is loading for a long time before it reaches the damage.
    """
    suspects = {
        service.host: service.name
        for service in _servers(cluster, services)
        if service.state not in {"stopped", "missing"} and stores.by_host[service.host].phase != Phase.SERVING
    }
    damage = {}
    for host, lines in logs.last_lines(cluster, suspects, _LOG_LINES, read_logs).items():
        if refusal := _REFUSAL.search("\n".join(lines).rpartition(_READY)[2]):
            damage[host] = refusal[0]
    return StoreDamage(damage)


def _servers(cluster: Cluster, services: Iterable[ServiceStatus]) -> list[ServiceStatus]:
    return [
        service
        for service in services
        # With Compose, a server has its host's name.
        if service.host in cluster.group("results") and service.name in {"valkey", service.host}
    ]
