"""Restart services one at a time."""

lazy from rich.console import Console

from clusterkit.ops.config import addresses
from clusterkit.ops.operations.deploy import extra_vars, liveness
from clusterkit.ops.remote import playbook
from clusterkit.ops.state.lock import locked_progress
lazy from clusterkit.ops.inventory.model import Cluster


def restart(
    cluster: Cluster, services: list[str], console: Console, gate_timeout: int | None = None
) -> list[str]:
    """Restart ``services`` (all if empty) one at a time and return their names.

    ``gate_timeout`` is the number of seconds to wait until it is safe to stop a broker.
    """
    cluster = addresses.resolved(cluster)
    with (
        locked_progress(cluster, "restart", playbook.phases(cluster, "restart"), console) as progress,
        liveness.announced(cluster, is_deployment=False),
    ):
        variables = {**extra_vars.for_brokers(cluster), "cluster_services": services}
        if gate_timeout is not None:
            variables["broker_gate_timeout"] = gate_timeout
        outcome = playbook.run(cluster, "restart", variables, progress)
    return [name for step in outcome.steps for name in step.result.get("affected", ())]


def restart_services(cluster: Cluster, services: list[str]) -> None:
    """Restart ``services`` one at a time. The caller must hold the cluster lock."""
    variables = extra_vars.for_brokers(addresses.resolved(cluster))
    playbook.run(cluster, "restart", {**variables, "cluster_services": services})
