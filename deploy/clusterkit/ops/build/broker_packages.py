"""Build the archive from which broker hosts install a newer RabbitMQ than Debian provides.

The archive holds either .deb files or an extra apt source, depending on the `rabbitmq_packages` setting.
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
    """Archive the packages or apt source in `rabbitmq_packages`. Return the archive's path; "" if unset."""
    source = cluster.rabbitmq_packages
    if not source:
        return ""
    is_repository = is_apt_source(source)
    series = {"rabbitmq-server": cluster.rabbitmq_series} if cluster.rabbitmq_series else {}
    metadata = json.dumps({"source": source if is_repository else "", "series": series}).encode()
    path = cluster.state_dir / "rabbitmq-packages.tar"
    path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, "w") as tar:
        entry = tarfile.TarInfo("bundle.json")
        entry.size, entry.mode = len(metadata), 0o644
        tar.addfile(entry, io.BytesIO(metadata))
        for package in (
            [] if is_repository else sorted((cluster.root / Path(source).expanduser()).glob("*.deb"))
        ):
            tar.add(package, package.name, filter=_readable)
    return str(path)


def _readable(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.mode = 0o644  # apt reads packages as the user _apt
    return entry
