"""The benchmark cluster: one broker for all systems, and helpers that run workers on it."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import secrets
import subprocess
import sys
import time
import xmlrpc.client
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NoReturn

import kombu
import psutil
from amqp.exceptions import NotFound
from benchwork.marks import DIRECTORY, Marks
from supervisor.xmlrpc import SupervisorTransport

from clusterkit.ops.config import topology
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.remote import session
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from tests.benchmarks.processes import Measured, MeasureError, in_turn, running
from tests.support.commands.maketargets import MAKE

ROOT: Final = Path(__file__).resolve().parents[2]
_APP: Final = Path(__file__).parent / "app"
#: The virtual host and user of the other systems. A cluster's virtual host has the cluster's name, which
#: cannot contain a dot.
_PEERS: Final = "other.systems"
#: Timeout in seconds for a queue to reach its expected length, and for tasks to run.
_SETTLED_WITHIN, _DONE_WITHIN = 20.0, 120.0


@dataclass(frozen=True)
class Place:
    """A queue. ``peers`` selects the other systems' virtual host instead of clusterkit's."""

    queue: str
    peers: bool = True


class Scene:
    """The running benchmark cluster. ``cores`` is the number of worker processes per system."""

    def __init__(self, cluster: Cluster, peers_url: str) -> None:
        self.cores = len(os.sched_getaffinity(0))
        self.directory = cluster.home / "bench"
        self.log = self.directory / "log"
        self.directory.mkdir(exist_ok=True)
        operator = ClusterFile.load(str(cluster.operator_file))
        self._operator_url = operator.broker_url
        self._peers_url = peers_url
        socket = cluster.home / "supervisor" / "supervisor.sock"
        transport = SupervisorTransport(None, None, f"unix://{socket}")
        self._supervisor: Any = xmlrpc.client.ServerProxy("http://localhost", transport).supervisor
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("BENCH_")},
            "PYTHONPATH": str(_APP),
            "BENCH_BROKER": peers_url,
            DIRECTORY: str(self.directory),
            CONFIG_VARIABLE: str(cluster.state_dir / "client.json"),
        }

    def quiet(self) -> None:
        """Stop all services except the broker and the result store."""
        for service in self._services("worker-.*|scheduler|flower"):
            with contextlib.suppress(xmlrpc.client.Fault):  # not running
                self._supervisor.stopProcess(service)

    def _services(self, pattern: str) -> list[str]:
        names = [info["name"] for info in self._supervisor.getAllProcessInfo()]
        return [name for name in names if re.fullmatch(pattern, name)]

    def _process(self, service: str) -> psutil.Process:
        return psutil.Process(self._supervisor.getProcessInfo(service)["pid"])

    @property
    def broker(self) -> list[psutil.Process]:
        """The broker and the result store."""
        return [self._process("rabbitmq"), self._process("valkey")]

    @contextlib.contextmanager
    def nodes(self, *names: str) -> Iterator[list[psutil.Process]]:
        """Run the named clusterkit worker nodes, as deployed, for the duration of the block."""
        services = [service for name in names for service in self._services(rf"worker-{name}(\.[b-z])?")]
        try:
            for service in services:
                self._supervisor.startProcess(service, False)
            yield [self._process(service) for service in services]
        finally:
            for service in services:
                with contextlib.suppress(xmlrpc.client.Fault):
                    self._supervisor.stopProcess(service)

    @contextlib.contextmanager
    def processes(self, *commands: Sequence[str], **environment: str) -> Iterator[list[psutil.Process]]:
        """Run commands from the checkout's virtual environment for the duration of the block."""
        each = [_command(*command) for command in commands]
        with running(each, [{**self.environment, **environment}] * len(each), self.log) as started:
            yield started

    def measure(
        self,
        *command: str,
        workers: Sequence[psutil.Process] = (),
        itself: str = "",
        environment: Mapping[str, str] | None = None,
    ) -> Measured:
        """Run a `benchwork` module, and measure the CPU time of the broker and ``workers`` while it runs."""
        watched = {"broker": self.broker, "workers": workers}
        return in_turn(
            _command("python", "-m", *command),
            {**self.environment, **(environment or {})},
            watched,
            self.log,
            itself,
        )

    def marks(self, count: int) -> Marks:
        """Reset the record of which tasks ran, for tasks numbered 0 to ``count`` - 1."""
        return Marks.new(self.directory, count)

    def purge(self, place: Place) -> None:
        """Delete all messages in a queue."""
        with self._channel(place) as channel, contextlib.suppress(NotFound):
            channel.queue_purge(place.queue)

    def ready(self, place: Place) -> int:
        """Return the number of ready messages in a queue."""
        with self._channel(place) as channel:
            return int(channel.queue_declare(place.queue, passive=True).message_count)

    @contextlib.contextmanager
    def _channel(self, place: Place) -> Iterator[Any]:
        with kombu.Connection(self._peers_url if place.peers else self._operator_url) as connection:
            yield connection.channel()

    def lost(self, what: str) -> NoReturn:
        """Raise `MeasureError` with ``what``, the reason why the measurement is invalid."""
        raise MeasureError(what)

    def all_ran(self, marks: Marks, least: int) -> None:
        """Wait until ``least`` tasks have run.

        Raises:
            MeasureError: The tasks did not run within two minutes.
        """
        deadline = time.monotonic() + _DONE_WITHIN
        while marks.done() < least:
            if time.monotonic() > deadline:
                raise MeasureError(f"{marks.done()} of {marks.count} tasks ran; see {self.log}")
            time.sleep(max(0.002, marks.count / 5e6))  # checking a million marks takes 1 ms

    def holds(self, place: Place, count: int) -> None:
        """Wait until a queue holds exactly ``count`` messages.

        Raises:
            MeasureError: The count was still different after 20 s.
        """
        deadline = time.monotonic() + _SETTLED_WITHIN
        while (there := self.ready(place)) != count:
            if time.monotonic() > deadline:
                raise MeasureError(f"queue {place.queue} has {there} messages, expected {count}")
            time.sleep(0.1)


def _command(name: str, *arguments: str) -> list[str]:
    return [str(Path(sys.executable).parent / name), *arguments]


@contextlib.contextmanager
def opened(directory: Path) -> Iterator[Scene]:
    """Start the cluster in ``directory`` with only its broker and result store, and stop it afterwards."""
    _make("cluster-up", directory)
    try:
        cluster = loader.load(str(directory), ROOT)
        scene = Scene(cluster, _peers(cluster))
        scene.quiet()
        # In production the dead-letter notifier is already running and idle. Here each node would start it
        # again, and its imports would occupy a core during the measurement. Holding its lock prevents that.
        with (cluster.home / "worker" / "cluster.json").open(encoding="utf-8") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield scene
    finally:
        _make("cluster-down", directory)


def _make(target: str, directory: Path) -> None:
    environment = {
        name: value
        for name, value in os.environ.items()
        if name not in {"MAKEFLAGS", "MAKELEVEL", "MFLAGS", "MAKEOVERRIDES", "CLUSTER"}
    }
    command = [*MAKE, target, f"CLUSTER={directory}"]
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=1_800, check=False
    )
    if done.returncode:
        raise MeasureError(f"{' '.join(command)} failed:\n{done.stdout}\n{done.stderr}")


def _peers(cluster: Cluster) -> str:
    """Create a virtual host and a user for the other systems, and return their broker URL."""
    password = secrets.token_hex(16)
    user = {
        "name": _PEERS,
        "password_hash": topology.password_hash(_PEERS, password),
        "hashing_algorithm": "rabbit_password_hashing_sha256",
        "tags": ["monitoring"],
    }
    everything = {"configure": ".*", "write": ".*", "read": ".*"}
    session.administrator(cluster).add_definitions(
        {
            "vhosts": [{"name": _PEERS}],
            "users": [user],
            "permissions": [{"user": _PEERS, "vhost": _PEERS, **everything}],
        }
    )
    return f"amqp://{_PEERS}:{password}@127.0.0.1:{cluster.ports.amqp}/{_PEERS}"
