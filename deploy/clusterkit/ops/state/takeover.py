"""The saved progress of a takeover, which replaces a cluster's CA and all of its passwords."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state import shared
from clusterkit.ops.state.vault import write_private

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

GUIDE: Final = "docs/howto/takeover.md"
_FILE: Final = "takeover.json"


def save(cluster: Cluster, ca: str = "") -> None:
    """Record an unfinished takeover. Pass the new ``ca`` (PEM) once no service accepts the old secrets."""
    write_private(cluster.state_dir / _FILE, json.dumps({"ca": ca}).encode())
    shared.push(cluster)


def installed_ca(cluster: Cluster) -> str:
    """Return the CA certificate that an unfinished takeover has passed to `save`, or ""."""
    path = cluster.state_dir / _FILE
    return str(json.loads(path.read_bytes())["ca"]) if path.exists() else ""


def finish(cluster: Cluster) -> None:
    """Record that all services have the new secrets."""
    (cluster.state_dir / _FILE).unlink()
    shared.push(cluster)


def refuse(cluster: Cluster) -> None:
    """Raise `PreflightError` if a takeover is unfinished."""
    if (cluster.state_dir / _FILE).exists():
        raise PreflightError(
            f"the takeover of cluster {cluster.name!r} is unfinished, and its services may be stopped",
            next_step=f"finish it with {cluster.make('cluster-takeover')}",
        )
