"""Change the concurrency of a running worker node, in the inventory and on its hosts."""

import time
from dataclasses import asdict, dataclass
from typing import Any, Final

lazy from rich.console import Console

from clusterkit.ops.common.tables import new_table
from clusterkit.ops.config import addresses
from clusterkit.ops.config.roles import worker
from clusterkit.ops.health import status
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster, Sizes, WorkerNode
from clusterkit.ops.inventory.model.workers import RESIZED_POOLS
from clusterkit.ops.remote import playbook
from clusterkit.ops.remote.outcomes import Task
from clusterkit.ops.remote.session import base_variables, operator_app
from clusterkit.ops.state.lock import locked_progress
from clusterkit.ops.state.records import configurations, scale_marks
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.util.plurals import counted
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.health.models import NodeStatus

_WAIT: Final = "Worker nodes"
_POLL_INTERVAL: Final = 1.0  # seconds


@dataclass(frozen=True)
class Sized:
    """A worker node's concurrency before and after scaling, and its current process and task counts."""

    node: str
    before: int
    after: int
    processes: int
    running: int
    done: bool
    """Whether the node has reached the requested concurrency."""


@dataclass(frozen=True)
class Scaled:
    """The result of `scale`. ``wanted`` is the requested concurrency."""

    wanted: int
    nodes: tuple[Sized, ...]
    seconds: float

    @property
    def complete(self) -> bool:
        """Whether every node has reached the requested concurrency."""
        return all(node.done for node in self.nodes)

    def to_json(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict."""
        return {**asdict(self), "complete": self.complete}


def scale(cluster: Cluster, node: str, size: int, console: Console, *, timeout: int) -> Scaled:
    """Set the concurrency of worker node ``node`` to ``size`` on each of its hosts, without a restart.

    Wait up to ``timeout`` seconds for the change, because a busy process finishes its task before exiting.

    Raises:
        BadInputError: the node does not exist or cannot be resized; nothing was changed.
        InventoryError: the inventory could not be edited; nothing was changed.
    """
    _check_resizable(cluster, node)
    phases = [*playbook.phases(cluster, "scale"), _WAIT]
    with locked_progress(cluster, f"scale {node} to {size}", phases, console) as progress:
        resized = scale_marks.set_concurrency(cluster, node, size)
        workers = resize(resized, node, size, timeout=timeout, progress=progress)
        return Scaled(size, workers, round(progress.seconds, 1))


def resize(
    cluster: Cluster, node: str, size: int, *, timeout: int, progress: Progress | None = None
) -> tuple[Sized, ...]:
    """Apply a changed concurrency to the running workers of ``node``, and return the result per host.

    The caller must first set the concurrency to ``size`` in ``cluster``. This function deploys that setting,
    then waits up to ``timeout`` seconds for the workers to reach it.
    """
    before = {status.name: status.concurrency for status in _statuses(cluster, node)}
    write_sizes(cluster, node, progress)
    if progress:
        progress.start(_WAIT)
    deadline = time.monotonic() + timeout
    while True:
        workers = tuple(_sized(status, before, size) for status in _statuses(cluster, node))
        waiting = [worker for worker in workers if not worker.done]
        if not waiting or time.monotonic() >= deadline:
            return workers
        if progress:
            progress.doing("; ".join(map(_describe, waiting)))
        time.sleep(_POLL_INTERVAL)


def write_sizes(cluster: Cluster, node: str, progress: Progress | None = None) -> None:
    """Deploy the concurrency of worker node ``node`` to its hosts. Do not wait for it to take effect."""
    cluster = addresses.resolved(cluster)
    (found,) = (candidate for candidate in cluster.worker_nodes if candidate.name == node)
    variables, cores = base_variables(cluster), dict.fromkeys(found.hosts, 0)
    if found.concurrency == "auto":  # no other value depends on the cores
        outcome = playbook.run(
            cluster, "discover", {**variables, "discover_seconds": 0, "discover_processes": {}}
        )
        cores = {host: resources["cores"] for host, resources in outcome.of(Task.MEASURE_RESOURCES).items()}
    playbook.run(
        cluster, "scale", {**variables, "cluster_sizes": worker.sizes(cluster, found, cores)}, progress
    )


def _check_resizable(cluster: Cluster, name: str) -> None:
    nodes: dict[str, WorkerNode] = {node.name: node for node in cluster.worker_nodes}
    if name not in nodes:
        hint = did_you_mean(name, nodes, otherwise="Worker nodes")
        raise BadInputError(f"cluster {cluster.name!r} has no worker node {name!r}. {hint}")
    if nodes[name].external:
        export = cluster.export_command(name)
        raise BadInputError(
            f"worker node {name!r} is external, so this command cannot resize it",
            next_step=f"change its number of replicas, or change its `concurrency` and deploy {export}",
        )
    pool, size = nodes[name].pool, nodes[name].concurrency
    inventory = loader.load(cluster.directory, cluster.root) if configurations.pinned(cluster) else cluster
    written = {node.name: node.pool for node in inventory.worker_nodes}
    if written.get(name) != pool:
        raise BadInputError(
            f"a rollback has restored the {pool} pool of worker node {name!r}, but the inventory's"
            f" concurrency is for {written.get(name)}",
            next_step=f"set `pool: {pool}` for that node in the inventory, then run the command again",
        )
    if isinstance(size, Sizes):
        raise BadInputError(
            f"worker node {name!r} autoscales its concurrency between {size.min} and {size.max},"
            " so this command cannot give it a fixed size",
            next_step="change min and max of the node's `concurrency` in the inventory,"
            " or replace them with one number, then run"
            f" {cluster.command('up')} to apply it without a restart",
        )
    if pool not in RESIZED_POOLS:
        raise BadInputError(
            f"worker node {name!r} uses the {pool} pool, which cannot be resized while running",
            next_step="a solo node runs one task at a time: add hosts or nodes instead"
            if pool == "solo"
            else f"change its concurrency in the inventory, then run {cluster.command('up')}",
        )


def _statuses(cluster: Cluster, node: str) -> list[NodeStatus]:
    statuses = status.nodes(cluster, operator_app(cluster))
    return [worker for worker in statuses if worker.name.partition("@")[0] == node and not worker.retiring]


def _sized(found: NodeStatus, before: dict[str, int], size: int) -> Sized:
    processes = size if found.pool == "prefork" else 1
    done = not found.problem and (found.concurrency, found.processes) == (size, processes)
    return Sized(
        found.name, before.get(found.name, 0), found.concurrency, found.processes, found.running, done
    )


def _describe(node: Sized) -> str:
    if not node.after:
        return f"{node.node} is not responding"
    processes = counted(node.processes, "process", "processes")
    return f"{node.node}: {processes}, {counted(node.running, 'running task')}"


def show(cluster: Cluster, scaled: Scaled, console: Console) -> None:
    """Print a table of each worker's concurrency before and after scaling, and its current state."""
    numbers = ("before", "after", "processes", "running")
    table = new_table(f"Cluster {cluster.name}", "node", *numbers, "state", right=numbers)
    for node in scaled.nodes:
        state = "[green]ok[/]" if node.done else "[yellow]finishing tasks[/]"
        if not node.after:
            state = "[red]not responding[/]"
        table.add_row(
            node.node, str(node.before), str(node.after), str(node.processes), str(node.running), state
        )
    console.print(table)
