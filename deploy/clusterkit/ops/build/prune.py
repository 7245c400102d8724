"""Delete old release archives, and the wheels that only they need, from a cluster's state directory."""

import json
from typing import Final
lazy from collections.abc import Sequence
lazy from pathlib import Path

from clusterkit.ops.state.sharing import layer
from clusterkit.ops.state.sharing.archives import KEEP_DEPLOYED

#: The number of newest builds to keep, deployed or not, so that a retry need not build again.
_KEEP_BUILT: Final = 2


def prune(builds: Path, deployed: Sequence[str], built: str) -> None:
    """Delete old release archives, and the cache entries that refer to them, from the folder ``builds``.

    The most recently deployed and built releases are kept. ``deployed`` lists the ids of the deployed
    releases, oldest first. ``built`` is the id of the release that is about to be deployed.
    """
    by_age = sorted(builds.glob("*-cp*.tar"), key=lambda archive: archive.stat().st_mtime_ns)
    archives = {archive: archive.name.partition("-cp")[0] for archive in by_age}
    kept = _last(deployed, KEEP_DEPLOYED) | _last([*archives.values(), built], _KEEP_BUILT)
    for archive, release_id in archives.items():
        if release_id not in kept:
            archive.unlink()
    for key in (*builds.glob("sources-*.json"), *builds.glob("requirements-*.json")):
        if json.loads(key.read_text())["release"] not in kept:
            key.unlink()
    layer.prune(builds, lambda: builds.glob("*-cp*.tar"))


def _last(ids: Sequence[str], count: int) -> set[str]:
    return set(list(dict.fromkeys(reversed(ids)))[:count])
