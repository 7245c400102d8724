"""Stop or destroy a cluster."""

lazy from rich.console import Console

from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state.lock import cluster_lock, erase_state, locked_progress
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.errors import ClusterkitError
lazy from clusterkit.ops.inventory.model import Cluster


def down(cluster: Cluster, console: Console) -> None:
    """Stop all services and keep their data."""
    _run(cluster, "down", console)


def destroy(cluster: Cluster, console: Console, *, keep_servers: bool = False) -> None:
    """Stop all services and delete the cluster's files, including its messages and secrets.

    Unless ``keep_servers`` is set, also delete what the cluster has created on existing servers.
    """
    if cluster.on_hosts or cluster.state_dir.exists() or cluster.home.exists():
        with cluster_lock(cluster, erase=True), playbook.preloading():
            playbook.preload(cluster, "destroy")
            _run(cluster, "destroy", console, cleans_servers=not keep_servers)
            shared.clear(cluster)
    else:
        erase_state(cluster)


def _run(cluster: Cluster, name: str, console: Console, *, cleans_servers: bool = False) -> None:
    from clusterkit.ops.operations.deploy import existing_servers  # noqa: PLC0415 - while Ansible loads

    with locked_progress(cluster, name, playbook.phases(cluster, name), console) as progress:
        playbook.run(cluster, name, session.base_variables(cluster), progress)
        try:
            if cleans_servers:
                existing_servers.remove(cluster, progress)
        except ClusterkitError as error:
            keep = cluster.command("cluster destroy", "--keep-servers")
            error.next_step += f". To leave the cluster's data on the existing servers instead, run {keep}"
            raise
