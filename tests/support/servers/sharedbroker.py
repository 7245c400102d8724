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
_NAME = "the shared RabbitMQ"
#: The servers that this process has started.
_STARTED: list[subprocess.Popen[bytes]] = []


class SharedBroker:
    """The node in $TEST_RABBITMQ. Creating an instance starts the node, unless it is running."""

    def __init__(self) -> None:
        directory = _directory()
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
            if not running:
                throwaway.write_files(services := entry["service_set"])
                _STARTED.extend(roles.spawn(services, service) for service in services["services"])
            self.version: str = eventually(self._version, what="the shared broker serves", every=0.3)
        for process in processes_of(directory / _HOME):
            with contextlib.suppress(psutil.NoSuchProcess):
                if "beam" in process.name() and "rabbit" in process.cmdline():  # not a command line tool
                    ESSENTIAL[_NAME] = process

    def _version(self) -> str:
        if _STARTED and _STARTED[-1].poll() is not None:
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


def _new_inventory(directory: Path) -> Cluster:
    stop()
    inventory = directory / "shared"
    (inventory / "group_vars").mkdir(parents=True, exist_ok=True)
    shutil.copy(ROOT / "deploy/clusters/local/hosts.yml", inventory)
    ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
    settings = {"celery_app": "none:app", "service_backend": "supervisor", "ports": ports}
    (inventory / "group_vars" / "all.yml").write_text(yaml.safe_dump(settings))
    return load(inventory, directory)


def stop() -> None:
    """Kill the node, and delete its data."""
    ESSENTIAL.pop(_NAME, None)
    if (_directory() / _HOME).exists():
        kill_all(_directory() / _HOME)
        shutil.rmtree(_directory() / _HOME)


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
            stop()
            del os.environ[VARIABLE]


if __name__ == "__main__":
    stop()
