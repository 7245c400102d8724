"""Build the archive from which broker hosts install a newer RabbitMQ than Debian provides.

The archive holds either .deb files or an extra apt source, depending on the `rabbitmq_packages` setting.
"""

import io
import json
import tarfile
from pathlib import Path
from typing import Any, Final

from clusterkit.ops.config import broker_versions
from clusterkit.ops.inventory.model import UPSTREAM, Cluster, is_apt_source

# For `upstream`. From RabbitMQ's guides of 2026-08, "Installing on Debian and Ubuntu" and "Signatures".
URL: Final = "https://deb1.rabbitmq.com"
KEY: Final = {
    "url": "https://www.rabbitmq.com/rabbitmq-release-signing-key.asc",
    "fingerprint": "0A9AF2115F4687BD29803A206B73A36E6026DFCA",
}
#: The repositories for each release and processor. There is no Erlang for Arm, and Debian 13 uses its own.
PLATFORMS: Final = frozendict(
    {
        "bookworm x86_64": ("rabbitmq-erlang/debian/bookworm", "rabbitmq-server/debian/bookworm"),
        "trixie x86_64": ("rabbitmq-server/debian/trixie",),
        "noble x86_64": ("rabbitmq-erlang/ubuntu/noble", "rabbitmq-server/ubuntu/noble"),
    }
)


def pack(cluster: Cluster) -> str:
    """Archive the packages or apt source in `rabbitmq_packages`. Return the archive's path; "" if unset."""
    source = cluster.rabbitmq_packages
    if not source:
        return ""
    is_repository = is_apt_source(source)
    series = cluster.rabbitmq_series
    about: dict[str, Any] = {"source": source if is_repository else ""}
    if source == UPSTREAM:
        about["key"] = KEY
        about["platforms"] = {
            platform: [f"{URL}/{path} {platform.split()[0]} main" for path in paths]
            for platform, paths in PLATFORMS.items()
        }
        series = series or ".".join(map(str, broker_versions.NEWEST_TESTED))
    metadata = json.dumps({**about, "series": {"rabbitmq-server": series} if series else {}}).encode()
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
