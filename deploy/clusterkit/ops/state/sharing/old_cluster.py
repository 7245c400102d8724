"""Refuse a cluster that is too old to upgrade, before a command writes its own version to the hosts."""

import contextlib
import json
from typing import Any, Final
lazy from collections.abc import Mapping

from packaging.version import Version

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.sharing import snapshot
lazy from clusterkit.ops.inventory.model import Cluster

OLDEST: Final = "1.0.0rc3"
_OLDEST_COMMIT: Final = "2f0ffcdd"


class OldClusterError(PreflightError):
    """The cluster runs a release that a clusterkit older than `OLDEST` built. Nothing was changed."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(
            f"cluster {cluster.name!r} was deployed by a clusterkit older than {OLDEST},"
            " which this version cannot manage or upgrade",
            next_step=f"upgrade it and its release to {OLDEST} first, which is commit {_OLDEST_COMMIT};"
            " see docs/howto/upgrade.md",
        )


def is_old_release(signatures: Mapping[str, Any] | None) -> bool:
    """Return whether the release that recorded ``signatures`` has a runtime library older than `OLDEST`."""
    return signatures is not None and Version(signatures.get("runtime", "0")) < Version(OLDEST)


def check_files(cluster: Cluster) -> None:
    """Raise `OldClusterError` if the files on this machine are those of an old cluster.

    If the hosts store the deployment state, `check_state` decides instead: this machine's files may be left
    from a cluster that another operator has since replaced.
    """
    if not snapshot.stamp(cluster):
        with contextlib.suppress(OSError, ValueError):  # the record's reader reports damage
            _check(cluster, (cluster.state_dir / "releases.json").read_text(encoding="utf-8"))


def check_state(cluster: Cluster, state: snapshot.Snapshot | None) -> None:
    """Raise `OldClusterError` if the hosts' ``state`` is that of an old cluster."""
    if state and state.releases():
        _check(cluster, state.files["releases.json"][0])


def _check(cluster: Cluster, releases: str) -> None:
    complete = [entry for entry in json.loads(releases) if entry.get("complete")]
    if complete and is_old_release(complete[-1].get("signatures", {})):
        raise OldClusterError(cluster)
