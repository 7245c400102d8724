"""Runs a real cluster through `make`, with its own ports and directory."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
import time
import xmlrpc.client
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
import yaml
from celery import Celery
from supervisor.xmlrpc import SupervisorTransport

from clusterkit.ops.health import checks
from clusterkit.ops.inventory.loader import load
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import session
from clusterkit.ops.remote.management import Broker
from clusterkit.ops.state import identity
from clusterkit.ops.state.records import configurations, drain_marks
from clusterkit.runtime import client
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.errors import ClusterkitError, ClusterUnreachableError
from tests.support.commands import forkserver
from tests.support.commands.maketargets import MAKE
from tests.support.suite import tiers

ROOT = Path(__file__).resolve().parents[2]
#: The apps of one module each. Workers and tests import them as top-level modules.
APP_MODULES = ROOT / "tests/apps/modules"
#: Variables with which Python processes lack /proc and the calls that only Linux has.
NOT_LINUX = {"PYTHONPATH": str(ROOT / "tests/support/commands/notlinux")}
BIN = ROOT / ".venv" / "bin"
#: The environment without the variables set by `make test`, which would affect nested `make` calls.
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if name not in {"MAKEFLAGS", "MAKELEVEL", "MFLAGS", "MAKEOVERRIDES", "CLUSTER", "YES", "TEST_TIER"}
}
#: The pins in TEST_VERSIONS. They apply to the deployed apps and to this process, but not to `make` commands.
VERSIONS = ENVIRONMENT.pop("TEST_VERSIONS", "").split()
if VERSIONS:
    ENVIRONMENT.pop("PYTHONPATH", None)  # set by tests/run.py
#: Suffix of the name of a worker node's control queue.
PIDBOX = ".celery.pidbox"
#: Default timeout in seconds. It is generous because the machine may be busy; a passing test returns early.
#: The tests of `make test` get 60 (tiers.py).
WAIT_TIMEOUT = int(os.environ.get("TEST_WAIT_TIMEOUT", "300"))
#: Timeout in seconds for a make target. The slowest one deploys a cluster of seven hosts.
MAKE_TIMEOUT = 1_800
#: The number of this test process; each has its own cluster. `test-hosts` runs in parallel with
#: `test-integration`, whose processes are 0 to 2.
PROCESS = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
if tiers.current() == "test-hosts":
    PROCESS += 3
#: First port of this process, which uses up to 2,000. They stay below the ports of the `local` cluster
#: (24000). Set TEST_PORT_BASE to run tests in a second checkout.
PORT_BASE = int(os.environ.get("TEST_PORT_BASE", "10000")) + 3_000 * PROCESS
#: The servers that no test may stop, by name. Once one has exited, no wait can succeed.
ESSENTIAL: dict[str, psutil.Process] = {}


@dataclass
class LocalCluster:
    """A cluster under test and its inventory directory."""

    name: str
    directory: Path
    #: The group_vars text of the last `up`; empty if the running cluster may differ from it.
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

    @property
    def release_bin(self) -> Path:
        """The directory of `python` and `celery` in the environment of the current release."""
        return (self.home / "releases" / "current").resolve() / "venv" / "bin"

    def make(
        self, target: str, *variables: str, code: int = 0, timeout: int = MAKE_TIMEOUT
    ) -> subprocess.CompletedProcess[str]:
        """Run a make target on this cluster; fail with its output unless the command exits with ``code``.

        make itself exits with 2 on any failure, and prints the command's exit code in its last line.
        """
        command = [*MAKE, target, f"CLUSTER={self.directory}", *variables]
        # `up --full` must change nothing even with another hash seed, which forks share.
        forked = "FULL=1" not in variables
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=forkserver.environment(ENVIRONMENT) if forked else ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        expected_error = f"Error {code}" if code else ""
        if bool(done.returncode) != bool(code) or expected_error not in done.stderr:
            pytest.fail(
                f"{' '.join(command)} exited with {done.returncode}\n"
                f"{done.stdout}\n{done.stderr}\n{self.logs()}"
            )
        return done

    def remove_leftovers(self) -> None:
        """Destroy what an interrupted run may have left of a cluster with this name."""
        if self.home.exists():
            self.make("cluster-destroy", "YES=1")

    def up(self) -> dict[str, Any]:
        """Deploy the inventory, even if its app lacks tasks of the running app."""
        result: dict[str, Any] = json.loads(self.make("cluster-up", "JSON=1", "ALLOW_MISSING=1").stdout)
        self.deployed = self.variables.read_text()
        return result

    def plan(self, *, differs: bool = True) -> set[str]:
        """Return the planned changes as "action kind name". Fail unless the exit code matches ``differs``."""
        found = json.loads(self.make("cluster-plan", "JSON=1", code=17 if differs else 0).stdout)
        return {f"{change['action']} {change['kind']} {change['name']}" for change in found["changes"]}

    def ensure_deployed(self, **changes: Any) -> None:
        """Deploy these settings, unless the cluster is already healthy with them: a deploy takes a minute."""
        self.settings(**changes)
        if self.variables.read_text() != self.deployed or not (self.serves() and self.status()["healthy"]):
            self.up()
            self.assert_installed(VERSIONS)

    def assert_installed(self, pins: Iterable[str]) -> None:
        """Assert that the current release has these versions, each given as ``name==version``."""
        for pin in pins:
            metadata = f"lib/*/site-packages/{pin.replace('==', '-')}.dist-info"
            assert list((self.home / "releases/current/venv").glob(metadata)), f"{pin} is not installed"

    def serves(self, *, nodes: bool = False) -> bool:
        """Return whether all brokers run without alarms and every queue has a consumer.

        With ``nodes``, each worker node's control queue must have a consumer too. Poll this before `status`,
        which also queries the hosts and waits for unresponsive ones.
        """
        model = drain_marks.without(self.model)
        try:
            broker = self.broker()
            brokers, queues = broker.nodes(), broker.queues()
        except ClusterUnreachableError:
            return False
        healthy = [node.running and not node.memory_alarm and not node.disk_alarm for node in brokers]
        consumed = {name for name, queue in queues.items() if queue.consumers}
        connected = {logical(name.removesuffix(PIDBOX)) for name in consumed if name.endswith(PIDBOX)}
        missing = {name for name, _ in model.expected_nodes()} - connected if nodes else set()
        return (
            (len(brokers) == len(model.group("brokers")) or not model.own_broker)
            and all(healthy)
            and consumed.issuperset(model.served_queues)
            and not missing
        )

    def has_memory_alarm(self) -> bool:
        """Return whether a broker blocks publishers because of a memory alarm."""
        return any(node.memory_alarm for node in self.broker().nodes())

    def healthy(self) -> dict[str, Any]:
        """Wait until the cluster is healthy, and return its status."""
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
        """Return the output of `clusterkit cluster status --json`, in-process: a tenth of the CPU time."""
        try:
            found = checks.status_of(configurations.as_deployed(drain_marks.without(self.model))).to_json()
        except ClusterkitError as error:  # for example, the cluster was never deployed
            found = {"healthy": False, "problems": [str(error)], "nodes": [], "services": []}
        result: dict[str, Any] = json.loads(json.dumps(found))
        return result

    def wait_for_problems(self, *texts: str, absent: str = "") -> None:
        """Wait until the status has had a problem with each of ``texts``, and has none with ``absent``."""
        missing, ends = set(texts), time.monotonic() + WAIT_TIMEOUT
        for deadline in itertools.count(0, 5):  # the status waits that long, which a busy machine may need
            status = checks.status_of(drain_marks.without(self.model), deadline=deadline)
            problems = "\n".join(status.problems)
            missing = {text for text in missing if text not in problems}
            if not (missing or status.unknown or (absent and absent in problems)):
                return
            assert time.monotonic() < ends, f"missing: {missing}, unwanted: {absent!r}\n{problems}"
            time.sleep(1)

    def apply_advice(self, wrong: str) -> None:
        """Wait for a status problem that contains ``wrong``, then run the last command it suggests."""

        def find_problem() -> str:
            return next((problem for problem in self.status()["problems"] if wrong in problem), "")

        problem = eventually(find_problem, what=f"a problem: {wrong}", cluster=self, every=0.5)
        advised = re.findall(r"\bclusterkit ((?:[\w.-]+ )+?)--cluster ", problem)[-1]
        command = [str(BIN / "clusterkit"), *advised.split(), "--cluster", str(self.directory)]
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=forkserver.environment(ENVIRONMENT),
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}\n{self.logs()}"

    def _programs(self, states: str) -> list[dict[str, Any]]:
        """Return supervisord's record of each service in ``states``, or none if supervisord is not running.

        Uses XML-RPC, because tests poll this and each `supervisorctl` starts an interpreter.
        """
        options = (self.home / "supervisor" / "supervisord.conf").read_text()
        (url,) = re.findall(r"^serverurl = (.+)", options, re.MULTILINE)
        over_socket = SupervisorTransport(None, None, url.replace("%%", "%"))
        try:
            with xmlrpc.client.ServerProxy("http://localhost", over_socket) as server:
                found: Any = server.supervisor.getAllProcessInfo()
        except ConnectionError, FileNotFoundError:
            return []
        return [item for item in found if item["statename"] in states.split("|")]

    def running(self, states: str = "RUNNING|STARTING|STOPPING") -> dict[str, int]:
        """Return service name -> pid for the services in ``states``; 0 for one that is STOPPING."""
        programs = self._programs(states)
        return {
            program["name"]: 0 if program["statename"] == "STOPPING" else program["pid"]
            for program in programs
        }

    def pids(self) -> dict[str, int]:
        """Return service name -> pid, without the slot suffix of worker nodes.

        A node that serves counts as STARTING for its first 3 s, which may outlast the deployment.
        """
        return {
            program["name"].partition(".")[0]: program["pid"]
            for program in self._programs("RUNNING|STARTING")
        }

    @contextlib.contextmanager
    def without(self, *services: str) -> Iterator[None]:
        """Stop ``services`` for the duration of the block, and start them again even if the test fails."""
        supervisorctl = str(self.home / "bin" / "supervisorctl")
        subprocess.run([supervisorctl, "stop", *services], check=True, capture_output=True)
        try:
            yield
        finally:
            subprocess.run([supervisorctl, "start", *services], check=True, capture_output=True)

    def pid_of(self, service: str) -> int:
        """Return the pid of a service; for a worker node, that of its active slot."""
        programs = self._programs("RUNNING|STARTING")
        found = [
            program["pid"]
            for program in programs
            if service in {program["name"], program["name"].partition(".")[0]}
        ]
        assert found, f"{service} does not run, only {[program['name'] for program in programs]}"
        return int(found[0])

    def running_slot(self, service: str) -> str:
        """Return the supervisor's name for a worker node's active slot, waiting for a handover to finish."""

        def only_slot() -> str:
            found = [name for name in self.running() if name.partition(".")[0] == service]
            return found[0] if len(found) == 1 else ""

        return str(eventually(only_slot, what=f"one {service} runs", cluster=self))

    def pool(self, node: str) -> list[psutil.Process]:
        """Return the pool processes of a prefork worker node."""
        return psutil.Process(self.pid_of(f"worker-{node}")).children()

    def producer(self) -> Celery:
        """Return a producer app whose timeouts are long enough to outlast a broker restart."""
        app = client.connect(path=self.model.state_dir / "client.json", timeout=WAIT_TIMEOUT)
        app.conf.clusterkit_publish_deadline = WAIT_TIMEOUT
        return app

    def broker(self) -> Broker:
        """Return a client of RabbitMQ's HTTP API for the user `monitor`, with a 60 s timeout."""
        broker = session.monitor(self.model)
        broker.timeout = 60
        return broker

    def administrator(self) -> Broker:
        """Like `broker`, but for the user `operator`. The default of 5 s is too short on a busy machine."""
        broker = session.administrator(self.model)
        broker.timeout = WAIT_TIMEOUT
        return broker

    def waiting(self, queue: str) -> int:
        """Return the number of ready messages in a queue. Uses AMQP: the HTTP API lags by up to 5 s."""
        with transport.connected(self.model) as connection, connection.channel() as channel:
            return int(channel.queue_declare(queue, passive=True).message_count)

    def take(self, queue: str, at_least: int) -> list[Any]:
        """Remove all messages from a queue that has no consumer, and return them. Wait for ``at_least``."""
        found: list[Any] = []
        with transport.connected(self.model) as connection, connection.channel() as channel:

            def ready() -> int:
                return int(channel.queue_declare(queue, passive=True).message_count)

            eventually(lambda: ready() >= at_least, what=f"{at_least} messages are in {queue}")
            count = ready()
            channel.basic_consume(queue, no_ack=True, callback=found.append)
            while len(found) < count:
                connection.drain_events(timeout=WAIT_TIMEOUT)
        return found

    @contextlib.contextmanager
    def memory_alarm(self) -> Iterator[None]:
        """Make the broker block publishers for the duration of the block."""
        change = "vm_memory_monitor:set_vm_memory_high_watermark"
        normal = self.evaluate(
            f"Old = vm_memory_monitor:get_vm_memory_high_watermark(), {change}({{absolute, 1000000}}), Old."
        )
        try:
            eventually(self.has_memory_alarm, what="there is an alarm", every=1)
            yield
        finally:
            self.evaluate(f"{change}({normal}).")
            eventually(lambda: not self.has_memory_alarm(), what="the alarm is over", every=1)

    def evaluate(self, code: str) -> str:
        """Run Erlang code in the broker, and return its result."""
        command = [str(self.home / "bin" / "rabbitmqctl"), "--quiet", "eval", code]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()

    def kill_broker(self) -> None:
        """Kill RabbitMQ, which is the oldest Erlang process; a newer one may be a rabbitmqctl."""
        beams = []
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                if "beam" in process.name():
                    beams.append(process)
        min(beams, key=psutil.Process.create_time).kill()

    def log_of_schedule(self, entry: str = "") -> str:
        """Wait until the scheduler has sent a task (that of ``entry``, if given), and return its log."""
        log = self.home / "log" / "scheduler.log"
        eventually(
            lambda: f"Sending due task {entry}" in log.read_text(errors="replace"),
            what=f"the scheduler sent its task {entry}",
            cluster=self,
            every=1,
        )
        return log.read_text(errors="replace")

    def logs(self, lines: int = 15) -> str:
        """Return the last lines of every service's log, for a failure message."""
        parts = []
        for path in sorted((self.home / "log").glob("*.log")):
            parts += [f"--- {path.name}", *path.read_text(errors="replace").splitlines()[-lines:]]
        return "\n".join(parts)

    def processes(self) -> list[psutil.Process]:
        """Return all processes of this cluster."""
        return processes_of(self.home)

    def command_lines(self) -> dict[psutil.Process, list[str]]:
        """Return the arguments of `processes`, except for those that exit meanwhile."""
        found = {}
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                found[process] = process.cmdline()
        return found

    def settings(self, **changes: Any) -> None:
        """Write the inventory's group_vars: the settings of the `local` cluster, updated with ``changes``."""
        base = yaml.safe_load((ROOT / "deploy/clusters/local/group_vars/all.yml").read_text())
        merged = {
            **base,
            "home": f".cluster/{self.name}",
            "port_base": PORT_BASE,
            "stop_timeout": 20,
            "drills": True,
            # A task that kills its process costs a new process per delivery; the default of 20 is too slow.
            "queues": {"default": {}, "cpu": {}, "io": {"delivery_limit": 3}},
            "producers": [{"name": "web", "revoke": True, "inspect": True}],
            **({"dependency_overrides": VERSIONS} if VERSIONS else {}),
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
    """Suspend ``processes`` for the duration of the block, so that their tasks cannot finish early."""
    held = list(processes)
    for process in held:
        process.suspend()
    try:
        yield
    finally:
        for process in held:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.resume()


def kill(processes: Iterable[psutil.Process]) -> None:
    """Send SIGKILL to ``processes``. Some may be gone by then: a pool process exits with its parent."""
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def processes_of(home: Path) -> list[psutil.Process]:
    """Return all processes of a cluster, identified by CLUSTERKIT_HOME in their environment."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.environ().get("CLUSTERKIT_HOME") == str(home):
                found.append(process)
    return found


def kill_all(home: Path) -> None:
    """Kill all processes of a cluster, including those that they start meanwhile."""

    def none_left() -> bool:
        kill(found := processes_of(home))
        return not found

    eventually(none_left, what=f"the processes of {home} have exited")


def http_get(url: str, auth: tuple[str, str] | None) -> httpx.Response:
    """GET an `http://` URL. With `verify`, httpx would spend 0.1 s of CPU time on loading the CAs."""
    return httpx.get(url, auth=auth, timeout=WAIT_TIMEOUT, trust_env=False, verify=False)  # noqa: S501


def printed_lines(command: list[str], variables: dict[str, str], folder: Path | None = None) -> list[str]:
    """Run ``command`` in ``folder`` with only these ``variables``, and return its lines. It must succeed."""
    done = subprocess.run(
        command, cwd=folder, env=variables, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


def eventually(  # noqa: PLR0913 - all but the first are keywords
    condition: Callable[[], Any],
    *,
    what: str,
    within: float = WAIT_TIMEOUT,
    cluster: LocalCluster | None = None,
    every: float = 0.1,
    needs: Collection[subprocess.Popen[Any]] = (),
) -> Any:
    """Poll ``condition`` and return its first true value; on timeout, fail with the services' logs.

    Fail at once if one of the processes in ``needs``, or an `ESSENTIAL` one, has exited. A slow condition is
    polled less often, which leaves CPU time for the cluster.
    """
    deadline, reason = time.monotonic() + within, f"not within {within:g} s"
    while (started := time.monotonic()) < deadline:
        exited = _exited(needs)  # first, because a process may fulfil the condition and then exit
        if value := condition():
            return value
        if exited:
            reason = f"{', '.join(exited)} exited before this happened"
            break
        took = time.monotonic() - started
        time.sleep(max(every, min(3 * took, took + 2)))
    logs = cluster.logs() if cluster else ""
    pytest.fail(f"{reason}: {what}\n{logs}")


def _exited(needs: Iterable[subprocess.Popen[Any]]) -> list[str]:
    """Return the names of the processes in ``needs`` and `ESSENTIAL` that have exited."""
    names = [str(process.args) for process in needs if process.poll() is not None]
    for name, process in ESSENTIAL.copy().items():
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                continue
        names.append(name)
    return names
