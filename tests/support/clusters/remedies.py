"""Inject a fault, and follow the remedy that the status gives for it. tests/README.md has the procedure."""

from __future__ import annotations

import contextlib
import getpass
import os
import signal
import socket
import subprocess
import uuid
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import psutil

from clusterkit.ops.config.topology import EXCHANGE
from clusterkit.ops.health import checks, status
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import replies, session
from clusterkit.ops.state.records import drain_marks, releases
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.queues import REVOKES
from clusterkit.runtime.contract.schedule_keys import LOCK
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from tests.support.commands import forkserver
from tests.support.harness import (
    BIN,
    ENVIRONMENT,
    MAKE_TIMEOUT,
    PIDBOX,
    ROOT,
    WAIT_TIMEOUT,
    LocalCluster,
    eventually,
    kill,
    suspended,
)
from tests.support.inputs import recordedfacts

Fault = Callable[[Any], contextlib.AbstractContextManager[object]]
#: An entry's ID -> the fault that causes it on a local cluster.
FAULTS: dict[str, Fault] = {}
#: Settings with a queue that is quick to fill.
SMALL = {"queues": {"default": {}, "cpu": {"max_length": 5}, "io": {"delivery_limit": 3}}}


def fault(table: dict[str, Fault]) -> Callable[[Callable[[Any], Iterator[None]]], Fault]:
    """Add a generator, which is named after an entry and yields while its fault exists, to ``table``."""
    return lambda inject: table.setdefault(
        inject.__name__.replace("_", "-"), contextlib.contextmanager(inject)
    )


def _environment() -> dict[str, str]:
    return ENVIRONMENT | {"PATH": f"{BIN}:{ENVIRONMENT['PATH']}"}


def follow(cluster: LocalCluster, name: str, inject: Fault) -> None:
    """Require that the entry ``name`` is the first finding, and that its command restores health."""
    seen: list[Any] = []

    def first_finding() -> dict[str, Any] | None:
        with mock.patch.object(status.catalogue, "diagnose", wraps=status.catalogue.diagnose) as diagnose:
            findings = checks.status_of(drain_marks.without(cluster.model), deadline=5).to_json()["findings"]
        seen[:] = diagnose.call_args.args[0], findings
        print([(finding["id"], finding["subject"]) for finding in findings])  # noqa: T201 - shown for a failure
        # An earlier fault can leave a remark for an hour, such as a kill by the watchdog.
        findings = [each for each in findings if each["id"] == name or each["severity"] != "remark"]
        return findings[0] if findings and findings[0]["id"] == name else None

    with inject(cluster):
        finding = eventually(first_finding, what=f"{name} is the first finding", cluster=cluster, every=1)
        done = subprocess.run(
            finding["remedy"]["arguments"],
            cwd=ROOT,
            env=forkserver.environment(_environment()),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        assert done.returncode == 0, f"{done.args}\n{done.stdout}\n{done.stderr}\n{cluster.logs()}"
        assert name not in [finding["id"] for finding in cluster.healthy()["findings"]]
    if os.environ.get("TEST_RECORD"):
        operator = f"{getpass.getuser()}@{socket.gethostname()}"
        neutral = {str(cluster.directory): "test", str(ROOT): "/project", operator: "ops@control"}
        recordedfacts.write(name, seen[0], neutral)


def _supervisorctl(cluster: LocalCluster, *arguments: str) -> None:
    subprocess.run([cluster.home / "bin" / "supervisorctl", *arguments], check=True, capture_output=True)


@contextlib.contextmanager
def _channel(cluster: LocalCluster) -> Iterator[Any]:
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        yield channel


def _io_node(cluster: LocalCluster) -> str:
    def find() -> str:
        return next((name for name in replies.listeners(cluster.model) if name.startswith("io")), "")

    return str(eventually(find, what="the node listens", cluster=cluster))


def _kill(cluster: LocalCluster, command: str, when: Callable[[], object], *, gently: bool = False) -> None:
    """Start `clusterkit cluster COMMAND`, and kill it like a cancelled CI job, or ``gently`` by Ctrl-C."""
    arguments = [BIN / "clusterkit", "cluster", command, "--cluster", cluster.directory]
    cluster.deployed = ""
    with subprocess.Popen(arguments, cwd=ROOT, env=ENVIRONMENT, start_new_session=True) as process:
        try:
            eventually(when, what=f"{command} is under way", cluster=cluster, every=0.02, needs=[process])
            if gently:
                os.killpg(process.pid, signal.SIGINT)
                process.wait(MAKE_TIMEOUT)
        finally:
            if process.poll() is None:
                parent = psutil.Process(process.pid)
                kill([parent, *parent.children(recursive=True)])


def _kill_release(cluster: LocalCluster) -> None:
    def runs_twice() -> bool:
        running = cluster.running()
        return any(f"{name}.b" in running for name in running)

    cluster.ensure_deployed(**SMALL)
    cluster.settings(**SMALL, environment={"EDITION": "2"})
    _kill(cluster, "release", runs_twice)


@fault(FAULTS)
def service_down(cluster: LocalCluster) -> Iterator[None]:
    _supervisorctl(cluster, "stop", "metrics")
    yield


@fault(FAULTS)
def service_edited(cluster: LocalCluster) -> Iterator[None]:
    file = cluster.home / "flower" / "cluster.json"
    deployed = file.read_text()
    try:
        file.write_text(f"{deployed}\n")
        _supervisorctl(cluster, "restart", "flower")
    finally:
        file.write_text(deployed)
    yield


@fault(FAULTS)
def service_not_working(cluster: LocalCluster) -> Iterator[None]:
    with suspended([psutil.Process(cluster.pid_of("metrics"))]):
        yield


@fault(FAULTS)
def scheduler_missing(cluster: LocalCluster) -> Iterator[None]:
    with suspended([psutil.Process(cluster.pid_of("scheduler"))]):
        with session.store(cluster.model) as store:
            store.pexpire(LOCK, 1)  # instead of waiting 30 s
        yield


@fault(FAULTS)
def node_silent(cluster: LocalCluster) -> Iterator[None]:
    with suspended([psutil.Process(cluster.pid_of(cluster.running_slot("worker-io")))]):
        yield


@fault(FAULTS)
def node_differs(cluster: LocalCluster) -> Iterator[None]:
    session.operator_app(cluster.model).control.cancel_consumer("io", destination=[_io_node(cluster)])
    yield


@fault(FAULTS)
def revokes_unbound(cluster: LocalCluster) -> Iterator[None]:
    with _channel(cluster) as channel:
        channel.queue_unbind(_io_node(cluster) + PIDBOX, EXCHANGE, REVOKES)
    yield


@fault(FAULTS)
def queue_missing(cluster: LocalCluster) -> Iterator[None]:
    with _channel(cluster) as channel:
        channel.queue_delete("cpu")
    yield


@fault(FAULTS)
def topology_missing(cluster: LocalCluster) -> Iterator[None]:
    with _channel(cluster) as channel:
        channel.exchange_delete(DEAD_LETTERS)
    yield


@fault(FAULTS)
def policy_differs(cluster: LocalCluster) -> Iterator[None]:
    cluster.administrator().remove_policy("io")
    yield


@fault(FAULTS)
def old_queue_remains(cluster: LocalCluster) -> Iterator[None]:
    with _channel(cluster) as channel:
        channel.queue_declare("old", durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"})
    yield
    with _channel(cluster) as channel:  # otherwise a later backup would include these bindings
        for key in ("old", "#.old"):
            channel.queue_unbind("default", EXCHANGE, key)


@fault(FAULTS)
def old_queue_holds_tasks(cluster: LocalCluster) -> Iterator[None]:
    with old_queue_remains(cluster):
        result = cluster.producer().AsyncResult(str(uuid.uuid4()))
        properties = {"content_type": "application/json", "content_encoding": "utf-8", "delivery_mode": 2}
        message = transport.Message(
            b'[["ran"],{},{}]', properties, {"task": "tasks.probes.echo", "id": result.id}
        )
        with _channel(cluster) as channel:
            channel.basic_publish_confirm(message.to_publish(), "", "old", mandatory=True)
        yield
        assert result.get(timeout=WAIT_TIMEOUT) == "ran"


@fault(FAULTS)
def queue_drained(cluster: LocalCluster) -> Iterator[None]:
    cluster.make("host-drain", "HOST=localhost", "FORCE=1")
    yield


@fault(FAULTS)
def delays_stopped(cluster: LocalCluster) -> Iterator[None]:
    def send() -> Any:
        return cluster.producer().send_task("tasks.probes.echo", ["ran"], countdown=1)

    send().get(timeout=WAIT_TIMEOUT)
    cluster.evaluate("[sys:suspend(P) || {_, P, _, _} <- supervisor:which_children(rabbit_fifo_dlx_sup)].")
    result = send()
    yield
    assert result.get(timeout=WAIT_TIMEOUT) == "ran"


@fault(FAULTS)
def deployment_killed(cluster: LocalCluster) -> Iterator[None]:
    with session.store(cluster.model) as store:
        _kill(cluster, "up", lambda: store.exists(counters.DEPLOYER))
        store.delete(counters.DEPLOYER_LEASE)  # instead of waiting 3 minutes
    yield
    cluster.deployed = cluster.variables.read_text()


@fault(FAULTS)
def deployment_unfinished(cluster: LocalCluster) -> Iterator[None]:
    cluster.ensure_deployed()
    baseline = cluster.model.state_dir / snapshot.BASELINE
    if not baseline.exists():  # a deployment that replaces worker nodes saves none
        cluster.up()
    cluster.settings(**SMALL)
    _kill(cluster, "up", lambda: not baseline.exists(), gently=True)
    yield
    cluster.deployed = cluster.variables.read_text()


@fault(FAULTS)
def queue_full(cluster: LocalCluster) -> Iterator[None]:
    cluster.ensure_deployed(**SMALL)
    cluster.make("queue-pause", "QUEUE=cpu", "REASON=a test")
    results = [
        cluster.producer().send_task("tasks.probes.echo", [number], queue="cpu") for number in range(5)
    ]
    yield
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == [*range(5)]


@fault(FAULTS)
def handover_unfinished(cluster: LocalCluster) -> Iterator[None]:
    cluster.ensure_deployed(**SMALL)
    record = cluster.model.state_dir / releases.FILE
    before = record.read_text()
    _kill_release(cluster)
    # As if the killed release had run in another clone.
    record.write_text(before)
    cluster.settings(**SMALL)
    yield
    cluster.deployed = cluster.variables.read_text()


@fault(FAULTS)
def release_unfinished(cluster: LocalCluster) -> Iterator[None]:
    _kill_release(cluster)
    yield
