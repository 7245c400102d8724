"""Drain a host without losing, killing or repeating a task, and return it to service.

Celery control commands cancel the consumers and requeue prefetched messages. The worker nodes are stopped
only after their running tasks have finished.
"""

import contextlib
import time
from collections import Counter
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

lazy from celery import Celery
lazy from rich.console import Console

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.health import checks, metrics
from clusterkit.ops.health.models import NO_ANSWER, ServiceStatus
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.deploy import up
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.replies import from_all
from clusterkit.ops.state.lock import add_to_audit, cluster_lock, locked_progress
from clusterkit.ops.state.records import drain_marks
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.replies import REQUEUE_COMMAND, Requeued
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterUnreachableError,
    InterruptedByUserError,
    WaitTimeoutError,
)
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.deploy.up import Deployed
lazy from clusterkit.ops.state.records.drain_marks import DrainMark

_CONSUMING, _RUNNING = "Stop consuming", "Running tasks"
#: The progress phases of `finish_tasks`.
PHASES: Final = (_CONSUMING, _RUNNING)
#: Seconds for worker nodes to reply to a control command, and to the first broadcast that discovers them.
_REPLY_TIMEOUT, _DISCOVERY_TIMEOUT = 2.0, 10.0
#: Seconds between polls for running tasks.
_POLL_INTERVAL = 0.5
#: Minimum seconds for idle worker nodes to exit, even if the timeout for tasks is shorter.
_EXIT_TIMEOUT: Final = 30.0
_WORKER: Final = "worker-"


@dataclass(frozen=True)
class DrainOptions:
    """Options for `drain`."""

    reason: str = ""
    """Why the host is drained. The text is saved in the record of drained hosts."""
    timeout: float | None = None
    """Seconds to wait for running tasks, or None for no limit."""
    force: bool = False
    """Drain even if a queue is left without a consumer."""


@dataclass(frozen=True)
class RunningTask:
    """A running task and the seconds since it started."""

    node: str
    task: str
    id: str
    seconds: float

    def __str__(self) -> str:
        return f"{self.task} ({self.id}) on {self.node} for {self.seconds:.0f} s"


@dataclass(frozen=True)
class Drained:
    """The result of a drain. ``nodes`` are the worker nodes that were stopped."""

    mark: DrainMark
    nodes: tuple[str, ...]
    requeued: int
    """The number of prefetched messages that were requeued."""
    stays: tuple[str, ...]
    """Services that keep running on the host."""
    broker: bool
    """Whether the host is one of several brokers."""
    seconds: float


class Nodes:
    """The worker nodes of one host, as control commands reach them."""

    def __init__(self, app: Celery, cluster: Cluster, host: str) -> None:
        self._control = app.control
        self.requeued = 0
        #: The nodes that the last `stop_consuming` has reached. Any other node may still take tasks.
        self._cancelled: set[str] = set()
        # Expect replies from the full inventory: nodes on partly drained hosts reply too.
        inventory = loader.load(cluster.directory, cluster.root)
        inspect = partial(self._control.inspect, timeout=_DISCOVERY_TIMEOUT)
        replies = from_all(inventory, lambda limit: inspect(limit=limit).active_queues() or {}, list)
        consumed = {node: {queue["name"] for queue in queues or ()} for node, queues in replies.items()}
        self.names = tuple(node for node in consumed if node.partition("@")[2] == host)
        others = [queues for node, queues in consumed.items() if node not in self.names]
        configured = {queue for node in cluster.nodes_on(host) for queue in node.queues}
        #: Queues that no other host consumes.
        self.orphaned_queues = sorted(
            configured.union(*(consumed[node] for node in self.names)).difference(*others)
        )

    def include(self, services: list[ServiceStatus]) -> None:
        """Select the worker nodes to drain: those that the host's ``services`` list as running."""
        self.names = _running_nodes(services)

    def stop_consuming(self) -> None:
        """Cancel all consumers and requeue prefetched messages.

        Call this method repeatedly, because a node that crashes is restarted and starts consuming again.
        """
        if not self.names:
            return  # an empty destination would address all nodes
        consumed = self._inspect("active_queues")
        self._cancelled = set(consumed)
        for node, queues in consumed.items():
            for queue in queues or ():
                self._control.cancel_consumer(
                    queue["name"], destination=[node], reply=True, timeout=_REPLY_TIMEOUT, limit=1
                )
        # The broker sends pending deliveries before it confirms a cancel, so none is still in flight.
        replies: list[dict[str, Requeued]] | None
        replies = self._control.broadcast(REQUEUE_COMMAND, reply=True, **self._options())
        self.requeued += sum(answer.get("ok", 0) for reply in replies or () for answer in reply.values())

    def running(self) -> tuple[list[RunningTask], list[str]]:
        """Return the running and prefetched tasks, oldest first, and the worker nodes that did not reply."""
        answers = [self._inspect("active"), self._inspect("reserved")]
        responsive = self._cancelled.intersection(*answers)
        unresponsive = [node for node in self.names if node not in responsive]
        now = time.time()
        running = [
            RunningTask(node, task["name"], task["id"], max(now - (task.get("time_start") or now), 0))
            for answer in answers
            for node, tasks in answer.items()
            for task in tasks
        ]
        return sorted(running, key=lambda task: -task.seconds), unresponsive

    def _inspect(self, what: str) -> dict[str, Any]:
        return getattr(self._control.inspect(**self._options()), what)() or {} if self.names else {}

    def _options(self) -> dict[str, Any]:
        return {"destination": list(self.names), "timeout": _REPLY_TIMEOUT, "limit": len(self.names)}


def drain(cluster: Cluster, host: str, options: DrainOptions, console: Console) -> Drained:
    """Drain ``host``: stop taking tasks, wait for running tasks, then stop its worker nodes.

    The host is recorded as drained, so its worker nodes stay stopped until `undrain` is called.

    Raises:
        BadInputError: the host has no worker nodes.
        PreflightError: a queue would have no consumer; nothing was changed.
        WaitTimeoutError, InterruptedByUserError: tasks may still be running; the host takes no new tasks.
    """
    if host not in cluster.group("workers"):
        raise BadInputError(
            f"{host!r} is not a worker host of cluster {cluster.name!r};"
            f" its worker hosts are: {', '.join(cluster.group('workers'))}",
            next_step=_broker_advice(cluster, host),
        )
    phases = [*PHASES, *playbook.phases(cluster, "drain")]
    with locked_progress(cluster, f"drain {host}", phases, console) as progress:
        progress.start(_CONSUMING)
        app = session.operator_app(cluster)
        nodes = Nodes(app, cluster, host)
        mark = _mark_drained(cluster, host, nodes, options)
        metrics.expect(drain_marks.without(cluster), app.backend.client)
        try:
            services = finish_tasks(cluster, host, nodes, progress, options.timeout)
            variables = {**session.base_variables(cluster), "drained_host": host}
            playbook.run(cluster, "drain", variables, progress)
            _wait_for_exit(cluster, host, progress, options.timeout)
        except KeyboardInterrupt:
            raise InterruptedByUserError(
                f"the drain was interrupted; {host} takes no new tasks, and its running tasks continue",
                next_step=_resume_advice(cluster, host),
            ) from None
        stays = tuple(service.name for service in services if not service.name.startswith(_WORKER))
        broker = host in cluster.group("brokers") and len(cluster.group("brokers")) > 1
        return Drained(mark, nodes.names, nodes.requeued, stays, broker, progress.seconds)


def finish_tasks(
    cluster: Cluster, host: str, nodes: Nodes, progress: Progress, timeout: float | None
) -> list[ServiceStatus]:
    """Cancel the consumers of ``host``, wait for its running tasks, and return its services.

    Raises:
        PreflightError: the host is unreachable.
        WaitTimeoutError: tasks still run after ``timeout`` seconds.
    """
    progress.start(_CONSUMING)
    # Do this first: listing the services is slow on a busy host.
    nodes.stop_consuming()
    services = _services(cluster, host)
    nodes.include(services)
    _wait_for_tasks(cluster, host, nodes, progress, timeout)
    return services


def undrain(cluster: Cluster, host: str, console: Console) -> Deployed:
    """Return a drained ``host`` to service: deploy to it, then remove it from the drained hosts.

    A full deployment is needed because the release or the settings may have changed. The host gets the
    release that the other hosts run, even if the app's source code is newer.

    Raises:
        BadInputError: the host is not drained.
        PreflightError: the drain is unfinished, and one of the host's queues is paused.
        ClusterkitError: the deployment failed; the host stays drained.
    """
    if host not in {mark.host for mark in drain_marks.marks(cluster)}:
        raise BadInputError(
            f"host {host!r} of cluster {cluster.name!r} is not drained, so there is nothing to undo",
            next_step=f"if the host's services are stopped, start them with {cluster.command('up')}",
        )
    with cluster_lock(cluster):
        serving = drain_marks.without(loader.load(cluster.directory, cluster.root), but=host)
        resume_consuming(serving, host)
        result = up.redeploy(serving, console)
        drain_marks.unmark(cluster, host)
        return result


def resume_consuming(cluster: Cluster, host: str) -> None:
    """Restore the consumers that an unfinished drain cancelled. A deployment leaves running nodes alone."""
    queues = {node.name: node.queues for node in cluster.nodes_on(host)}
    running = _running_nodes([service for service in checks.services(cluster) if service.host == host])
    wanted = {name: queues.get(logical(name).partition("@")[0], ()) for name in running}
    if not wanted:
        return
    drain_again = cluster.command("host drain", host)
    # The deployment starts a stopped broker, and reports a node that still does not consume.
    with contextlib.suppress(ClusterUnreachableError):
        control = session.operator_app(cluster).control
        consumed = control.inspect(
            list(wanted), timeout=_DISCOVERY_TIMEOUT, limit=len(wanted)
        ).active_queues()
        for node, active in (consumed or {}).items():
            for queue in sorted({*wanted[node]} - {consumed["name"] for consumed in active or ()}):
                replies = control.add_consumer(
                    queue, destination=[node], reply=True, timeout=_DISCOVERY_TIMEOUT, limit=1
                )
                if refusal := replies and replies[0][node].get("error"):
                    raise PreflightError(
                        f"{host} stays drained, because {node} cannot consume again: {refusal}",
                        next_step=f"fix that, or finish the drain with {drain_again}, and run this again",
                    )


def _running_nodes(services: list[ServiceStatus]) -> tuple[str, ...]:
    """Return the Celery names of the worker nodes among ``services``, except those that are retiring."""
    workers = (
        service for service in services if service.name.startswith(_WORKER) and service.state == "running"
    )
    return tuple(sorted({f"{worker.name.removeprefix(_WORKER)}@{worker.host}" for worker in workers}))


def _services(cluster: Cluster, host: str) -> list[ServiceStatus]:
    services = [service for service in checks.services(cluster) if service.host == host]
    if any(service.state in NO_ANSWER for service in services):
        raise PreflightError(
            f"cannot finish draining {host}: the host is unreachable. Its worker nodes may still be running",
            next_step=f"restore SSH access to {host}, then {_resume_advice(cluster, host)}."
            " If the host is permanently lost, remove it from the inventory",
        )
    return services


def _mark_drained(cluster: Cluster, host: str, nodes: Nodes, options: DrainOptions) -> DrainMark:
    if nodes.orphaned_queues and not options.force:
        raise PreflightError(
            f"draining {host} would leave no consumer for queues: {', '.join(nodes.orphaned_queues)};"
            " nothing was changed",
            next_step="first deploy a worker node for these queues on another host, or pass --force to drain"
            " anyway and leave their messages waiting",
        )
    add_to_audit(hosts=[host])
    return drain_marks.mark(cluster, host, options.reason)


def _wait_for_tasks(
    cluster: Cluster, host: str, nodes: Nodes, progress: Progress, timeout: float | None
) -> None:
    start = time.monotonic()
    while True:
        nodes.stop_consuming()
        running, unresponsive = nodes.running()
        if not unresponsive and not running:
            break
        progress.start(_RUNNING)
        progress.doing(_describe_pending(unresponsive, running))
        if timeout is not None and time.monotonic() - start >= timeout:
            lines = [*map(str, running), *(f"{node} is not responding" for node in unresponsive)]
            raise WaitTimeoutError(
                f"{host} takes no new tasks, but is not drained after {timeout:.0f} s. Still waiting for:\n  "
                + "\n  ".join(lines),
                next_step=_resume_advice(cluster, host),
            )
        time.sleep(_POLL_INTERVAL)


def _wait_for_exit(cluster: Cluster, host: str, progress: Progress, timeout: float | None) -> None:
    """Wait for the host's worker processes to exit, including those left from a previous release."""
    start = time.monotonic()
    while left := [service.name for service in _services(cluster, host) if service.name.startswith(_WORKER)]:
        progress.doing(f"waiting for {', '.join(left)} to exit")
        if timeout is not None and time.monotonic() - start >= max(timeout, _EXIT_TIMEOUT):
            raise WaitTimeoutError(
                f"timed out draining {host}: {', '.join(left)} did not exit after the stop signal",
                next_step=_resume_advice(cluster, host),
            )
        time.sleep(_POLL_INTERVAL)


def _describe_pending(unresponsive: list[str], running: list[RunningTask]) -> str:
    parts = []
    if running:
        each = ", ".join(
            f"{number} {name}" for name, number in Counter(task.task for task in running).most_common(3)
        )
        parts.append(
            f"{counted(len(running), 'task')} left ({each});"
            f" the oldest has run for {running[0].seconds:.0f} s"
        )
    if unresponsive:
        parts.append(f"no reply from {', '.join(unresponsive)}")
    return "; ".join(parts)


def _resume_advice(cluster: Cluster, host: str) -> str:
    again, work = cluster.command("host drain", host), cluster.command("host undrain", host)
    return f"run {again} to continue the drain, or {work} to cancel it"


def _broker_advice(cluster: Cluster, host: str) -> str:
    if host not in cluster.group("brokers"):
        return ""
    return f"to remove the broker on this host, run {cluster.command('broker remove', host)}"


def show(cluster: Cluster, result: Drained, console: Console) -> None:
    """Print the stopped nodes, the services that keep running, and the next step."""
    stopped = ", ".join(result.nodes) or "none were running"
    lines = [f"[green]drained[/]   {result.mark.host} in {result.seconds:.0f} s; stopped: {stopped}"]
    if result.stays:
        lines.append(f"running   {', '.join(result.stays)}")
    if result.broker:
        lines.append(f"broker    {_broker_advice(cluster, result.mark.host)}")
    lines.append(f"next      {cluster.command('host undrain', result.mark.host)} returns it to service")
    console.print(*lines, sep="\n", highlight=False, soft_wrap=True)
