"""One RabbitMQ node for all processes of a test run, configured as on a local cluster.

The first test that needs the node starts it, in the directory $TEST_RABBITMQ. If the user has set that
variable, the node keeps running for later runs, until this file is run as a script.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import yaml

from clusterkit.ops.config.roles import rabbitmq
from clusterkit.ops.inventory.loader import load
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.operations.deploy import throwaway
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.monitor.rabbitmq_api import ERRORS, HttpApi
from tests.support.harness import ESSENTIAL, ROOT, WAIT_TIMEOUT, eventually, kill_all, processes_of
from tests.support.playbooks import roles
from tests.support.servers import testservers
from tests.support.servers.ports import free_ports

VARIABLE = "TEST_RABBITMQ"
PORTS = ("amqp", "distribution", "management", "epmd")
_HOME = ".cluster/shared"
#: The servers that this process has started.
_STARTED: list[subprocess.Popen[bytes]] = []


class SharedBroker:
    """The node in ``directory`` or $TEST_RABBITMQ. Creating an instance starts it, unless it is running."""

    def __init__(self, directory: Path | None = None) -> None:
        self._directory = directory = directory or _directory()
        self._server: subprocess.Popen[bytes] | None = None
        with roles.locked(directory):
            running = len(processes_of(directory / _HOME)) > 1  # more than epmd
            #: The inventory of the node itself.
            self.model = load(directory / "shared", directory) if running else _new_inventory(directory)
            programs = testservers.programs()
            erlang = Path(shutil.which("epmd", path=programs.path) or "epmd").parent
            paths = str(programs.rabbitmq / "rabbitmq-server"), str(erlang)
            (entry,) = rabbitmq.entries(self.model, secrets.of(self.model), None, *paths).values()
            login = entry["member"]
            #: The HTTP API, as an administrator.
            self.api = HttpApi(login["url"], login["username"], login["password"], timeout=WAIT_TIMEOUT)
            self._services = entry["service_set"]
            if not running:
                throwaway.write_files(self._services)
                self._start()
            self.version = self._wait()

    def processes(self) -> list[psutil.Process]:
        return processes_of(self._directory / _HOME)

    def _start(self) -> None:
        _STARTED.extend(roles.spawn(self._services, service) for service in self._services["services"])
        self._server = _STARTED[-1]

    def _wait(self) -> str:
        """Wait until the node serves, and return its version."""
        version: str = eventually(self._version, what="the broker serves", every=0.3)
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                if "beam" in process.name() and "rabbit" in process.cmdline():  # not a command line tool
                    ESSENTIAL[_name(self._directory)] = process
        return version

    @contextlib.contextmanager
    def killed(self) -> Iterator[None]:
        """Send SIGKILL to a `private` node. After the block, start it again with its data."""
        assert self._directory != _directory(), "other tests are using the shared broker"
        _kill(self._directory)
        try:
            yield
        finally:
            self._start()
            self._wait()

    def _version(self) -> str:
        if self._server and self._server.poll() is not None:
            raise AssertionError((self.model.home / "log" / "rabbitmq.log").read_text()[-3_000:])
        try:
            socket.create_connection(("127.0.0.1", self.model.ports.amqp)).close()
            return str(self.api.request("GET", "overview")["rabbitmq_version"])
        except ERRORS:
            return ""


@atexit.register
def _disown() -> None:
    """Keep `Popen` from warning that the servers outlive this process: other processes still use them."""
    for server in _STARTED:
        server.returncode = 0


def _directory() -> Path:
    return Path(os.environ[VARIABLE]).resolve()


def _name(directory: Path) -> str:
    return f"the RabbitMQ in {directory}"


def _new_inventory(directory: Path) -> Cluster:
    stop(directory)
    inventory = directory / "shared"
    (inventory / "group_vars").mkdir(parents=True, exist_ok=True)
    shutil.copy(ROOT / "deploy/clusters/local/hosts.yml", inventory)
    ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
    settings = {"celery_app": "none:app", "service_backend": "supervisor", "ports": ports}
    (inventory / "group_vars" / "all.yml").write_text(yaml.safe_dump(settings))
    return load(inventory, directory)


def _kill(directory: Path) -> None:
    ESSENTIAL.pop(_name(directory), None)
    kill_all(directory / _HOME)


def stop(directory: Path) -> None:
    """Kill the node in ``directory``, and delete its data."""
    if (directory / _HOME).exists():
        _kill(directory)
        shutil.rmtree(directory / _HOME)


@contextlib.contextmanager
def private(directory: Path) -> Iterator[SharedBroker]:
    """Provide another node in ``directory``, which no other test uses and which may be killed."""
    try:
        yield SharedBroker(directory)
    finally:
        stop(directory)


@contextlib.contextmanager
def for_this_run() -> Iterator[None]:
    """Set $TEST_RABBITMQ, and stop the node after the block. Do neither if the variable is already set."""
    if os.environ.get(VARIABLE):
        yield
        return
    with tempfile.TemporaryDirectory(prefix="clusterkit-broker-") as os.environ[VARIABLE]:
        try:
            yield
        finally:
            stop(_directory())
            del os.environ[VARIABLE]


if __name__ == "__main__":
    stop(_directory())
