"""Progress hint for Ansible tasks that stop services, which can be slow while Celery tasks finish."""

from typing import Final
lazy from collections.abc import Sequence

lazy from clusterkit.ops.inventory.model import Cluster

#: Ansible modules that stop or restart services.
ACTIONS: Final = {"services", "service_control"}
#: The fact in which the role `service` lists the services it will stop (tasks/stop.yml, restart.yml).
FACT: Final = "service_stopping"


def hint(cluster: Cluster, services: Sequence[str]) -> str:
    """Return a progress message that names the stopping ``services`` and how long stopping may take."""
    if not services:
        return ""
    text = f"stopping: {', '.join(services)}"
    # A node in its second slot is named like worker-cpu.b.
    bases = {service.partition(".")[0] for service in services}
    limits = [
        cluster.stop_timeout_of(node) for node in cluster.worker_nodes if f"worker-{node.name}" in bases
    ]
    if limits:
        text += f"; worker nodes first finish their running tasks, {max(limits)} s at most"
    return f"{text}; to see what is left, run `{cluster.command('status')}`"
