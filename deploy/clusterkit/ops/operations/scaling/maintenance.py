"""Stop every service of a host for maintenance, such as a reboot, and return the host to service.

Neither step deploys or records anything. The services stay enabled, so a host that reboots starts them.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any, Final

lazy from rich.console import Console

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import addresses
from clusterkit.ops.health import checks, problems
from clusterkit.ops.operations.deploy import extra_vars
from clusterkit.ops.operations.scaling import drain
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state.lock import locked_progress
from clusterkit.runtime.errors import BadInputError, ClusterkitError, InterruptedByUserError
from clusterkit.runtime.monitor.catalogue.hosts import node_of
lazy from clusterkit.ops.inventory.model import Cluster, Group, WorkerNode
lazy from clusterkit.ops.remote.outcomes import Outcome

_SERVERS: Final[frozendict[Group, str]] = frozendict({"brokers": "broker", "results": "result store"})


@dataclass(frozen=True)
class Maintained:
    """The result of `stop` or `start`. ``services`` are those that the command stopped or started."""

    host: str
    services: tuple[str, ...]
    seconds: float


def stop(
    cluster: Cluster, host: str, console: Console, *, timeout: float | None = None, force: bool = False
) -> Maintained:
    """Finish the tasks of ``host``, hand its servers' work to other hosts, and stop all its services.

    ``timeout`` limits the wait for running tasks, in seconds. ``force`` accepts the outage of a service that
    only this host provides. It skips no quorum check.

    Raises:
        BadInputError: the cluster has no such host.
        PreflightError: the cluster cannot spare the host; nothing was stopped.
        DeployError, WaitTimeoutError, InterruptedByUserError: the host may be partly stopped.
    """
    _check_name(cluster, host)
    if not force:
        _refuse_outage(host, _only_servers(cluster, host))
    phases = [*playbook.phases(cluster, "host_gates"), *drain.PHASES, *playbook.phases(cluster, "host_stop")]
    with locked_progress(cluster, f"stop {host}", list(dict.fromkeys(phases)), console) as progress:
        variables = _variables(cluster, host)
        try:
            playbook.run(cluster, "host_gates", variables, progress)
        except playbook.PlaybookError as error:
            raise PreflightError(
                f"nothing was stopped; {host} failed a safety check:",
                [str(error)],
                next_step=f"fix what {cluster.command('status')} reports, and run the command again",
            ) from error
        nodes = drain.Nodes(session.operator_app(cluster), cluster, host)
        if not force:
            _refuse_outage(host, [f"consumer of the queue {queue}" for queue in nodes.orphaned_queues])
        advice = f"run the command again to continue, or {cluster.command('host start', host)} to cancel"
        try:
            drain.finish_tasks(cluster, host, nodes, progress, timeout)
            outcome = playbook.run(cluster, "host_stop", variables, progress)
        except KeyboardInterrupt:
            raise InterruptedByUserError(
                f"interrupted; {host} takes no new tasks", next_step=advice
            ) from None
        except ClusterkitError as error:
            error.next_step = advice
            raise
        return Maintained(host, _affected(outcome), progress.seconds)


def start(cluster: Cluster, host: str, console: Console) -> Maintained:
    """Start the stopped services of ``host``, wait until its servers have caught up, and probe the workers.

    A drained host stays drained.

    Raises:
        BadInputError: the cluster has no such host.
        DeployError: a service did not start, or a server did not catch up.
        ClusterUnhealthyError: a worker node did not run its probe, or no scheduler is active.
    """
    _check_name(cluster, host)
    phases = [*playbook.phases(cluster, "host_start"), checks.PROBE]
    with locked_progress(cluster, f"start {host}", phases, console) as progress:
        outcome = playbook.run(cluster, "host_start", _variables(cluster, host), progress)
        drain.resume_consuming(cluster, host)
        checks.verify(
            cluster, progress, partial(problems.probe_advice, cluster), nodes=_probed(cluster, host)
        )
        checks.verify_scheduler(cluster, progress, cluster.command("logs", "--service", "scheduler"))
        return Maintained(host, _affected(outcome), progress.seconds)


def _probed(cluster: Cluster, host: str) -> list[tuple[str, WorkerNode]]:
    """Return the worker nodes of ``host``, and those that run elsewhere. Each host needs its own start."""
    running = {node_of(service) for service in checks.services(cluster) if service.state == "running"}
    return [
        (name, node)
        for name, node in cluster.expected_nodes()
        if name in running or name.endswith(f"@{host}")
    ]


def _check_name(cluster: Cluster, host: str) -> None:
    if host not in cluster.hosts:
        raise BadInputError(
            f"cluster {cluster.name!r} has no host {host!r}; its hosts are: {', '.join(cluster.hosts)}"
        )


def _only_servers(cluster: Cluster, host: str) -> list[str]:
    return [server for group, server in _SERVERS.items() if list(cluster.group(group)) == [host]]


def _refuse_outage(host: str, services: list[str]) -> None:
    if services:
        raise PreflightError(
            f"nothing was stopped; stopping {host} would cause an outage:",
            [f"it has the only {service}" for service in services],
            next_step="to accept the outage, pass --force; waiting tasks and results are kept",
        )


def _variables(cluster: Cluster, host: str) -> dict[str, Any]:
    return {**extra_vars.for_brokers(addresses.resolved(cluster)), "maintained_host": host}


def _affected(outcome: Outcome) -> tuple[str, ...]:
    return tuple(name for step in outcome.steps for name in step.result.get("affected", ()))


def show_stopped(cluster: Cluster, result: Maintained, console: Console) -> None:
    """Print the stopped services and the next step."""
    services = ", ".join(result.services) or "no service was running"
    lines = (
        f"[green]stopped[/]   {result.host} in {result.seconds:.0f} s: {services}",
        f"next      patch or reboot the host, then run {cluster.command('host start', result.host)}",
    )
    console.print(*lines, sep="\n", highlight=False, soft_wrap=True)


def show_started(_: Cluster, result: Maintained, console: Console) -> None:
    """Print the started services."""
    services = f"started {', '.join(result.services)}" if result.services else "its services were running"
    line = f"[green]serving[/]   {result.host} after {result.seconds:.0f} s; {services}"
    console.print(line, highlight=False, soft_wrap=True)
