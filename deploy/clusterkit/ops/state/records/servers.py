"""The record of which RabbitMQ and Valkey installations a single-machine cluster runs.

If the servers come from conda-forge, the cluster's data directory contains `servers.json`. Without that file,
the cluster runs the servers that the operating system's package manager installed.
"""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.credentials.vault import write_private
lazy from clusterkit.ops.inventory.model import Cluster

_FILE: Final = "servers.json"
#: Where distributions install each server, by the name of its package; the first path that exists is used.
SYSTEM_PATHS: Final = {
    "rabbitmq-server": ("/usr/lib/rabbitmq/bin/rabbitmq-server",),
    "valkey-server": ("/usr/bin/valkey-server", "/usr/bin/redis-server"),
}


@dataclass(frozen=True)
class Servers:
    """A conda environment with RabbitMQ, Erlang and Valkey."""

    prefix: Path
    packages: dict[str, str]
    """Path in the channel (`linux-64/NAME-VERSION-BUILD.conda`) -> SHA-256 in hex."""

    @property
    def rabbitmq(self) -> Path:
        """RabbitMQ's start script; the command line tools are beside it."""
        # Not the wrappers in bin/, which change into a data directory inside the environment.
        return self.prefix / "lib/rabbitmq/sbin/rabbitmq-server"

    @property
    def erlang(self) -> Path:
        """The directory of `erl`, `escript` and `epmd`."""
        return self.prefix / "lib/erlang/bin"

    @property
    def valkey(self) -> Path:
        """The path of `valkey-server`. `valkey-cli` is in the same directory."""
        return self.prefix / "bin/valkey-server"

    @classmethod
    def load(cls, cluster: Cluster) -> Self | None:
        """Return the conda environment that provides the cluster's RabbitMQ and Valkey, if there is one.

        Raises:
            PreflightError: `servers.json` in the cluster's data directory cannot be read.
        """
        if cluster.service_backend != "supervisor":
            return None
        path = cluster.home / _FILE
        try:
            content = json.loads(path.read_text(encoding="utf-8"))
            return cls(Path(content["prefix"]), dict(content["packages"]))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise PreflightError(
                f"cannot read {path}, which records where RabbitMQ and Valkey are installed: {error}",
                next_step="fix the file's permissions or JSON, or restore it from a backup. As a last resort,"
                f" delete the cluster and its data with {cluster.command('cluster destroy')}",
            ) from error

    def save(self, cluster: Cluster) -> None:
        """Record in `servers.json` that ``cluster`` runs RabbitMQ and Valkey from this conda environment.

        Raises:
            PreflightError: the cluster's data directory is not writable.
        """
        content = json.dumps({"prefix": str(self.prefix), "packages": self.packages}, indent=1)
        try:
            cluster.home.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_private(cluster.home / _FILE, content.encode())
        except OSError as error:
            raise PreflightError(
                f"cannot write to {cluster.home}: {error.strerror}",
                next_step="change `home` in the inventory",
            ) from error


def forget(cluster: Cluster) -> None:
    """Delete the record of conda-forge servers, so that the cluster uses the system's packages."""
    (cluster.home / _FILE).unlink(missing_ok=True)


def has_data(cluster: Cluster) -> bool:
    """Return whether a single-machine cluster already has a RabbitMQ or Valkey data directory."""
    return any((cluster.home / name).exists() for name in ("rabbitmq", "valkey"))


def system_programs() -> dict[str, str]:
    """Return the paths of the system-wide RabbitMQ and Valkey servers by package name; "" if missing."""
    return {
        name: next(filter(None, map(shutil.which, [*paths, *(Path(path).name for path in paths)])), "")
        for name, paths in SYSTEM_PATHS.items()
    }


def programs(cluster: Cluster) -> dict[str, str]:
    """Return the paths of the RabbitMQ and Valkey executables that ``cluster`` runs, by package name.

    Return {} for a cluster on remote hosts or in Docker Compose.
    """
    if servers := Servers.load(cluster):
        return {"rabbitmq-server": str(servers.rabbitmq), "valkey-server": str(servers.valkey)}
    private = cluster.service_backend == "supervisor"
    return {name: path for name, path in system_programs().items() if path} if private else {}
