"""The saved progress of a takeover, which replaces a cluster's CA and all of its passwords."""

import json
from typing import Final

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.sharing import shared
lazy from clusterkit.ops.inventory.model import Cluster

GUIDE: Final = "docs/howto/backup.md#take-over-a-cluster"
_FILE: Final = "takeover.json"


def save(cluster: Cluster, ca: str = "") -> None:
    """Record that a takeover (the replacement of the CA and all passwords) is in progress.

    Pass the new CA certificate ``ca`` (PEM) once no service accepts the old secrets.
    """
    write_private(cluster.state_dir / _FILE, json.dumps({"ca": ca}).encode())
    shared.push(cluster)


def installed_ca(cluster: Cluster) -> str:
    """Return the new CA certificate (PEM) that an unfinished `cluster takeover` has installed, or ""."""
    path = cluster.state_dir / _FILE
    return str(json.loads(path.read_bytes())["ca"]) if path.exists() else ""


def finish(cluster: Cluster) -> None:
    """Mark `cluster takeover` as finished: all services now use the new CA and passwords."""
    (cluster.state_dir / _FILE).unlink()
    shared.push(cluster)


def refuse(cluster: Cluster) -> None:
    """Raise `PreflightError` if `cluster takeover`, which replaces the CA and passwords, is unfinished."""
    if (cluster.state_dir / _FILE).exists():
        raise PreflightError(
            f"the takeover of cluster {cluster.name!r} (replacing its CA and passwords) is unfinished, and"
            " its services may be stopped",
            next_step=f"finish it with {cluster.command('cluster takeover')}",
        )
