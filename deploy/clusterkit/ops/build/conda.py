"""Install pinned conda-forge packages into a per-user cache.

`python -m clusterkit.ops.build.conda LOCK` installs a lock file, which `make requirements` writes.
Installing reads only the lock file, so it needs neither a package index nor a dependency solver.
"""

import asyncio
import contextlib
import fcntl
import hashlib
import json
import os
import platform
import shutil
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Iterator, Mapping

lazy import httpx
lazy import rattler
lazy from rattler.exceptions import InstallerError

from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import PreflightError

#: The environment variable with the URL of a mirror of the channel.
MIRROR: Final = "CLUSTERKIT_CONDA_MIRROR"
RETRY: Final = f"if a download failed, check the network or set {MIRROR} to a mirror of conda-forge"
_CHANNEL: Final = "conda-forge"
#: `uname -m` -> conda's name of the platform.
PLATFORMS: Final = frozendict({"x86_64": "linux-64", "aarch64": "linux-aarch64"})
#: The oldest glibc that the pinned packages must support: that of RHEL 8 and Debian 10.
_GLIBC: Final = "2.28"
#: Seconds. A short connect timeout makes the fallback quick; a caching proxy may be slow to respond.
_TIMEOUT, _CONNECT_TIMEOUT = 60, 10
_DOWNLOADS: Final = 4
#: Written last: an environment without this file was interrupted.
_COMPLETE: Final = ".complete"
#: The plugins that are kept: RabbitMQ's own, and the management plugin with its dependencies.
_PLUGINS: Final = ("rabbitmq_prelaunch", "rabbitmq_management", "rabbitmq_web_dispatch")


class UnavailableError(Exception):
    """The packages cannot be downloaded or installed on this machine."""


def pinned(lock: Path) -> dict[str, str]:
    """Return the packages that ``lock`` pins for this platform. Keys are URL paths; values are hashes.

    Raises:
        UnavailableError: the lock has no packages for this processor or C library.
    """
    machine, (library, version) = platform.machine(), platform.libc_ver()
    packages: dict[str, str] | None = json.loads(lock.read_bytes()).get(PLATFORMS.get(machine))
    if not packages:
        raise UnavailableError(
            f"no packages are pinned for {machine}, this machine's CPU architecture,"
            f" in the conda-forge lock file {lock.name}"
        )
    if library != "glibc" or _numbers(version) < _numbers(_GLIBC):
        raise UnavailableError(
            f"the conda-forge packages need glibc {_GLIBC} or later, which this machine does not have"
        )
    return packages


def _numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")[:2]]


def cache() -> Path:
    """Return clusterkit's directory in the user's cache."""
    folder = Path(os.environ.get("XDG_CACHE_HOME", ""))
    # The XDG specification says to ignore a relative path.
    return (folder if folder.is_absolute() else Path.home() / ".cache") / "clusterkit"


@contextlib.contextmanager
def locked(entry: Path) -> Iterator[None]:
    """Hold an exclusive lock on an ``entry`` of the cache, which need not exist. May raise `OSError`."""
    entry.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with entry.with_name(f"{entry.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def prefix_of(packages: Mapping[str, str]) -> Path:
    """Return the directory in the user's cache where ``packages`` are installed."""
    digest = hashlib.sha256(json.dumps([packages, _PLUGINS], sort_keys=True).encode()).hexdigest()
    return cache() / f"servers-{digest[:12]}"


def is_installed(prefix: Path) -> bool:
    """Return whether an installation into ``prefix`` has finished."""
    return (prefix / _COMPLETE).exists()


def install(packages: Mapping[str, str], prefix: Path, report: Callable[[str], None]) -> None:
    """Install ``packages`` into ``prefix`` unless already installed. ``report`` gets progress messages.

    Concurrent calls wait for the first call. An interrupted installation is deleted and started again.

    Raises:
        UnavailableError: a download failed, or the cache is not writable.
        PreflightError: a download does not have its pinned hash; nothing was unpacked.
    """
    if is_installed(prefix):
        return
    report(f"downloading the servers from {_CHANNEL}")
    work = prefix.with_suffix(".partial")
    try:
        with locked(prefix):
            if is_installed(prefix):
                return
            for leftover in (prefix, work):
                shutil.rmtree(leftover, ignore_errors=True)
            work.mkdir()
            try:
                archives = download(packages, work)
                report("unpacking the servers")
                asyncio.run(_link(archives, prefix, work))
            finally:
                shutil.rmtree(work, ignore_errors=True)
            _remove_unused_plugins(prefix)
            durable.flush_tree(prefix)
            durable.write(prefix / _COMPLETE, b"")
    except OSError as error:
        raise UnavailableError(f"cannot install conda packages into {prefix.parent}: {error}") from error


def _remove_unused_plugins(prefix: Path) -> None:
    """Delete the plugins that no cluster enables. RabbitMQ loads their code and schemas at every start."""
    for plugin in prefix.glob("lib/rabbitmq/plugins/rabbitmq_*/"):
        if not plugin.name.startswith(_PLUGINS):
            shutil.rmtree(plugin)


def _channel() -> str:
    return (os.environ.get(MIRROR) or rattler.Channel(_CHANNEL).base_url).rstrip("/")


def download(packages: Mapping[str, str], folder: Path) -> dict[Path, str]:
    """Download ``packages`` (URL path -> SHA-256) into ``folder``. Return the SHA-256 of each file by path.

    Raise `UnavailableError` if a download fails, and `PreflightError` if a hash does not match.
    """
    # rattler's downloader unpacks an archive before checking its hash, and has no connect timeout.
    channel = _channel()
    try:
        # The default context trusts the system's CAs and SSL_CERT_FILE; httpx reads the proxy variables.
        with (
            httpx.Client(
                base_url=channel,
                verify=ssl.create_default_context(),
                timeout=httpx.Timeout(_TIMEOUT, connect=_CONNECT_TIMEOUT),
                follow_redirects=True,
            ) as client,
            ThreadPoolExecutor(_DOWNLOADS) as pool,
        ):
            fetch = partial(_download, client, folder)
            # Download the first one alone, so that an unreachable channel costs only one timeout.
            first, *others = packages.items()
            return dict([fetch(first), *pool.map(fetch, others)])
    # httpx raises the last two for a proxy variable with a scheme that it does not support, such as SOCKS.
    except (httpx.HTTPError, httpx.InvalidURL, ImportError, ValueError) as error:
        raise UnavailableError(
            f"a conda package download failed: {str(error) or type(error).__name__}"
        ) from error


def _download(client: httpx.Client, folder: Path, package: tuple[str, str]) -> tuple[Path, str]:
    path, expected = package
    target, digest = folder / Path(path).name, hashlib.sha256()
    with client.stream("GET", path) as response, target.open("wb") as file:
        if not response.is_success:
            raise UnavailableError(
                f"the download of conda package {path} failed with HTTP {response.status_code}"
            )
        for chunk in response.iter_bytes():
            digest.update(chunk)
            file.write(chunk)
    if digest.hexdigest() != expected:
        raise PreflightError(
            f"{path} from {_CHANNEL} has the SHA-256 {digest.hexdigest()}, not the pinned {expected};"
            " nothing was installed",
            next_step=f"check the proxy or the mirror ({MIRROR}), then run the command again",
        )
    return target, expected


async def _link(archives: Mapping[Path, str], prefix: Path, work: Path) -> None:
    """Unpack ``archives`` into ``prefix``, and rewrite the paths embedded in their files to ``prefix``."""
    records = []
    for archive, digest in archives.items():
        name, version, build = archive.name.removesuffix(".conda").removesuffix(".tar.bz2").rsplit("-", 2)
        package = rattler.PackageRecord(
            name, version, rattler.BuildString(build), 0, "noarch", sha256=bytes.fromhex(digest)
        )
        records.append(rattler.RepoDataRecord(package, archive.name, archive.as_uri(), work.as_uri()))
    try:
        await rattler.install(
            records, prefix, cache_dir=work / "unpacked", execute_link_scripts=False, show_progress=False
        )
    except InstallerError as error:
        raise UnavailableError(f"cannot install conda packages into {prefix.parent}: {error}") from error


if __name__ == "__main__":
    wanted = pinned(Path(sys.argv[1]))
    install(wanted, prefix_of(wanted), lambda _: None)
