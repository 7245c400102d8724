"""What a step that stops services waits for, in words: a worker node may take its running tasks' time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from clusterkit.ops.inventory.model import Cluster

#: Modules that stop services, or restart them.
ACTIONS: Final = {"services", "service_control"}
#: The fact in which the role `service` says which services these are (tasks/stop.yml, restart.yml).
FACT: Final = "service_ending"


def hint(cluster: Cluster, services: Sequence[str]) -> str:
    """Return which services have to end, and how long the slowest may take; nothing without services."""
    if not services:
        return ""
    said = f"to end: {', '.join(services)}"
    # One that runs in a second slot is called worker-cpu.b.
    bases = {service.partition(".")[0] for service in services}
    limits = [
        cluster.stop_timeout_of(node) for node in cluster.worker_nodes if f"worker-{node.name}" in bases
    ]
    if limits:
        said += f"; a worker node when its running tasks have, {max(limits)} s at most"
    return f"{said}; what is left: {cluster.make('cluster-status')}"
