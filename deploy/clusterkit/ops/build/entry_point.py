"""Check which features a release built by an older clusterkit supports, for example before a rollback."""

from __future__ import annotations

import tarfile
import zipfile
from typing import TYPE_CHECKING

from clusterkit.ops.build.wheels import RUNTIME_NAMES
from clusterkit.ops.common.errors import ReleaseError

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster


def is_in(state_dir: Path, release_id: str) -> bool:
    """Return whether a release includes `clusterkit.runtime.entry`, which older clusterkit versions lack.

    This inspects the release's build archive under ``state_dir``. Without an archive, assume True.
    """
    return _has(state_dir, release_id, "entry.py")


def has_watchdog(state_dir: Path, release_id: str) -> bool:
    """Return whether a release's workers send watchdog notifications. Without an archive, assume True."""
    return _has(state_dir, release_id, "base/watchdog.py")


def _has(state_dir: Path, release_id: str, module: str) -> bool:
    for archive in (state_dir / "builds").glob(f"{release_id}-cp*.tar"):
        with tarfile.open(archive) as tar:
            for member in tar:
                name = member.name.partition("-")[0].replace("_", "-")
                if name in RUNTIME_NAMES and (file := tar.extractfile(member)):
                    with zipfile.ZipFile(file) as wheel:
                        return f"clusterkit/runtime/{module}" in wheel.namelist()
    return True


def check_keys(cluster: Cluster, release_id: str) -> None:
    """Raise `ReleaseError` if the release was built by a clusterkit too old for the inventory's settings.

    The settings checked are `serializers`, `result_backend: app`, `beat_scheduler: app` and `pool: asyncio`.
    """
    used = {
        "serializers": bool(cluster.serializers),
        "result_backend": cluster.result_backend == "app",
        "beat_scheduler": cluster.beat_scheduler == "app",
    }
    keys = ", ".join(key for key, is_set in used.items() if is_set)
    has_pool = any(node.pool == "asyncio" for node in cluster.worker_nodes)
    if has_pool and not _has(cluster.state_dir, release_id, "base/asyncio_pool.py"):
        raise ReleaseError(
            f"release {release_id} was built by a clusterkit version that has no asyncio pool",
            next_step=f"rebuild the release: run {cluster.make('cluster-release')} with APP_SOURCE= set to"
            " the release's source code; or change the pool in the inventory",
        )
    if keys and not is_in(cluster.state_dir, release_id):
        raise ReleaseError(
            f"release {release_id} was built by a clusterkit version that does not support {keys}",
            next_step=f"rebuild the release: run {cluster.make('cluster-release')} with APP_SOURCE= set to"
            f" the release's source code; or remove {keys} from the inventory",
        )
