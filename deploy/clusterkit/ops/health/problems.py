"""Advice that commands share with the catalogue of problems, for the next step of their errors."""

from typing import Final

from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.runtime.monitor.catalogue import Facts, Finding, workers
from clusterkit.runtime.monitor.catalogue.observations import Workers
from clusterkit.runtime.monitor.catalogue.workers import ignore_start_error
lazy from clusterkit.ops.health.models import NodeStatus
lazy from clusterkit.ops.health.probes import Probes
lazy from clusterkit.ops.inventory.model import Cluster, Group

__all__ = ["ignore_start_error"]

#: The service that runs on every host of a group. A missing worker node is reported as unresponsive instead.
GROUP_SERVICES: Final[frozendict[Group, str]] = frozendict(
    {
        "brokers": "rabbitmq",
        "results": "valkey",
        "schedulers": "scheduler",
        "monitors": "flower",
    }
)


def up(cluster: Cluster) -> str:
    """Return the command that starts stopped services and declares missing queues."""
    return str(setup_of(cluster).up)


def on_host(cluster: Cluster, group: Group, command: str) -> str:
    """Return text that tells the user how to run ``command`` on the hosts of an inventory group."""
    program = f"{cluster.home}/bin/{command}"
    return f"on {' and '.join(cluster.group(group))}: sudo {program}" if cluster.on_hosts else program


def start_advice(cluster: Cluster, probes: Probes) -> str:
    """Return advice for worker nodes that have just started, and ran no probe. A restart would not help."""
    name = min(node.partition("@")[0] for nodes in probes.missing.values() for node in nodes)
    return f"find the cause with `{cluster.command('logs', '--service', f'worker-{name}')}`"


def probe_advice(cluster: Cluster, probes: Probes) -> str:
    """Return advice to restart the worker nodes that did not run the health check's test tasks."""
    names = {node.partition("@")[0] for nodes in probes.missing.values() for node in nodes}
    return str(setup_of(cluster).restart(*(f"worker-{name}" for name in sorted(names))))


def of_start_errors(cluster: Cluster, nodes: tuple[NodeStatus, ...]) -> list[Finding]:
    """Return a problem for each receiver of a start-up signal that has raised on one of ``nodes``."""
    return workers.start_error.find(Facts(setup_of(cluster), Workers(nodes)))


def is_start_error_ignored(cluster: Cluster, receiver: str) -> bool:
    """Return whether the inventory lists ``receiver``, which is "NAME, a receiver of SIGNAL"."""
    return workers.is_start_error_ignored(cluster.ignored_start_errors, receiver)
