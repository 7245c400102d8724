"""Packs the RabbitMQ that an inventory names for its brokers, instead of the one that their Debian has.

It gets to hosts as a bundle does, and counts there beside the host's own sources of packages.
"""

from __future__ import annotations

import io
import json
import tarfile
from pathlib import Path
from typing import TYPE_CHECKING

from clusterkit.ops.inventory.model import is_apt_source

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster


def pack(cluster: Cluster) -> str:
    """Return the path of the archive with the `rabbitmq_packages` of ``cluster``; empty when it has none."""
    named = cluster.rabbitmq_packages
    if not named:
        return ""
    alone = is_apt_source(named)
    about = json.dumps({"source": named if alone else ""}).encode()
    path = cluster.state_dir / "rabbitmq-packages.tar"
    path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, "w") as tar:
        entry = tarfile.TarInfo("bundle.json")
        entry.size, entry.mode = len(about), 0o644
        tar.addfile(entry, io.BytesIO(about))
        for package in [] if alone else sorted((cluster.root / Path(named).expanduser()).glob("*.deb")):
            tar.add(package, package.name, filter=_readable)
    return str(path)


def _readable(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.mode = 0o644  # apt reads it as a user of its own
    return entry
