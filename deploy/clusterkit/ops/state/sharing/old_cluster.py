"""Refuse a cluster that clusterkit 0.5 or earlier deployed last."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.sharing import snapshot

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

_VERSIONS: Final = ("0.1.", "0.2.", "0.3.", "0.4.", "0.5.")


class OldClusterError(PreflightError):
    """The cluster was deployed by clusterkit 0.5 or earlier. Nothing was changed."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(
            f"cluster {cluster.name!r} was deployed by clusterkit 0.5 or earlier,"
            " which this version cannot manage or upgrade",
            next_step="upgrade it to clusterkit 0.6.0 first, with that version's upgrade guide",
        )


def check_files(cluster: Cluster) -> None:
    """Raise `OldClusterError` if the cluster file on this machine has no format version.

    If the hosts store the deployment state, `check_state` decides instead: this machine's files may be left
    from a cluster that another operator has since replaced.
    """
    try:
        content = json.loads(cluster.operator_file.read_bytes())
    except (OSError, ValueError):
        return
    if isinstance(content, dict) and "format" not in content and not snapshot.stamp(cluster):
        raise OldClusterError(cluster)


def check_state(cluster: Cluster, state: snapshot.Snapshot | None) -> None:
    """Raise `OldClusterError` if the hosts' ``state`` lists a release and is from an old version."""
    if state and state.kit.startswith(_VERSIONS) and state.releases():
        raise OldClusterError(cluster)
