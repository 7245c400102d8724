"""Refuse a cluster that is older than 1.0.0rc2, or that still has further apps.

These checks run before a command writes its version to the hosts, after which 1.0.0rc2 would refuse them too.
"""

from __future__ import annotations

import contextlib
import json
from typing import TYPE_CHECKING, Any, Final

from packaging.version import Version

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.sharing import snapshot

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster

OLDEST: Final = "1.0.0rc2"
_OLDEST_COMMIT: Final = "cab4bb20"


class OldClusterError(PreflightError):
    """The cluster was deployed by a clusterkit older than `OLDEST`. Nothing was changed."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(
            f"cluster {cluster.name!r} was deployed by a clusterkit older than {OLDEST},"
            " which this version cannot manage or upgrade",
            next_step=f"upgrade it and its release to {OLDEST} first, which is commit {_OLDEST_COMMIT};"
            " see docs/howto/upgrade.md",
        )


def check_files(cluster: Cluster) -> None:
    """Raise `PreflightError` if the files on this machine are those of an old cluster, or of further apps.

    If the hosts store the deployment state, `check_state` decides instead: this machine's files may be left
    from a cluster that another operator has since replaced.
    """
    if snapshot.stamp(cluster):
        return
    keys = _read(cluster.operator_file)
    # 1.0.0rc1 added the first key, and 1.0.0rc2 removed the second.
    if isinstance(keys, dict) and ("defer_calls_by_name" not in keys or "keep_db_connections" in keys):
        raise OldClusterError(cluster)
    _refuse_old_release(cluster, _read(cluster.state_dir / "releases.json") or [])
    if not cluster.on_hosts:
        _refuse_apps(cluster, [path.name.removeprefix("app-") for path in cluster.home.glob("stores/app-*")])


def check_state(cluster: Cluster, state: snapshot.Snapshot | None) -> None:
    """Raise `PreflightError` if the hosts' ``state`` is that of an old cluster, or lists further apps."""
    if not state:
        return
    if state.releases():
        if Version(state.kit) < Version(OLDEST):
            raise OldClusterError(cluster)
        _refuse_old_release(cluster, json.loads(state.files["releases.json"][0]))
    # A state without a deployed inventory has no apps, and `deployed.load` reports an invalid record.
    with contextlib.suppress(LookupError, TypeError, AttributeError):
        subjects = json.loads(state.files["deployed.json"][0])["versions"]["inventory"]["content"]
        _refuse_apps(cluster, [name.removeprefix("apps.") for name in subjects if name.startswith("apps.")])


def is_old_release(signatures: Mapping[str, object] | None) -> bool:
    """Return whether the release that recorded ``signatures`` has a runtime library older than `OLDEST`."""
    return signatures is not None and "runtime" not in signatures


def _refuse_old_release(cluster: Cluster, history: list[dict[str, Any]]) -> None:
    """Raise `OldClusterError` if hosts still run an old release, as after a rollback with `OLDEST`."""
    complete = [entry for entry in history if entry.get("complete")]
    if complete and is_old_release(complete[-1].get("signatures")):
        raise OldClusterError(cluster)


def _read(path: Path) -> Any:
    try:
        return json.loads(path.read_bytes())
    except (OSError, ValueError):
        return None


def _refuse_apps(cluster: Cluster, names: list[str]) -> None:
    """Raise `PreflightError` if 1.0.0rc2 has deployed the further apps ``names`` on the cluster's servers.

    A deployment would close the firewall to them, and `cluster destroy` would delete their tasks.
    """
    if names:
        raise PreflightError(
            f"nothing was changed; cluster {cluster.name!r} still serves these further apps, but the key"
            " `apps` has been removed:",
            sorted(names),
            next_step=f"move and remove them with {OLDEST}, which is commit {_OLDEST_COMMIT};"
            " see docs/howto/existing-servers.md#several-apps",
        )
