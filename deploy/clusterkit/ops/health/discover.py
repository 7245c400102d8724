"""Measure the cores and memory of each host, and how much of them the worker nodes use."""

from dataclasses import asdict, dataclass
from typing import Any, Final, Self
lazy from collections.abc import Iterator

lazy from rich.console import Console

from clusterkit.ops.common.tables import new_table
from clusterkit.ops.health import checks
from clusterkit.ops.remote import session
from clusterkit.ops.remote.outcomes import Task
lazy from clusterkit.ops.inventory.model import Cluster, Pool

#: Default measurement period.
SECONDS: Final = 3.0
#: Pools that run each task in a process; the others use a single core.
_PROCESSES: Final[frozenset[Pool]] = frozenset({"prefork"})
#: Assumed MiB per additional pool process. The example app's have 25 to 40 MiB of private memory after
#: running tasks. Other apps may need more, which `worker tune` measures.
PROCESS_MEMORY: Final = 64


@dataclass(frozen=True)
class NodeUse:
    """A Celery worker's resource usage on one host. ``slots`` is its concurrency; ``memory`` is in MiB."""

    name: str
    pool: Pool
    slots: int
    cores: float
    memory: int
    processes: int

    @property
    def wants(self) -> int:
        """The number of CPU cores that this worker would use under full load."""
        return self.slots if self.pool in _PROCESSES else 1


@dataclass(frozen=True)
class HostResources:
    """A host's CPU cores and memory (MiB), and their usage. ``busy`` is the number of cores in use.

    ``start`` and ``end`` bound the measurement, as Unix times on the host's clock.
    """

    name: str
    cores: int
    host_cores: int
    memory: int
    memory_available: int
    busy: float
    load: float
    nodes: tuple[NodeUse, ...]
    start: float
    end: float

    @classmethod
    def of(cls, cluster: Cluster, name: str, measured: dict[str, Any]) -> Self:
        """Create an instance from the `discover` playbook's result ``measured`` for the host ``name``."""
        used = {service.partition(".")[0]: use for service, use in measured["used"].items()}
        nodes = []
        for node in cluster.nodes_on(name):
            use = used.get(f"worker-{node.name}", {"cores": 0.0, "memory": 0, "processes": 0})
            nodes.append(NodeUse(node.name, node.pool, node.concurrency_on(measured["cores"]), **use))
        return cls(
            name,
            measured["cores"],
            measured["host_cores"],
            measured["memory"],
            measured["memory_available"],
            measured["busy"],
            measured["load"][0],
            tuple(nodes),
            measured["start"],
            measured["end"],
        )

    @property
    def seconds(self) -> float:
        """The duration of the measurement."""
        return self.end - self.start

    @property
    def unused(self) -> int:
        """The host's CPU cores minus the cores that its workers would use at full load. May be negative."""
        return self.cores - sum(node.wants for node in self.nodes)

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a JSON-serialisable dict."""
        return {**asdict(self), "unused": self.unused}


@dataclass(frozen=True)
class Found:
    """The resources of the reachable hosts. ``away`` maps each unreachable host to its error message."""

    hosts: tuple[HostResources, ...]
    away: dict[str, str]

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a JSON-serialisable dict."""
        return {"hosts": [host.to_json() for host in self.hosts], "away": self.away}


def discover(cluster: Cluster, seconds: float = SECONDS) -> Found:
    """Measure the CPU and memory usage of all hosts for ``seconds``. The cluster need not be running."""
    running: dict[str, dict[str, int]] = {}
    for service in checks.services(cluster):
        if service.state == "running" and service.name.startswith("worker-"):
            running.setdefault(service.host, {})[service.name] = service.pid
    variables = {"discover_seconds": seconds, "discover_processes": running}
    outcome = session.query(cluster, "discover", variables)
    hosts = outcome.of(Task.MEASURE_RESOURCES)
    return Found(
        tuple(HostResources.of(cluster, name, hosts[name]) for name in cluster.hosts if name in hosts),
        {failure.host: str(failure.result.get("msg") or "failed") for failure in outcome.failures},
    )


def advice(cluster: Cluster, discovered: Found) -> Iterator[str]:
    """Yield a message for each host that is underused, oversubscribed, low on memory or unreachable."""
    workers = cluster.group("workers")
    for host in discovered.hosts:
        if host.cores < host.host_cores:
            yield f"{host.name} has {host.host_cores} cores, of which worker nodes may use {host.cores}"
        if host.name not in workers:
            if host.busy < host.cores / 2:
                yield f"{host.name} runs no worker nodes, and has {host.cores - host.busy:.1f} cores to spare"
            continue
        if host.unused > 0:
            yield (
                f"{host.name}: the worker nodes have too few processes for {host.unused} of its cores"
                f" ({cluster.command('worker scale', 'NODE', 'N')})"
            )
        if host.unused < 0:
            yield (
                f"{host.name}: the worker nodes can keep {host.cores - host.unused} cores busy, but there are"
                f" only {host.cores}; this is fine if the tasks mostly wait for I/O"
            )
        if host.memory_available < PROCESS_MEMORY:
            yield f"{host.name} has {host.memory_available} MiB of memory left"
    for name, why in discovered.away.items():
        yield f"{name} does not answer: {why}"


def show(cluster: Cluster, discovered: Found, console: Console) -> None:
    """Print tables of the hosts and their worker nodes, followed by advice."""
    columns = ("cores", "busy", "memory, MiB", "available", "load", "unused cores")
    hosts = new_table(f"Hosts of cluster {cluster.name}", "host", *columns, right=columns)
    for host in discovered.hosts:
        unused = str(host.unused) if host.name in cluster.group("workers") else "-"
        hosts.add_row(
            host.name,
            str(host.cores),
            f"{host.busy:.1f}",
            str(host.memory),
            str(host.memory_available),
            f"{host.load:.1f}",
            unused,
        )
    console.print(hosts)
    numbers = ("slots", "processes", "cores used", "memory used, MiB")
    nodes = new_table("Worker nodes", "node", "pool", *numbers, right=numbers)
    for host in discovered.hosts:
        for node in host.nodes:
            nodes.add_row(
                f"{node.name}@{host.name}",
                node.pool,
                str(node.slots),
                str(node.processes),
                f"{node.cores:.2f}",
                str(node.memory),
            )
    console.print(nodes)
    for line in advice(cluster, discovered):
        console.print(f"[yellow]note[/]      {line}", highlight=False, soft_wrap=True)
