"""Drives a real cluster through `make`, on ports and in a directory of its own."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
import yaml
from celery import Celery
from tiers import TIER

from clusterkit.ops.inventory.loader import load
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import session
from clusterkit.ops.remote.management import Broker
from clusterkit.ops.state import drain_marks, identity
from clusterkit.runtime import client
from clusterkit.runtime._config.node_name import logical
from clusterkit.runtime.errors import ClusterkitError, ClusterUnreachableError

ROOT = Path(__file__).resolve().parents[2]
BIN = ROOT / ".venv" / "bin"
#: What `make test` leaves in the environment must not steer the makes that the tests start.
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if name not in {"MAKEFLAGS", "MAKELEVEL", "MFLAGS", "MAKEOVERRIDES", "CLUSTER", "YES", "TEST_TIER"}
}
#: How the name of a worker node's control queue ends.
PIDBOX = ".celery.pidbox"
#: Seconds for whatever has to come. They cost nothing when it comes early, and others may use all cores.
WAIT_TIMEOUT = 300
#: Seconds for a make target, the slowest of which makes a cluster of seven hosts.
MAKE_TIMEOUT = 1_800
#: The number of this test process; each has its own cluster. `test-hosts` runs beside `test-integration`,
#: whose processes are 0 and 1.
PROCESS = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) + 2 * (TIER == "test-hosts")
#: Below the ports of a cluster `local` (24000) that may run from this checkout; each process has its own.
#: TEST_PORT_BASE moves it for a second checkout; a process uses up to 2,000 ports from there.
PORT_BASE = int(os.environ.get("TEST_PORT_BASE", "10000")) + 3_000 * PROCESS


@dataclass
class LocalCluster:
    """A cluster under test and its inventory directory."""

    name: str
    directory: Path
    #: The settings of the last `up`, as they were written; empty when what runs may differ from them.
    deployed: str = ""

    @property
    def variables(self) -> Path:
        return self.directory / "group_vars" / "all.yml"

    @property
    def model(self) -> Cluster:
        return load(str(self.directory), ROOT)

    @property
    def home(self) -> Path:
        return ROOT / ".cluster" / self.name

    def make(
        self, target: str, *variables: str, code: int = 0, timeout: int = MAKE_TIMEOUT
    ) -> subprocess.CompletedProcess[str]:
        """Run a make target on this cluster; fail with all it printed unless it ends with ``code``.

        make itself ends with 2 whatever failed, and names the command's code in its last line.
        """
        command = ["make", target, f"CLUSTER={self.directory}", *variables]
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        said = f"Error {code}" if code else ""
        if bool(done.returncode) != bool(code) or said not in done.stderr:
            pytest.fail(
                f"{' '.join(command)} ended with {done.returncode}\n"
                f"{done.stdout}\n{done.stderr}\n{self.logs()}"
            )
        return done

    def up(self) -> dict[str, Any]:
        """Deploy the inventory; its app may be another one than the running app."""
        result: dict[str, Any] = json.loads(self.make("cluster-up", "JSON=1", "ALLOW_MISSING=1").stdout)
        self.deployed = self.variables.read_text()
        return result

    def ensure_deployed(self, **changes: Any) -> None:
        """Have a healthy cluster with these settings; an `up` takes a minute, so only if it has others."""
        self.settings(**changes)
        if self.variables.read_text() != self.deployed or not (self.serves() and self.status()["healthy"]):
            self.up()

    def serves(self, *, nodes: bool = False) -> bool:
        """Whether the brokers run, and each queue has a consumer; with ``nodes`` each worker node's own, too.

        A status asks hosts, too, and waits for who is silent: whoever waits asks for this first.
        """
        model = drain_marks.without(self.model)
        try:
            with self.broker() as broker:
                brokers, queues = broker.nodes(), broker.queues()
        except ClusterUnreachableError:
            return False
        well = [node.running and not node.memory_alarm and not node.disk_alarm for node in brokers]
        consumed = {name for name, queue in queues.items() if queue.consumers}
        there = {logical(name.removesuffix(PIDBOX)) for name in consumed if name.endswith(PIDBOX)}
        missing = {name for name, _ in model.expected_nodes()} - there if nodes else set()
        return (
            len(brokers) == len(model.group("brokers"))
            and all(well)
            and consumed.issuperset(model.queues)
            and not missing
        )

    def has_memory_alarm(self) -> bool:
        """Whether a broker holds publishers back for want of memory."""
        with self.broker() as broker:
            return any(node.memory_alarm for node in broker.nodes())

    def healthy(self) -> dict[str, Any]:
        """Wait until nothing is wrong, and return the status."""
        problems = ["a broker, a worker node or another consumer is missing"]
        deadline = time.monotonic() + WAIT_TIMEOUT
        while time.monotonic() < deadline:
            if self.serves(nodes=True):
                found = self.status()
                if found["healthy"]:
                    return found
                problems = found["problems"]
            time.sleep(1)
        pytest.fail(f"not healthy within {WAIT_TIMEOUT:g} s: {problems}\n{self.logs()}")

    def status(self) -> dict[str, Any]:
        """What `make cluster-status JSON=1` prints; starting that takes ten times the processor's time."""
        try:
            found = session.status_of(drain_marks.without(self.model)).to_json()
        except ClusterkitError as error:  # such as: it was never brought up
            found = {"healthy": False, "problems": [str(error)], "nodes": [], "services": []}
        result: dict[str, Any] = json.loads(json.dumps(found))
        return result

    def apply_advice(self, wrong: str) -> None:
        """Wait until the status has a problem of these words, and type the last command that it names."""

        def told() -> str:
            return next((problem for problem in self.status()["problems"] if wrong in problem), "")

        problem = eventually(told, what=f"a problem: {wrong}", cluster=self, every=0.5)
        target, variables = re.findall(r"make ([\w-]+) CLUSTER=\S+((?: [A-Z]+=[\w.-]+)*)", problem)[-1]
        self.make(target, *variables.split())

    def running(self, states: str = "RUNNING|STARTING|STOPPING") -> dict[str, int]:
        """The process of each service that has not ended, asked of the supervisor; 0: it is being stopped."""
        supervisorctl = str(self.home / "bin" / "supervisorctl")
        listed = subprocess.run([supervisorctl, "status"], capture_output=True, text=True, check=False).stdout
        lines = re.findall(rf"^(\S+) +(?:{states})(?: +pid (\d+))?", listed, re.MULTILINE)
        return {name: int(pid or 0) for name, pid in lines}

    def pids(self) -> dict[str, int]:
        """The processes that serve, by service; a worker node's by its name without the slot."""
        return {name.partition(".")[0]: pid for name, pid in self.running("RUNNING").items()}

    @contextlib.contextmanager
    def without(self, *services: str) -> Iterator[None]:
        """Have services stopped meanwhile; whatever fails, they run again in the tests that follow."""
        supervisorctl = str(self.home / "bin" / "supervisorctl")
        subprocess.run([supervisorctl, "stop", *services], check=True, capture_output=True)
        try:
            yield
        finally:
            subprocess.run([supervisorctl, "start", *services], check=True, capture_output=True)

    def pid_of(self, service: str) -> int:
        """The process of a service, asked of the supervisor itself: a status of the kit takes seconds.

        Of a worker node, that of the slot that serves.
        """
        supervisorctl = str(self.home / "bin" / "supervisorctl")
        # It ends with 3 when one of the services does not run.
        listed = subprocess.run([supervisorctl, "status"], capture_output=True, text=True, check=False).stdout
        found = re.search(rf"^({service}(\.[b-z])?) +(RUNNING|STARTING)", listed, re.MULTILINE)
        assert found, f"{service} does not run:\n{listed}"
        command = [supervisorctl, "pid", found[1]]
        return int(subprocess.run(command, capture_output=True, text=True, check=True).stdout)

    def running_slot(self, service: str) -> str:
        """The supervisor's name of the one slot of a worker node that runs, after a hand-over if need be."""
        supervisorctl = str(self.home / "bin" / "supervisorctl")

        def running() -> list[str]:
            done = subprocess.run([supervisorctl, "status"], capture_output=True, text=True, check=False)
            found = re.findall(
                rf"^({service}(?:\.[b-z])?) +(?:RUNNING|STARTING|STOPPING)", done.stdout, re.MULTILINE
            )
            return found if len(found) == 1 else []

        return str(eventually(running, what=f"one {service} runs", cluster=self)[0])

    def pool(self, node: str) -> list[psutil.Process]:
        """The processes in which a worker node with the pool prefork runs its tasks."""
        return psutil.Process(self.pid_of(f"worker-{node}")).children()

    def producer(self) -> Celery:
        """A producer of the cluster; it waits for a broker that restarts however long that takes."""
        app = client.connect(path=self.model.state_dir / "client.json", timeout=WAIT_TIMEOUT)
        app.conf.clusterkit_publish_deadline = WAIT_TIMEOUT
        return app

    def broker(self) -> Broker:
        """RabbitMQ's HTTP API as the user monitor; it may take its time to answer."""
        broker = session.monitor(self.model)
        broker._client.timeout = httpx.Timeout(60, connect=5)
        return broker

    def waiting(self, queue: str) -> int:
        """How many messages wait in a queue, as it says itself: what the API counts is up to 5 s old."""
        with transport.connected(self.model) as connection, connection.channel() as channel:
            return int(channel.queue_declare(queue, passive=True).message_count)

    def kill_broker(self) -> None:
        """Kill RabbitMQ; a rabbitmqctl is such a process, too, and younger."""
        beams = []
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                if "beam" in process.name():
                    beams.append(process)
        min(beams, key=psutil.Process.create_time).kill()

    def log_of_schedule(self, entry: str = "") -> str:
        """Return the scheduler's log when it has sent a task, that of ``entry`` if that is given."""
        log = self.home / "log" / "scheduler.log"
        eventually(
            lambda: f"Sending due task {entry}" in log.read_text(errors="replace"),
            what=f"the scheduler sent its task {entry}",
            cluster=self,
            every=1,
        )
        return log.read_text(errors="replace")

    def logs(self, lines: int = 15) -> str:
        """The last lines of every service's log, for a failing test's message."""
        parts = []
        for path in sorted((self.home / "log").glob("*.log")):
            parts += [f"--- {path.name}", *path.read_text(errors="replace").splitlines()[-lines:]]
        return "\n".join(parts)

    def processes(self) -> list[psutil.Process]:
        """Every process that belongs to this cluster, by the mark in its environment."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get("CLUSTERKIT_HOME") == str(self.home):
                    found.append(process)
        return found

    def settings(self, **changes: Any) -> None:
        """Write the inventory's group_vars: what the `local` cluster has, with ``changes``."""
        base = yaml.safe_load((ROOT / "deploy/clusters/local/group_vars/all.yml").read_text())
        merged = {
            **base,
            "home": f".cluster/{self.name}",
            "port_base": PORT_BASE,
            "stop_timeout": 20,
            "drills": True,
            # Each delivery of a task that kills its process costs a new process: 20 would take long.
            "queues": {"default": {}, "cpu": {}, "io": {"delivery_limit": 3}},
            "producers": [{"name": "web", "revoke": True}],
            **changes,
        }
        self.variables.parent.mkdir(parents=True, exist_ok=True)
        self.variables.write_text(yaml.safe_dump(merged, sort_keys=False))

    def run_client(
        self, script: str, *arguments: str, timeout: float = WAIT_TIMEOUT
    ) -> subprocess.CompletedProcess[str]:
        """Run a script of clients/ as a user would."""
        return subprocess.run(
            [BIN / "python", ROOT / "clients" / script, "--cluster", self.name, *arguments],
            cwd=ROOT,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )


def disown(name: str) -> None:
    """Allow an inventory in a new temporary folder to use the state that an interrupted run may have left."""
    (ROOT / ".cluster" / name / identity.INVENTORY_FILE).unlink(missing_ok=True)


def new_cluster(name: str, directory: Path, **settings: Any) -> LocalCluster:
    """Write an inventory directory for a cluster of one host."""
    disown(name)
    cluster = LocalCluster(name, directory / name)
    cluster.directory.mkdir(parents=True)
    shutil.copy(ROOT / "deploy/clusters/local/hosts.yml", cluster.directory)
    cluster.settings(**settings)
    return cluster


@contextlib.contextmanager
def suspended(processes: Iterable[psutil.Process]) -> Iterator[None]:
    """Have the tasks of a pool's processes last until a test has seen what it wants, however late."""
    held = list(processes)
    for process in held:
        process.suspend()
    try:
        yield
    finally:
        for process in held:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.resume()


def eventually(
    condition: Callable[[], Any],
    *,
    what: str,
    within: float = WAIT_TIMEOUT,
    cluster: LocalCluster | None = None,
    every: float = 0.1,
) -> Any:
    """Return ``condition()`` as soon as it is true; fail with the services' logs when it is not in time.

    It is asked for at most half of the time: what it waits for needs the processor, too.
    """
    deadline = time.monotonic() + within
    while (began := time.monotonic()) < deadline:
        if value := condition():
            return value
        time.sleep(max(every, time.monotonic() - began))
    logs = cluster.logs() if cluster else ""
    pytest.fail(f"not within {within:g} s: {what}\n{logs}")
