"""Refuse a cluster that a clusterkit older than 1.0.0rc1 deployed last."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.sharing import snapshot

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster


class OldClusterError(PreflightError):
    """The cluster was deployed by a clusterkit older than 1.0.0rc1. Nothing was changed."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(
            f"cluster {cluster.name!r} was deployed by a clusterkit older than 1.0.0rc1,"
            " which this version cannot manage or upgrade",
            next_step="upgrade it to 1.0.0rc1 first, which is commit 86e4d13a; see docs/howto/upgrade.md",
        )


def check_files(cluster: Cluster) -> None:
    """Raise `OldClusterError` if the cluster file on this machine lacks a key that 1.0.0rc1 added.

    If the hosts store the deployment state, `check_state` decides instead: this machine's files may be left
    from a cluster that another operator has since replaced.
    """
    try:
        content = json.loads(cluster.operator_file.read_bytes())
    except (OSError, ValueError):
        return
    if isinstance(content, dict) and "defer_calls_by_name" not in content and not snapshot.stamp(cluster):
        raise OldClusterError(cluster)


def check_state(cluster: Cluster, state: snapshot.Snapshot | None) -> None:
    """Raise `OldClusterError` if the hosts' ``state`` lists a release and is from an old version."""
    if state and state.kit.startswith("0.") and state.releases():
        raise OldClusterError(cluster)
