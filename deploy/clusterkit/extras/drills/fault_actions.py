"""Process, host and network faults. Each is a context manager that injects the fault and undoes it."""

import contextlib
import io
import time
from typing import Final, Literal
lazy from collections.abc import Iterator
lazy from contextlib import AbstractContextManager

from rich.console import Console

from clusterkit.extras.drills import disks, scheduler_checks
from clusterkit.extras.lab import power
from clusterkit.ops.build import release
from clusterkit.ops.common.errors import DeployError
from clusterkit.ops.health import facts
from clusterkit.ops.operations.broker import brokers
from clusterkit.ops.operations.deploy import restart
from clusterkit.ops.operations.release import commands
from clusterkit.ops.operations.scaling import scale
from clusterkit.ops.remote import session
from clusterkit.ops.remote.management import STATS_DELAY
from clusterkit.ops.state.records import releases
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.errors import ClusterUnreachableError, NoClusterError
lazy from clusterkit.extras.drills.context import FaultContext
lazy from clusterkit.ops.inventory.model import Cluster, WorkerNode

#: How many pool processes are killed: a single one may have been idle.
_CHILDREN: Final = 8
#: Seconds until a killed producer restarts, and the maximum attempts to kill it during a publish.
_PRODUCER_AWAY: Final = 3.0
_PRODUCER_KILLS: Final = 10
#: Seconds that a broker node may take to start: `rabbitmq_start_timeout` of the role.
_BROKER_BACK: Final = 300


@contextlib.contextmanager
def pool_child(context: FaultContext) -> Iterator[None]:
    """Inject a fault: kill several pool processes of a random worker node, one after the other."""
    host, node = context.node()
    context.log(f"kill -9 of {_CHILDREN} pool processes of {node.name}@{host}, one after the other")
    context.inject(context.hosts.kill_children(f"worker-{node.name}", _CHILDREN), host)
    yield


def worker_node(context: FaultContext) -> AbstractContextManager[None]:
    """Inject a fault: kill all processes of a random prefork node with SIGKILL."""
    return _node_killed(context, *context.node())


def asyncio_node(context: FaultContext) -> AbstractContextManager[None]:
    """Inject a fault: kill a random worker node that has the asyncio pool with SIGKILL."""
    nodes = [node for node in context.cluster.worker_nodes if node.pool == "asyncio" and node.hosts]
    node = context.chance.choice(nodes)
    return _node_killed(context, context.chance.choice(node.hosts), node)


@contextlib.contextmanager
def _node_killed(context: FaultContext, host: str, node: WorkerNode) -> Iterator[None]:
    context.log(f"kill -9 of all processes of {node.name}@{host}")
    context.inject(context.hosts.kill(f"worker-{node.name}"), host)
    yield


@contextlib.contextmanager
def broker_node(context: FaultContext) -> Iterator[None]:
    """Inject a fault: kill a random RabbitMQ node with SIGKILL."""
    host = context.broker()
    context.log(f"kill -9 of the broker node on {host}")
    context.inject(context.hosts.kill("rabbitmq"), host)
    yield


@contextlib.contextmanager
def _host_away(context: FaultContext, host: str, *, politely: bool) -> Iterator[None]:
    if politely:
        context.log(f"host {host} shut down (docker stop), and started again later")
    else:
        context.log(f"host {host} loses power, and is started again later")
    context.mark_start()
    with shared.outage(context.cluster):  # on a small lab, this host alone has the cluster's lock
        try:
            context.switch_off(host, politely=politely)
            yield
        finally:
            context.switch_on(host)
            context.mark_end()


def worker_host_stopped(context: FaultContext) -> AbstractContextManager[None]:
    """Inject a fault: shut a worker host down cleanly, and start the host again when the block exits."""
    return _host_away(context, context.worker_host(), politely=True)


def worker_host_off(context: FaultContext) -> AbstractContextManager[None]:
    """Inject a fault: simulate a power loss on a worker host, and start the host when the block exits."""
    return _host_away(context, context.worker_host(), politely=False)


@contextlib.contextmanager
def power_cut(context: FaultContext) -> Iterator[None]:
    """Cut the power of all hosts at once, which discards their unflushed data, and boot them again."""
    hosts = list(context.cluster.hosts)
    context.log(f"{', '.join(hosts)} lose power at once, and boot again")
    context.mark_start()
    with shared.outage(context.cluster):
        is_real = power.cycle(context.lab, hosts)
    context.mark_end()
    if not is_real:
        raise DeployError(
            "the power cut proves nothing: a file that was written just before it has survived, so another"
            " program has flushed all disks of this machine",
            next_step="rerun the drill",
        )
    yield


def broker_host_stopped(context: FaultContext) -> AbstractContextManager[None]:
    """Inject a fault: shut a broker host down cleanly, and start the host again when the block exits."""
    return _host_away(context, context.broker(), politely=True)


@contextlib.contextmanager
def brokers_one_by_one(context: FaultContext) -> Iterator[None]:
    """Restart the broker nodes one after the other, as `clusterkit cluster restart` does."""
    context.log("clusterkit cluster restart rabbitmq")
    context.mark_start()
    restart.restart_services(context.cluster, ["rabbitmq"])
    context.mark_end()
    yield


@contextlib.contextmanager
def rolling_release(context: FaultContext) -> Iterator[None]:
    """Test a rolling update: deploy a copy of the app's current release under a new id, then roll back."""
    record = releases.Record.load(context.cluster)
    current = record.current
    if current is None:
        raise NoClusterError(
            f"cannot run the drill: the app is not deployed on cluster {context.cluster.name!r}",
            next_step=context.cluster.command("up"),
        )
    twin = release.twin(context.cluster, current.id)
    context.mark_start()
    try:
        _roll(context, twin)
    finally:
        _roll(context, current.id)
        record.restore()
        context.mark_end()
    yield


def _roll(context: FaultContext, release_id: str) -> None:
    context.log(f"release {release_id} rolled out")
    commands.roll(context.cluster, Console(file=io.StringIO()), release_id)


@contextlib.contextmanager
def scale_down(context: FaultContext) -> Iterator[None]:
    """Scale a worker node to 8 pool processes and then down to 1. Restore its concurrency afterwards."""
    _, node = context.node()
    context.mark_start()
    try:
        for size in (8, 1):
            workers = scale.resize(_with_size(context.cluster, node, size), node.name, size, timeout=120)
            sizes = ", ".join(f"{worker.node}: {worker.processes}" for worker in workers)
            context.log(f"worker node {node.name} scaled to {size}; processes {sizes}")
            if not all(worker.done for worker in workers):
                raise DeployError(
                    f"worker node {node.name} did not scale to {size} processes; actual counts: {sizes}",
                    next_step=f"check the node's log with {context.cluster.command('logs')}",
                )
        yield
    finally:
        scale.write_sizes(context.cluster, node.name)
        context.mark_end()


def _with_size(cluster: Cluster, node: WorkerNode, size: int) -> Cluster:
    nodes = tuple(
        worker_node.model_copy(update={"concurrency": size}) if worker_node.name == node.name else worker_node
        for worker_node in cluster.worker_nodes
    )
    return cluster.model_copy(update={"worker_nodes": nodes})


@contextlib.contextmanager
def brokers_all_at_once(context: FaultContext) -> Iterator[None]:
    """Restart all broker nodes at the same time."""
    hosts = context.cluster.group("brokers")
    context.log(f"broker nodes on {', '.join(hosts)} restarted at the same time")
    context.inject(context.hosts.restart("rabbitmq"), *hosts)
    yield


def _cut_off(context: FaultContext, host: str, others: list[str]) -> AbstractContextManager[None]:
    addresses = [context.cluster.hosts[other].address for other in others]
    return context.injected(context.hosts.cut_off(addresses), host, undo=context.hosts.join_again())


def broker_partition(context: FaultContext) -> AbstractContextManager[None]:
    """Block traffic between one broker host and the cluster's other hosts. Outside clients still connect."""
    host = context.broker()
    others = [other for other in context.cluster.hosts if other != host]
    context.log(f"{host} cut off from {', '.join(others)} (packets dropped); the producer still reaches it")
    return _cut_off(context, host, others)


def worker_partition(context: FaultContext) -> AbstractContextManager[None]:
    """Block all network traffic between one worker host and the brokers until the block exits."""
    host = context.worker_host()
    brokers = list(context.cluster.group("brokers"))
    context.log(f"{host} cut off from the brokers {', '.join(brokers)} (packets dropped)")
    return _cut_off(context, host, brokers)


def _alarm(context: FaultContext, resource: Literal["memory", "disk"]) -> AbstractContextManager[None]:
    host = context.broker()
    context.log(f"{resource} alarm on the broker node of {host}")
    undo = context.hosts.alarm(resource, on=False)
    return context.injected(context.hosts.alarm(resource, on=True), host, undo=undo)


def memory_alarm(context: FaultContext) -> AbstractContextManager[None]:
    """Trigger RabbitMQ's memory alarm on one broker node, and clear the alarm when the block exits."""
    return _alarm(context, "memory")


def disk_alarm(context: FaultContext) -> AbstractContextManager[None]:
    """Trigger RabbitMQ's disk alarm on one broker node, and clear the alarm when the block exits."""
    return _alarm(context, "disk")


@contextlib.contextmanager
def broker_disk_full(context: FaultContext) -> Iterator[None]:
    """Keep a broker's disk full during the block. Then restart that broker to repair its queue replicas."""
    (host,) = disks.hosts_of(context.cluster, "brokers")
    context.log(f"the disk of the broker node on {host} is filled, and freed later")
    with disks.full(context, "brokers", host):
        yield
    give_up_at = time.monotonic() + _BROKER_BACK
    while True:
        # The node may have crashed and be starting, and the alarm takes some seconds to clear.
        with contextlib.suppress(ClusterUnreachableError):
            broker = session.monitor(context.cluster)
            if all(node.running and not node.disk_alarm for node in broker.nodes()):
                time.sleep(STATS_DELAY)  # statistics from after the fault
                down = set[str]().union(*facts.members_down(broker).values())
                break
        if time.monotonic() > give_up_at:
            raise DeployError(
                f"RabbitMQ did not recover within {_BROKER_BACK} s after the drill freed the disk of {host}:"
                " a node is still down, unreachable or in a disk alarm",
                next_step=context.cluster.command("logs"),
            )
        time.sleep(1)
    # Restart even if no replica is down: a replica with a corrupt log fails only at its next start.
    context.log(f"members of {len(down)} queues stayed down; clusterkit broker restart --host {host}")
    brokers.restart_locked(context.cluster, host)


@contextlib.contextmanager
def store_master(context: FaultContext) -> Iterator[None]:
    """Inject a fault: kill the master of the result store (Redis or Valkey) with SIGKILL."""
    host = session.store_master(context.cluster)
    context.log(f"kill -9 of the result store's master on {host}")
    context.inject(context.hosts.kill("valkey"), host)
    yield


def store_disk_full(context: FaultContext) -> AbstractContextManager[None]:
    """Inject a fault: keep the disk of the result store's master full until the block exits."""
    host = session.store_master(context.cluster)
    context.log(f"the disk of the result store's master on {host} is filled, and freed later")
    return disks.full(context, "results", host)


@contextlib.contextmanager
def scheduler_host(context: FaultContext) -> Iterator[None]:
    """Shut down the host of the active Celery beat scheduler, so that a standby has to take over."""
    hosts = context.cluster.group("schedulers")
    with scheduler_checks.every_second(context.app, context.drill):
        printed = context.hosts.run(dict.fromkeys(hosts, context.hosts.last_lock())).printed
        times = {host: float(text) for host, text in printed.items() if text}
        if not times:
            raise DeployError(
                "the drill cannot find the active beat scheduler: none has logged that it holds"
                " the RedBeat lock",
                next_step=f"check that a scheduler is running with {context.cluster.command('status')}",
            )
        time.sleep(5)  # a baseline before the fault
        with _host_away(context, max(times, key=lambda host: times[host]), politely=True):
            yield


@contextlib.contextmanager
def producer_killed(context: FaultContext) -> Iterator[None]:
    """Kill the task producer while it waits for a publisher confirm, then start a new producer."""
    context.mark_start()
    try:
        for _ in range(_PRODUCER_KILLS):
            context.log(f"kill -9 of the producer's process; another one {_PRODUCER_AWAY:g} s later")
            caught = context.producer.kill_while_sending()
            time.sleep(_PRODUCER_AWAY)
            if caught:
                break
            context.producer.start_again()
        else:
            raise DeployError(
                f"the drill could not inject its fault: all {_PRODUCER_KILLS} attempts to kill its test"
                " producer missed the short wait for a publisher confirm",
                next_step="rerun the drill",
            )
        yield
    finally:
        context.producer.start_again()
        context.mark_end()
