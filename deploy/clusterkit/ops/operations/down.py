"""Stop or destroy a cluster."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state import keystore, shared
from clusterkit.ops.state.lock import cluster_lock, locked_progress

if TYPE_CHECKING:
    from rich.console import Console

    from clusterkit.ops.inventory.model import Cluster


def down(cluster: Cluster, console: Console) -> None:
    """Stop all services and keep their data."""
    _run(cluster, "down", console)


def destroy(cluster: Cluster, console: Console) -> None:
    """Stop all services and delete the cluster's files, including its messages and secrets."""
    if cluster.on_hosts or cluster.state_dir.exists() or cluster.home.exists():
        with cluster_lock(cluster):
            _run(cluster, "destroy", console)
            shared.clear(cluster)
    if not cluster.on_hosts:  # the playbook removes the home on hosts, but here Ansible was working in it
        shutil.rmtree(cluster.home, ignore_errors=True)
    keystore.path_of(cluster).unlink(missing_ok=True)  # before its password
    shutil.rmtree(cluster.state_dir, ignore_errors=True)


def _run(cluster: Cluster, name: str, console: Console) -> None:
    with locked_progress(cluster, name, playbook.phases(cluster, name), console) as progress:
        playbook.run(cluster, name, session.base_variables(cluster), progress)
