"""Install RabbitMQ and Valkey without root, for a cluster that runs on this machine under supervisord.

A cluster keeps its servers' versions, and so gets no security updates for them until it is recreated. An
upgrade in place would be irreversible.
"""

import contextlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Iterator

from clusterkit.ops.build import conda
from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.records import servers
from clusterkit.ops.state.records.servers import Servers
lazy from clusterkit.ops.inventory.model import Cluster

#: The pinned packages, relative to `resources.KIT`.
LOCK: Final = "requirements/servers.json"
#: Paths that RabbitMQ's start scripts can handle. The preflight check requires the same of a cluster's home.
_PLAIN_PATH: Final = re.compile(r"[\w./+@,=~-]+")


@contextlib.contextmanager
def prefetched(cluster: Cluster) -> Iterator[None]:
    """Download RabbitMQ and Valkey in the background while the ``with`` block runs, to save time later.

    This applies only to a new cluster that runs under supervisord. The download is stopped when the block
    ends. Failures are ignored, because the installation step (`provide`) retries the download.
    """
    packages: dict[str, str] = {}
    if _runs_servers(cluster) and not servers.has_data(cluster):
        with contextlib.suppress(conda.UnavailableError):
            packages = conda.pinned(resources.KIT / LOCK)
    if not packages or conda.is_installed(conda.prefix_of(packages)):
        yield
        return
    command = [sys.executable, "-Pm", conda.__name__, str(resources.KIT / LOCK)]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as download:
        try:
            yield
        finally:
            download.kill()


def provide(cluster: Cluster, report: Callable[[str], None]) -> tuple[str, ...]:
    """Install RabbitMQ and Valkey if the cluster runs under supervisord. Return warnings to show the user.

    A new cluster gets pinned packages from conda-forge. If the download fails, the cluster uses the
    operating system's packages. A cluster that already has data keeps its current server versions. Call this
    function before computing the playbooks' variables, because those contain the servers' paths.

    Raises:
        PreflightError: RabbitMQ or Valkey cannot be installed, or a download has the wrong hash.
    """
    if not _runs_servers(cluster):
        return ()
    if servers.has_data(cluster):
        if not _restore(cluster, report):
            _check_system("this cluster runs the system-wide RabbitMQ and Valkey", "")
        return ()
    try:
        cached(conda.pinned(resources.KIT / LOCK), report).save(cluster)
    except conda.UnavailableError as error:
        reason = f"cannot get RabbitMQ and Valkey from conda-forge ({error})"
        _check_system(reason, f"{conda.RETRY}. Alternatively, ")
        servers.forget(cluster)
        return (f"{reason}. This cluster uses the machine's own packages until it is destroyed.",)
    return ()


def conda_versions(cluster: Cluster) -> dict[str, str]:
    """Return the versions of the conda-forge servers that the cluster runs or would get, by package name."""
    installed = Servers.load(cluster)
    packages = installed.packages if installed else {}
    if _runs_servers(cluster) and not servers.has_data(cluster):
        with contextlib.suppress(conda.UnavailableError):
            packages = conda.pinned(resources.KIT / LOCK)
    versions = dict(Path(path).name.rsplit("-", 2)[:2] for path in packages)
    own = {"rabbitmq-server": cluster.own_broker, "valkey-server": cluster.own_store}
    return {name: versions[name] for name in servers.SYSTEM_PATHS if name in versions and own[name]}


def _runs_servers(cluster: Cluster) -> bool:
    return cluster.service_backend == "supervisor" and (cluster.own_broker or cluster.own_store)


def rabbitmq_paths(cluster: Cluster) -> tuple[str, str]:
    """Return the path of RabbitMQ's start script, and Erlang's directory or "" for the system's Erlang.

    Raises:
        PreflightError: RabbitMQ and Valkey were deleted from the cache and cannot be reinstalled.
    """
    if installed := _restore(cluster, lambda _: None):
        return str(installed.rabbitmq), str(installed.erlang)
    (system,) = servers.SYSTEM_PATHS["rabbitmq-server"]
    server = servers.programs(cluster).get("rabbitmq-server", system)
    epmd = shutil.which("epmd") if server != system else None
    return server, str(Path(epmd).parent) if epmd else ""


def _restore(cluster: Cluster, report: Callable[[str], None]) -> Servers | None:
    """Return the RabbitMQ and Valkey installed from conda-forge, if any. Reinstall them if deleted."""
    installed = Servers.load(cluster)
    if installed and not conda.is_installed(installed.prefix):
        try:
            installed = cached(installed.packages, report)
        except conda.UnavailableError as error:
            raise PreflightError(
                f"RabbitMQ and Valkey are missing from {installed.prefix}, and cannot be reinstalled from"
                f" conda-forge ({error})",
                next_step=conda.RETRY,
            ) from error
        installed.save(cluster)
    return installed


def cached(packages: dict[str, str], report: Callable[[str], None]) -> Servers:
    """Install the conda ``packages`` (path -> hash) into the user's cache, once. Return the servers' paths.

    Raises:
        conda.UnavailableError: the servers cannot be installed, or do not run on this machine.
        PreflightError: a download has the wrong hash.
    """
    installed = Servers(conda.prefix_of(packages), packages)
    if not _PLAIN_PATH.fullmatch(str(installed.prefix)):
        raise conda.UnavailableError(
            f"RabbitMQ cannot start from {installed.prefix}: set XDG_CACHE_HOME to a path without spaces or"
            " special characters"
        )
    conda.install(packages, installed.prefix, report)
    if not _succeeds(installed.valkey, "--version"):  # a file system mounted noexec, or no standard loader
        raise conda.UnavailableError(
            f"{installed.valkey} does not run on this machine; if its file system is mounted noexec,"
            " set XDG_CACHE_HOME to a folder on another file system"
        )
    return installed


def _check_system(reason: str, alternative: str) -> None:
    """Raise `PreflightError` if RabbitMQ or Valkey is not installed system-wide and apt cannot be used.

    ``reason`` starts the error message, and says why system packages are needed. ``alternative`` is another
    fix to suggest first, or "".
    """
    missing = " and ".join(name for name, path in servers.system_programs().items() if not path)
    if missing and not (shutil.which("apt-get") and (os.geteuid() == 0 or _succeeds("sudo", "-n", "true"))):
        raise PreflightError(
            f"{reason}. This machine lacks {missing}, which clusterkit cannot install system-wide"
            " without both apt-get and root (or passwordless sudo)",
            next_step=f"{alternative}install {missing} with the machine's package manager",
        )


def _succeeds(*command: str | Path) -> bool:
    try:
        return not subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, check=False
        ).returncode
    except OSError:
        return False
