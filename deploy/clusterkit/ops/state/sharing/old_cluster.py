"""Refuse a cluster that a clusterkit older than 1.0.0rc1 deployed last, or that still has further apps."""

from __future__ import annotations

import contextlib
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
    if not cluster.on_hosts:
        _refuse_apps(cluster, [path.name.removeprefix("app-") for path in cluster.home.glob("stores/app-*")])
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
    if state and "deployed.json" in state.files:
        # A record that lacks the inventory has no apps, and `deployed.load` reports an invalid record.
        with contextlib.suppress(LookupError, TypeError, AttributeError):
            subjects = json.loads(state.files["deployed.json"][0])["versions"]["inventory"]["content"]
            names = [subject.removeprefix("apps.") for subject in subjects if subject.startswith("apps.")]
            _refuse_apps(cluster, names)


def _refuse_apps(cluster: Cluster, names: list[str]) -> None:
    """Raise `PreflightError` if 1.0.0rc2 has deployed the further apps ``names`` on the cluster's servers.

    A deployment would close the firewall to them, and `cluster destroy` would delete their tasks.
    """
    if names:
        raise PreflightError(
            f"nothing was changed; cluster {cluster.name!r} still serves these further apps, but the key"
            " `apps` has been removed:",
            sorted(names),
            next_step="move and remove them with 1.0.0rc2, which is commit cab4bb20;"
            " see docs/howto/existing-servers.md#several-apps",
        )
