"""A RabbitMQ and a Valkey on this machine, configured like a cluster's, that last for one command."""

import contextlib
import os
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Iterator

from clusterkit.ops.build import servers
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import topology
from clusterkit.ops.config.roles import rabbitmq, valkey
from clusterkit.ops.inventory.app_variables import SYSTEM_PATH
from clusterkit.ops.inventory.model.cluster import GROUPS, Host
from clusterkit.ops.inventory.model.ports import PORT_OFFSETS, Ports
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.monitor.rabbitmq_api import ERRORS, HttpApi
lazy from clusterkit.ops.config.roles.shapes import Service, ServiceSet
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.secrets import Secrets

HOST: Final = "localhost"
POLL_INTERVAL: Final = 0.1
_ADDRESS: Final = "127.0.0.1"
#: Seconds for the servers to start, and again for the broker to declare the queues.
_TIMEOUT: Final = 300
#: Runs a command, and kills its process group when standard input closes: even if this process is killed.
_TETHER: Final = 'exec 3<&0; ( (read -r _ <&3; kill -KILL 0) & ); exec "$@" </dev/null 3<&-'
_STATIC: Final = "to check the app without starting it, pass --static"


class Process:
    """A running ``service`` of ``cluster``. As under supervisord, it gets none of the shell's settings."""

    def __init__(self, cluster: Cluster, service: Service) -> None:
        self._log = cluster.home / f"{service['name']}.log"
        variables = {name: os.environ[name] for name in ("HOME", "USER", "LOGNAME") if name in os.environ}
        variables |= {
            "PATH": SYSTEM_PATH,
            "LANG": "C.UTF-8",
            "CLUSTERKIT_HOME": str(cluster.home),
        }
        with self._log.open("ab") as log:
            self.child = subprocess.Popen(
                ["/bin/sh", "-c", _TETHER, "sh", *shlex.split(service["command"])],
                cwd=service["working_directory"],
                env=variables | service.get("environment", {}) | service.get("secret_environment", {}),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def output(self) -> str:
        """Return what the process has printed so far."""
        return self._log.read_text(encoding="utf-8", errors="replace")

    def close(self) -> None:
        """Kill the process and its children, so that none of the app's shutdown code runs."""
        with self.child, contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)


def write_files(services: ServiceSet) -> None:
    """Create the directories and files of a service set."""
    for directory in (services["log_directory"], *(entry["path"] for entry in services["directories"])):
        Path(directory).mkdir(parents=True, exist_ok=True)
    for file in services["files"]:
        Path(file["path"]).write_text(file["content"], encoding="utf-8")
        Path(file["path"]).chmod(int(file.get("mode", "0600"), 8))


@contextlib.contextmanager
def copy_of(source: Cluster) -> Iterator[Cluster]:
    """Yield ``source`` as a local cluster in a temporary folder, with no address or file of ``source``."""
    if sys.platform != "linux":
        raise PreflightError("throwaway servers need Linux", next_step=_STATIC)
    with (
        tempfile.TemporaryDirectory(prefix="clusterkit-check-", ignore_cleanup_errors=True) as folder,
        reserved_ports() as ports,
    ):
        changes = {
            **dict.fromkeys(("root", "directory", "home"), Path(folder)),
            **dict.fromkeys(("broker_url", "result_url", "traces"), ""),
            **dict.fromkeys(("skipped", "writable"), ()),
            # These suit the cluster's hosts, not this machine.
            "rabbitmq_settings": {},
            "valkey_settings": {},
            "rabbitmq_plugins": (),
            "existing": None,
            "service_backend": "supervisor",
            "bind_address": _ADDRESS,
            "ports": Ports(**ports),
            "members": dict.fromkeys(GROUPS, (HOST,)),
            "hosts": {HOST: Host(name=HOST, groups=GROUPS, address=_ADDRESS)},
            "client_certificates": "none",
            "log_format": "text",
            "log_level": "INFO",
            "worker_nodes": tuple(
                node.model_copy(update={"hosts": (HOST,), "concurrency": 1, "writable": ()})
                for node in source.worker_nodes
            ),
        }
        yield source.model_copy(update=changes)


@contextlib.contextmanager
def serving(cluster: Cluster, secrets: Secrets, report: Callable[[str], None]) -> Iterator[None]:
    """Run the servers of ``cluster``, which `copy_of` has returned, with its users and queues.

    Raises:
        PreflightError: a server cannot be installed, or does not start.
    """
    servers.provide(cluster, report)
    broker = rabbitmq.entries(cluster, secrets, None, *servers.rabbitmq_paths(cluster))[HOST]
    login = broker["member"]
    api = HttpApi(login["url"], login["username"], login["password"], timeout=_TIMEOUT)
    with contextlib.ExitStack() as stack:
        processes: list[Process] = []
        for entry in (valkey.entries(cluster, secrets, None)[HOST], broker):
            write_files(entry["service_set"])
            processes += (
                stack.enter_context(contextlib.closing(Process(cluster, service)))
                for service in entry["service_set"]["services"]
            )
        deadline = time.monotonic() + _TIMEOUT
        while problem := _declare(cluster, secrets, api):
            exited = [process for process in processes if process.child.poll() is not None]
            if exited or time.monotonic() > deadline:
                lines = (exited or processes)[-1].output().splitlines()[-15:]
                raise PreflightError(f"a throwaway server did not start: {problem}", lines, next_step=_STATIC)
            time.sleep(POLL_INTERVAL)
        yield


def _declare(cluster: Cluster, secrets: Secrets, api: HttpApi) -> str:
    """Import the broker's definitions if both servers listen. Return the error, or ""."""
    try:
        for port in (cluster.ports.amqp, cluster.ports.results):
            socket.create_connection((_ADDRESS, port)).close()
        version = api.request("GET", "overview")["rabbitmq_version"]
        api.request("POST", "definitions", fitted(topology.definitions(cluster, secrets), version))
    except ERRORS as error:
        return repr(error)
    return ""


@contextlib.contextmanager
def reserved_ports() -> Iterator[dict[str, int]]:
    """Reserve free ports for a temporary cluster, and yield them as ``{name: port}``.

    Each stays bound during the block, so the kernel gives it to no other socket. A server can still listen
    on it, because nothing else does, and both sockets allow the reuse of their address.
    """
    with contextlib.ExitStack() as stack:
        markers = {name: stack.enter_context(socket.socket()) for name in PORT_OFFSETS}
        for marker in markers.values():
            marker.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            marker.bind(("127.0.0.1", 0))
        yield {name: marker.getsockname()[1] for name, marker in markers.items()}
