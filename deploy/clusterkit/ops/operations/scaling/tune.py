"""Recommend a concurrency and a prefetch multiplier for each worker node, from measurements of its tasks.

The inputs are the CPU and memory usage of the worker processes on each host, and the task run times in the
task-succeeded events of the same period.
"""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final, Self, cast
lazy from collections.abc import Iterator

from celery.utils import uuid
lazy from celery import Celery
lazy from rich.console import Console

from clusterkit.ops.common.tables import new_table
from clusterkit.ops.config import topology
from clusterkit.ops.health import discover
from clusterkit.ops.inventory.model import Cluster, Sizes, WorkerNode
from clusterkit.ops.inventory.model.workers import RESIZED_POOLS
from clusterkit.ops.remote.replies import expected
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records import inventory_edit, scale_marks
from clusterkit.runtime import client, script
from clusterkit.runtime.contract.headers import NEVER_DEFERRED
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.core.config.profiles import FULL, MEMORY_SHARE, PROFILES, Profile
from clusterkit.runtime.monitor.durations import run_time
lazy from clusterkit.ops.health.discover import HostResources, NodeUse
lazy from clusterkit.runtime.contract.replies import Stats

#: For each host of a worker node: its task run times in seconds, its resource usage, and the host.
type Measured = list[tuple[list[float], NodeUse, HostResources]]

#: The number of tasks that a worker node must finish to get a recommendation.
MIN_TASKS: Final = 20
#: Seconds of work to prefetch per slot so that it never waits for the broker: a few dozen round trips.
_PREFETCH_SECONDS: Final = 0.1
#: About the prefetch multiplier of the `throughput` profile, which is meant for millisecond tasks.
_MAX_PREFETCH: Final = 64
#: A task that uses less than this share of a core is I/O-bound, and does not need a process of its own.
_IO_BOUND_SHARE: Final = 0.2
#: The share of a saturated host's cores from which other programs prevent a recommendation.
_CROWDED: Final = 0.25
_POLL_INTERVAL: Final = 0.05  # seconds
_INSPECT_TIMEOUT: Final = 5.0  # seconds
#: The maximum number of processes per core, for I/O-bound tasks.
MAX_PER_CORE: Final = 8


@dataclass(frozen=True)
class Proposal:
    """A worker node's current and recommended (``better_*``) settings, and its task measurements.

    ``mean`` and ``longest`` are task run times in seconds. ``share`` is a task's CPU usage, in cores.
    """

    node: str
    pool: str
    tasks: int
    mean: float
    longest: float
    share: float
    concurrency: int
    better_concurrency: int
    prefetch: int
    better_prefetch: int
    why: str

    @property
    def better(self) -> bool:
        """Whether the recommended settings differ from the current ones."""
        return (self.concurrency, self.prefetch) != (self.better_concurrency, self.better_prefetch)


@dataclass(frozen=True)
class Tuning:
    """The settings recommended after measuring for ``seconds``. ``effects`` lists their side effects.

    ``unknown`` has the task count of each worker node that ran too few tasks for a recommendation.
    ``slow_path`` lists the tasks that cannot use the worker's optimized message handling (the fast path), as
    ``{node: {reason: [task names]}}``.
    """

    proposals: tuple[Proposal, ...]
    unknown: dict[str, int]
    seconds: float
    effects: tuple[str, ...] = ()
    slow_path: dict[str, dict[str, list[str]]] = field(default_factory=dict)


@dataclass(frozen=True)
class Sample:
    """A task that generates load during a measurement. ``number`` calls are kept queued or running."""

    task: str
    queue: str
    arguments: list[Any]
    keywords: dict[str, Any]
    number: int

    @classmethod
    def of(cls, app: Celery, task: str, arguments: str, number: int) -> Self:
        """Build a test load of ``number`` concurrent calls of ``task``, with the JSON ``arguments``.

        Raises:
            UnknownTaskError: the deployed release has no such task.
            BadInputError: the arguments are not a JSON list or object.
        """
        return cls(task, client.queue_of(app, task), *script.read_arguments(arguments), number)


@dataclass
class Watch:
    """The task events collected during a measurement.

    ``finished`` maps each worker node to a list of (Unix time of completion, run time), one per successful
    task. ``in_flight`` holds the ids of the load-generating tasks that have not succeeded yet.
    """

    finished: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    in_flight: set[str] = field(default_factory=set)
    listening: threading.Event = field(default_factory=threading.Event)
    stopped: threading.Event = field(default_factory=threading.Event)

    def succeeded(self, event: dict[str, Any]) -> None:
        """Record a task-succeeded event."""
        ran = (event["timestamp"], event["runtime"])
        self.finished.setdefault(logical(event["hostname"]), []).append(ran)
        self.in_flight.discard(event["uuid"])

    def durations(self, node: str, host: HostResources) -> list[float]:
        """Return the run time in seconds of each task that ``node`` completed while ``host`` was measured."""
        finished = self.finished.get(f"{node}@{host.name}", ())
        return [seconds for when, seconds in finished if host.start <= when <= host.end]


def tune(cluster: Cluster, app: Celery, *, seconds: float, sample: Sample | None = None) -> Tuning:
    """Measure the workers for ``seconds``, and recommend their concurrency and prefetch multiplier.

    ``app`` must connect as the RabbitMQ user `operator`. ``sample`` is a task to submit as a test load.
    """
    watch = Watch()
    with ThreadPoolExecutor(2, thread_name_prefix="tune") as pool:
        futures = [pool.submit(listen, app, watch)]
        if sample:
            futures.append(pool.submit(feed, app, sample, watch))
        try:
            discovered = discover.discover(cluster, seconds)
        finally:
            watch.stopped.set()
        for future in futures:
            future.result()
    proposals, unknown = [], {}
    for node in cluster.worker_nodes:
        measured = [
            (watch.durations(node.name, host), use, host)
            for host in discovered.hosts
            for use in host.nodes
            if use.name == node.name
        ]
        count = sum(len(samples) for samples, _, _ in measured)
        if count < MIN_TASKS:
            unknown[node.name] = count
        else:
            proposals.append(
                propose(node, measured, PROFILES[cluster.profile_of(node)], cluster.batch_of(node))
            )
    elapsed = max((host.seconds for host in discovered.hosts), default=0.0)
    nodes = app.control.inspect(limit=len(expected(cluster)), timeout=_INSPECT_TIMEOUT)
    slow = _slow_path(cast("dict[str, Stats]", nodes.stats() or {}))
    return Tuning(tuple(proposals), unknown, round(elapsed, 1), tuple(effects(cluster, proposals)), slow)


def _slow_path(replies: dict[str, Stats]) -> dict[str, dict[str, list[str]]]:
    """Return the tasks that ran without the worker's optimized message handling (the fast path).

    ``replies`` are the replies to ``inspect stats``. The result is ``{node: {reason: [task names]}}``.
    """
    found: dict[str, dict[str, list[str]]] = {}
    for name, stats in sorted(replies.items()):
        for task, why in stats.get("clusterkit_fast_path", {}).get("obstacles", {}).items():
            if task in stats["total"] and not task.startswith("clusterkit."):
                reasons = found.setdefault(logical(name).partition("@")[0], {})
                reasons[why] = sorted({task, *reasons.get(why, ())})
    return found


def listen(app: Celery, watch: Watch) -> None:
    """Record task-succeeded events in ``watch`` until ``watch.stopped`` is set."""
    with app.connection_for_read() as connection:
        receiver = app.events.Receiver(connection, handlers={"task-succeeded": watch.succeeded})
        receiver.on_consume_ready = lambda *_, **__: watch.listening.set()
        # Checked after every message and every idle second: a busy cluster's events never pause.
        receiver.on_iteration = lambda: setattr(receiver, "should_stop", watch.stopped.is_set())
        receiver.capture(wakeup=False)


def feed(app: Celery, sample: Sample, watch: Watch) -> None:
    """Submit ``sample.number`` tasks, and another after each success, until ``watch.stopped`` is set."""
    while not watch.stopped.wait(_POLL_INTERVAL):
        missing = sample.number - len(watch.in_flight) if watch.listening.is_set() else 0
        for _ in range(missing):
            task_id = uuid()
            watch.in_flight.add(task_id)
            app.send_task(
                sample.task,
                sample.arguments,
                sample.keywords,
                task_id=task_id,
                queue=sample.queue,
                ignore_result=True,
                headers=NEVER_DEFERRED,
            )


def propose(node: WorkerNode, measured: Measured, profile: Profile, batch: int = 0) -> Proposal:
    """Recommend settings for ``node`` from its task run times and resource usage on each of its hosts.

    The prefetch multiplier is at least ``batch`` (`Cluster.batch_of`).
    """
    run_times = [seconds for durations, _, _ in measured for seconds in durations]
    count, total = len(run_times), sum(run_times)
    mean = total / count
    share = min(sum(use.cores * host.seconds for _, use, host in measured) / max(total, 0.001), 1.0)
    slots = min(use.slots for _, use, _ in measured)
    prefetch = max(1 if profile.adapts_prefetch(node.pool, 1) else prefetch_for(mean), batch)
    if crowded := [host for _, _, host in measured if _is_crowded(host)]:
        host = crowded[0]
        better, prefetch = slots, node.prefetch_multiplier
        why = (
            f"no advice, because other programs used {_used_by_others(host):.1f} of the {host.host_cores}"
            f" cores of {host.name}, which was fully busy. Measure again when they are idle"
        )
    elif isinstance(node.concurrency, Sizes):
        better, why = slots, "it sets its own concurrency"
    elif node.gpus:
        better, why = slots, "the load and memory of its GPUs are not measured"
    elif node.pool == "prefork":
        better, why = _processes(node, share, measured)
    elif node.pool == "solo":
        better, why = 1, "the solo pool runs one task at a time"
    else:
        better, why = _slots(slots, measured)
    return Proposal(
        node.name,
        node.pool,
        count,
        round(mean, 4),
        round(max(run_times), 3),
        round(share, 2),
        slots,
        better,
        node.prefetch_multiplier,
        prefetch,
        why,
    )


def _used_by_others(host: HostResources) -> float:
    """Return the cores that programs other than worker nodes used, including the cluster's servers."""
    return host.busy - sum(node.cores for node in host.nodes)


def _is_crowded(host: HostResources) -> bool:
    """Return whether tasks waited for cores because of other programs, which distorts every measurement."""
    return host.busy >= FULL * host.host_cores and _used_by_others(host) >= _CROWDED * host.host_cores


def prefetch_for(mean: float) -> int:
    """Return the prefetch multiplier for tasks with a mean run time of ``mean`` seconds."""
    return min(max(math.ceil(_PREFETCH_SECONDS / max(mean, 0.0001)), 1), _MAX_PREFETCH)


def _processes(node: WorkerNode, share: float, measured: Measured) -> tuple[int, str]:
    per_core = 1 / max(share, 1 / MAX_PER_CORE)
    found = []
    for _, use, host in measured:
        others = sum(other.cores for other in host.nodes if other.name != use.name)
        cores = min(max(host.cores - round(others), 1), node.max_cores or host.cores)
        # On a saturated host, tasks that wait for a core are indistinguishable from I/O-bound tasks.
        full = use.cores >= FULL * cores or host.busy >= FULL * host.host_cores
        memory = use.memory / max(use.processes, 1)
        memory_limit = use.slots + int(host.memory_available * MEMORY_SHARE / max(memory, 1))
        wanted = max(use.slots, cores) if full else max(round(cores * per_core), 1)
        found.append((min(wanted, memory_limit), cores, wanted > memory_limit, memory, full))
    better, cores, memory_bound, memory, full = min(found)
    why = f"a task uses {share:.0%} of a core while it runs; {cores} cores"
    if memory_bound:
        why += f"; limited by memory, at {memory:.0f} MiB per process"
    elif full:
        why += ", all busy: more processes than cores would not help"
    elif share < _IO_BOUND_SHARE:
        why += "; tasks mostly wait, so the gevent or threads pool would use less memory"
    return better, why


def _slots(slots: int, measured: Measured) -> tuple[int, str]:
    """Return the recommended concurrency for a thread or greenlet pool of size ``slots``, and the reason."""
    busiest = max(sum(durations) / host.seconds / use.slots for durations, use, host in measured)
    cores = max(use.cores for _, use, _ in measured)
    if cores >= FULL:
        return slots, f"its single process uses {cores:.1f} cores: add another node rather than more slots"
    if busiest >= FULL:
        return slots * 2, f"{busiest:.0%} of its slots were in use, using {cores:.1f} cores"
    return slots, f"{busiest:.0%} of its slots were in use"


def effects(cluster: Cluster, proposals: list[Proposal]) -> Iterator[str]:
    """Yield warnings if ``proposals`` would replace a worker node or change RabbitMQ's `consumer_timeout`."""
    for proposal in proposals:
        resized = proposal.pool in RESIZED_POOLS
        if proposal.prefetch != proposal.better_prefetch or (
            proposal.concurrency != proposal.better_concurrency and not resized
        ):
            yield f"{proposal.node} will be replaced on its hosts; running tasks finish on the old node"
    prefetch = {proposal.node: proposal.better_prefetch for proposal in proposals}
    nodes = tuple(
        node.model_copy(update={"prefetch_multiplier": prefetch.get(node.name, node.prefetch_multiplier)})
        for node in cluster.worker_nodes
    )
    before = topology.consumer_timeout_ms(cluster) // 1000
    after = topology.consumer_timeout_ms(cluster.model_copy(update={"worker_nodes": nodes})) // 1000
    if before != after:
        longest = max(nodes, key=lambda node: node.longest_hold)
        yield (
            f"a stuck worker node could then hold a message for {after} s (consumer_timeout) instead of"
            f" {before} s. Node {longest.name} determines this value, with"
            f" {longest.prefetch_multiplier} x {longest.time_limit} s for each of its queues: lower its"
            " time_limit first if its tasks are short"
        )


def apply(cluster: Cluster, tuning: Tuning) -> None:
    """Write the recommendations to the inventory. The next `cluster up` deploys them.

    Raises:
        InventoryError: a setting was not found or the edit would be invalid; the failed edit is not saved.
    """
    with cluster_lock(cluster):
        for proposal in tuning.proposals:
            if proposal.better_concurrency != proposal.concurrency:
                scale_marks.set_concurrency(cluster, proposal.node, proposal.better_concurrency)
            if proposal.better_prefetch != proposal.prefetch:
                inventory_edit.set_of_node(
                    cluster, proposal.node, "prefetch_multiplier", proposal.better_prefetch
                )


def show(cluster: Cluster, tuning: Tuning, console: Console) -> None:
    """Print the measurements and recommendations."""
    numbers = ("tasks", "tasks/s", "mean", "longest", "CPU share", "concurrency", "prefetch")
    table = new_table(
        f"Cluster {cluster.name}, {tuning.seconds:g} s", "node", "pool", *numbers, right=numbers
    )
    for proposal in tuning.proposals:
        table.add_row(
            proposal.node,
            proposal.pool,
            str(proposal.tasks),
            f"{proposal.tasks / tuning.seconds:.1f}",
            run_time(proposal.mean),
            run_time(proposal.longest),
            f"{proposal.share:.0%}",
            _change(proposal.concurrency, proposal.better_concurrency),
            _change(proposal.prefetch, proposal.better_prefetch),
        )
    if tuning.proposals:
        console.print(table)
    for proposal in tuning.proposals:
        console.print(f"[bold]{proposal.node}[/]: {proposal.why}", highlight=False, soft_wrap=True)
    for node in cluster.worker_nodes:
        if node.name in tuning.unknown:
            why = _why_unmeasured(node, tuning)
            console.print(f"[yellow]{node.name}[/]: {why}", highlight=False, soft_wrap=True)
    for name, reasons in tuning.slow_path.items():
        for why, tasks in reasons.items():
            line = f"{name}: not on the fast path for short tasks, because of {why}: {', '.join(tasks)}"
            console.print(line, markup=False, highlight=False, soft_wrap=True)
    for effect in tuning.effects:
        console.print(f"[yellow]note[/]      {effect}", highlight=False, soft_wrap=True)


def _why_unmeasured(node: WorkerNode, tuning: Tuning) -> str:
    if node.external:
        return "cannot be measured because it is external: the command reads CPU time on the hosts"
    if not node.task_events:
        return "cannot be measured because it has `task_events: false`"
    return (
        f"{tuning.unknown[node.name]} tasks in {tuning.seconds:g} s are too few to judge; measure under load"
        " or for longer (--seconds), or send sample tasks (--task, --args, -n)"
    )


def _change(before: int, after: int) -> str:
    return str(before) if before == after else f"{before} -> [bold]{after}[/]"
