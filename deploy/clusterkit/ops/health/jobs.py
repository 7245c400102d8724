"""Check that each running service does its job. docs/reference/hosts.md#what-the-status-checks lists them.

The brokers, the worker nodes and the store's master already answer `facts.collect`.
"""

import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any
lazy from collections.abc import Callable, Iterable

import httpx
from redis.exceptions import RedisError

from clusterkit.ops.config import monitoring, urls
from clusterkit.ops.config.host_requirements import MIXED_STORES_GUIDE
from clusterkit.ops.config.servers import CA_FILE, Servers
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.credentials.secrets import METRICS_USER
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.schedule_keys import CRASH, LOCK
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor import receivers, sentinels
from clusterkit.runtime.monitor.catalogue.service_checks import (
    Check,
    FailedCheck,
    FailedChecks,
    Receivers,
    ShortHistories,
)
from clusterkit.runtime.monitor.queues.health import replicas_in_sync
lazy from clusterkit.ops.health.models import ServiceStatus
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds for each request, and between attempts.
_TIMEOUT, _INTERVAL = 10.0, 1.0


def check(
    cluster: Cluster, services: Iterable[ServiceStatus], seconds: float, report: Callable[[str], None]
) -> tuple[FailedChecks, Receivers, ShortHistories]:
    """Return the checks that the running ``services`` fail, and what the monitors say about themselves.

    A service may be starting or busy, so a failed check is repeated for ``seconds``. ``report`` gets a line
    about that.
    """
    jobs, ends = _Jobs(cluster), time.monotonic() + seconds
    running = [(service.host, service.name) for service in services if service.state == "running"]
    if cluster.service_backend == "compose":  # Flower's container also runs the exporter
        running += [(host, "metrics") for host, name in running if name == "flower"]
    faults = jobs.faults(running)
    if faults and time.monotonic() < ends:
        report(f"{faults[0].what}; checking again for up to {seconds:.0f} s")
    while faults and time.monotonic() < ends:
        time.sleep(_INTERVAL)
        faults = jobs.faults([*dict.fromkeys((fault.host, fault.service) for fault in faults)])
    failing = sorted({name for state in jobs.receivers for name in state.failing})
    is_silenced = any(state.is_silenced for state in jobs.receivers)
    return FailedChecks(tuple(faults)), Receivers(tuple(failing), is_silenced), ShortHistories(jobs.periods)


def short_histories(cluster: Cluster) -> ShortHistories:
    """Return the monitors whose history is too small. Only `check` reports a silent monitor."""
    jobs = _Jobs(cluster)
    jobs.faults([(host, "flower") for host in cluster.group("monitors")])
    return ShortHistories(jobs.periods)


class _Jobs:
    """Each check takes a host and a service's name. It returns what is wrong or "", or that by `Check`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._secrets = cluster, secrets.of(cluster)
        self._file = ClusterFile.load(cluster.operator_file)
        #: Monitor -> what its recorder says about the history's period.
        self.periods: dict[str, str] = {}
        self.receivers: list[Receivers] = []
        self._checks: dict[str, Callable[[str, str], str | dict[Check, str]]] = {
            "scheduler": self._scheduler,
            "metrics": self._exporter,
            "proxy": self._proxy,
            "prometheus": self._scraped,
            "alertmanager": self._scraped,
            "flower": self._flower,
        }
        if self._file.result_master:
            self._checks |= {"valkey": self._replica, "valkey-sentinel": self._sentinel}

    def faults(self, services: list[tuple[str, str]]) -> list[FailedCheck]:
        """Check ``services``, each a host and a name, in parallel. Return the failed checks."""
        with ThreadPoolExecutor(32) as pool:
            pending = {
                (host, name): pool.submit(self._checks[name], host, name)
                for host, name in services
                if name in self._checks
            }
        faults = []
        for (host, name), future in pending.items():
            try:
                fault = future.result()
            except httpx.HTTPStatusError as error:
                fault = f"{error.request.url} returns HTTP {error.response.status_code}"
            except (httpx.HTTPError, RedisError, OSError, ValueError) as error:
                fault = f"a request failed ({error})"
            details: dict[Check, str] = {"job": fault} if isinstance(fault, str) else fault
            faults += [FailedCheck(host, name, check, detail) for check, detail in details.items() if detail]
        return faults

    def _address(self, host: str) -> str:
        """Return the address that the certificate of ``host`` and the store's master know."""
        address = self._cluster.listen_address(host)
        return socket.gethostbyname(address) if self._cluster.on_hosts else address

    def _master(self) -> Any:
        return store_client(self._file, retry_for=0, timeout=_TIMEOUT)

    def _server(self, host: str, port: int) -> Any:
        login = Servers(self._cluster, self._secrets).store("operator")
        url = replace(login, scheme="redis", addresses=(f"{self._address(host)}:{port}",), path="0").url
        return store_client(
            replace(self._file, result_url=url, result_master=""), retry_for=0, timeout=_TIMEOUT
        )

    def _replica(self, host: str, _: str) -> dict[Check, str]:
        with self._master() as master, self._server(host, self._cluster.ports.results) as server:
            of_master, own = master.info(), server.info()
        faults: dict[Check, str] = {}
        if own["run_id"] != of_master["run_id"] and self._address(host) not in replicas_in_sync(of_master):
            faults["in sync"] = "it is not in sync with the master, so a failover to it would lose results"
        elif own.get("slave_priority") == 0:
            faults["priority"] = "it has `replica-priority` 0, so Sentinel cannot promote it"
        program, masters = ("Valkey" if "valkey_version" in info else "Redis" for info in (own, of_master))
        if program != masters:
            faults["program"] = (
                f"it is {program} and the master is {masters} (first read {MIXED_STORES_GUIDE})"
            )
        return faults

    def _sentinel(self, host: str, _: str) -> str:
        with self._server(host, self._cluster.ports.sentinel) as sentinel:
            return sentinels.fault(sentinel, self._file.result_master)

    def _scheduler(self, *_: str) -> str:
        with self._master() as store:
            # Only a tick renews the lock. A crash has its own entry.
            return "" if store.exists(LOCK, CRASH) else "no scheduler is active"

    def _get(
        self, host: str, path: str, login: tuple[str, str] | None = None, port: int = 0
    ) -> httpx.Response:
        cluster = self._cluster
        return httpx.get(
            f"{urls.scheme(cluster)}://{self._address(host)}:{port or cluster.ports.flower}{path}",
            auth=login or self._secrets.flower_reader,
            verify=ssl.create_default_context(cafile=cluster.state_dir / CA_FILE)
            if cluster.has_ca
            else False,
            timeout=_TIMEOUT,
            trust_env=False,
        )

    def _proxy(self, host: str, _: str) -> str:
        self._get(host, "/healthcheck")  # nginx itself answers, with 403
        return ""

    def _flower(self, host: str, _: str) -> dict[Check, str]:
        self._get(host, "/workers?json=1").raise_for_status()
        recorder = self._get(host, "/recorder").raise_for_status().json()
        self.periods[host] = recorder["remark"]
        return {"history": recorder["problem"]}

    def _exporter(self, host: str, _: str) -> str:
        cluster, login = self._cluster, (METRICS_USER, self._secrets.metrics[METRICS_USER])
        port = cluster.ports.flower if cluster.on_hosts else cluster.ports.metrics
        text = self._get(host, "/metrics", login, port).raise_for_status().text
        for source, title in (("broker", "broker"), ("results", "result store")):
            if f'clusterkit_source_up{{source="{source}"}} 1' not in text:
                return f"it cannot read the {title}"
        return ""

    def _scraped(self, host: str, name: str) -> str:
        try:
            self._get(host, "/recorder").raise_for_status()
        except httpx.HTTPError:  # nginx needs Flower to check the login, and their faults are reported
            return ""
        job = monitoring.job_name(self._cluster) if name == "prometheus" else name
        reply = self._get(host, "/prometheus/api/v1/query?query=up").raise_for_status().json()
        states = {series["metric"]["job"]: series["value"][1] for series in reply["data"]["result"]}
        if name == "alertmanager":
            self.receivers.append(
                receivers.of_receivers(self._get(host, receivers.QUERY).raise_for_status().json())
            )
        return "" if states.get(job) == "1" else f"Prometheus cannot scrape the job {job}"
