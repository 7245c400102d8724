"""The catalog of faults, each with its action, expected effect, duration and requirements."""

from dataclasses import dataclass
from enum import Enum
from typing import Final
lazy from collections.abc import Callable
lazy from contextlib import AbstractContextManager

from clusterkit.extras.drills import (
    context,
    disks,
    fault_actions,
    key_faults,
    message_faults,
    paused_queues,
    scheduler_checks,
)
from clusterkit.extras.lab import power
from clusterkit.extras.lab.machines import Lab
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.extras.drills.context import FaultContext
lazy from clusterkit.extras.drills.disks import Server
lazy from clusterkit.ops.inventory.model import Cluster

#: The fewest brokers that keep a majority without one of them.
_MAJORITY: Final = 3


def _on_lab(cluster: Cluster) -> str:
    return "" if context.is_lab(cluster) else "only a lab's hosts can be stopped and started from here"


def _disks_on_lab(cluster: Cluster) -> str:
    if obstacle := _on_lab(cluster):
        return obstacle
    if all(power.has_disk(Lab(cluster.name, cluster.root), host) for host in cluster.hosts):
        return ""
    return "needs running hosts with their own disks, which a new lab gets on a machine with loop devices"


def _schedulers_on_lab(cluster: Cluster) -> str:
    few = len(cluster.group("schedulers")) < 2  # noqa: PLR2004
    return _on_lab(cluster) or ("needs two schedulers, so that one can take over" if few else "")


def _brokers_on_lab(cluster: Cluster) -> str:
    return _on_lab(cluster) or _several_brokers(cluster)


def _several_brokers(cluster: Cluster) -> str:
    return (
        ""
        if len(cluster.group("brokers")) >= _MAJORITY
        else "needs three brokers, so that a majority remains"
    )


def _broker_disk(cluster: Cluster) -> str:
    if len(cluster.group("brokers")) < _MAJORITY:
        return "needs three brokers: a full disk can corrupt the only copy of a queue"
    return disks.obstacle(cluster)


def _broker_network(cluster: Cluster) -> str:
    return _hosts_with_nftables(cluster) or _several_brokers(cluster)


def _worker_network(cluster: Cluster) -> str:
    apart = set(cluster.group("workers")) - set(cluster.group("brokers"))
    return _hosts_with_nftables(cluster) or ("" if apart else "every worker runs on a broker's host")


def _hosts_with_nftables(cluster: Cluster) -> str:
    return (
        ""
        if cluster.on_hosts and cluster.firewall
        else "cuts hosts off with nftables: needs hosts with a firewall"
    )


def _prefork(cluster: Cluster) -> str:
    if not context.prefork_nodes(cluster):
        return "needs a prefork node on a host"
    return "" if context.prefork_queue(cluster) else "needs a queue that only prefork nodes consume"


def _asyncio(cluster: Cluster) -> str:
    pools = {node.pool for _, node in cluster.expected_nodes()}
    return "" if "asyncio" in pools else "needs an asyncio node"


def _worker_hosts(cluster: Cluster) -> str:
    return "" if cluster.expected_nodes() else "needs a worker node on a host"


def _no_loss(cluster: Cluster) -> str:
    return "needs the kit's settings, not Celery's own" if cluster.stock else ""


@dataclass(frozen=True)
class Spec:
    """The definition of a fault that a drill can inject. ``lasts`` is the fault's duration in seconds."""

    name: str
    does: str
    sees: str
    action: Callable[[FaultContext], AbstractContextManager[None]]
    lasts: float = 0.0
    obstacle: Callable[[Cluster], str] = lambda _: ""
    """Returns why the fault is not possible on a cluster; empty when it is."""
    isolates: Server | None = None
    """The server whose data is on a tmpfs during the drill, so that `disks.full` can fill it."""
    acts_on: Server | None = None
    """The servers that the fault needs on the cluster's own hosts."""


class Fault(Enum):
    """All faults that a drill can inject, in the order in which `clusterkit drill all` runs them."""

    POOL_CHILD = Spec(
        "child-killed",
        "kill -9 of pool processes of a worker node",
        "their tasks are redelivered and complete once; the node stays up",
        fault_actions.pool_child,
        obstacle=_prefork,
    )
    WORKER_NODE = Spec(
        "worker-killed",
        "kill -9 of all processes of a worker node",
        "its messages are requeued at once; the node restarts within seconds",
        fault_actions.worker_node,
        obstacle=_prefork,
    )
    ASYNCIO_NODE = Spec(
        "asyncio-killed",
        "kill -9 of a worker node with the asyncio pool",
        "the tasks on its event loop are redelivered; the node restarts within seconds",
        fault_actions.asyncio_node,
        obstacle=_asyncio,
    )
    WORKER_HOST_STOPPED = Spec(
        "worker-host-stopped",
        "a worker host is shut down and started again",
        "its nodes finish their running tasks; no task starts twice",
        fault_actions.worker_host_stopped,
        lasts=10,
        obstacle=lambda cluster: _on_lab(cluster) or _worker_hosts(cluster),
    )
    WORKER_HOST_OFF = Spec(
        "worker-host-off",
        "a worker host loses power and leaves half-open connections",
        "its messages are redelivered after 1.5 times `watchdog_timeout` at most, or when the host is back",
        fault_actions.worker_host_off,
        lasts=20,
        obstacle=lambda cluster: _on_lab(cluster) or _worker_hosts(cluster),
    )
    POWER_CUT = Spec(
        "power-cut",
        "all hosts lose power at once, and with it the data that they have not flushed",
        "the cluster returns without a command; confirmed tasks and stored results survive",
        fault_actions.power_cut,
        obstacle=_disks_on_lab,
    )
    BROKER_NODE = Spec(
        "broker-killed",
        "kill -9 of a broker node",
        "clients reconnect to another node; unacknowledged messages are redelivered",
        fault_actions.broker_node,
        acts_on="brokers",
    )
    BROKER_HOST = Spec(
        "broker-host-stopped",
        "a broker host is shut down and started again",
        "clients reconnect to another node; queues continue with two members of three",
        fault_actions.broker_host_stopped,
        lasts=15,
        obstacle=_brokers_on_lab,
        acts_on="brokers",
    )
    BROKERS_ONE_BY_ONE = Spec(
        "brokers-one-by-one",
        "every broker node is restarted, one after the other",
        "clients reconnect twice or more; with one broker node, producers wait or get an error",
        fault_actions.brokers_one_by_one,
        acts_on="brokers",
    )
    BROKERS_AT_ONCE = Spec(
        "brokers-at-once",
        "all broker nodes are restarted at the same time",
        "producers wait or get an error; confirmed messages survive",
        fault_actions.brokers_all_at_once,
        acts_on="brokers",
    )
    BROKER_PARTITION = Spec(
        "broker-partition",
        "a broker host is cut off from all others for 45 s; the producer still reaches it",
        "publishes through it hang until it disconnects its clients: after 6 s (30 s up to RabbitMQ 4.2)",
        fault_actions.broker_partition,
        lasts=45,
        obstacle=_broker_network,
        acts_on="brokers",
    )
    WORKER_PARTITION = Spec(
        "worker-partition",
        "a worker host is cut off from the brokers for 75 s",
        "its messages are redelivered after two missed heartbeats; its running tasks run twice",
        fault_actions.worker_partition,
        lasts=75,
        obstacle=_worker_network,
        acts_on="brokers",
    )
    MEMORY_ALARM = Spec(
        "memory-alarm",
        "a broker node has a memory alarm for 25 s",
        "workers continue; producers get an error after 15 s, but their tasks may still run",
        fault_actions.memory_alarm,
        lasts=25,
        acts_on="brokers",
    )
    DISK_ALARM = Spec(
        "disk-alarm",
        "a broker node has a disk alarm for 25 s",
        "the same as in a memory alarm",
        fault_actions.disk_alarm,
        lasts=25,
        acts_on="brokers",
    )
    BROKER_DISK_FULL = Spec(
        "broker-disk-full",
        "a broker node's disk is full for 25 s; then the node is restarted, which repairs its queue members",
        "producers wait or get an error, as in an alarm; afterwards every queue has all its members again",
        fault_actions.broker_disk_full,
        lasts=25,
        obstacle=_broker_disk,
        isolates="brokers",
        acts_on="brokers",
    )
    STORE_MASTER = Spec(
        "store-killed",
        "kill -9 of the result store's master",
        "tasks wait to store their results; with a replica, no result is lost",
        fault_actions.store_master,
        acts_on="results",
    )
    STORE_DISK_FULL = Spec(
        "store-disk-full",
        "the disk of the result store's master is full for 25 s",
        "tasks wait until the disk is freed or a replica takes over; every task keeps its result",
        fault_actions.store_disk_full,
        lasts=25,
        obstacle=disks.obstacle,
        isolates="results",
        acts_on="results",
    )
    SCHEDULER_HOST = Spec(
        "scheduler-host-stopped",
        "the host of the active scheduler is shut down for 45 s; a task is due every second",
        "the standby takes over when the lock is 30 s old; nothing is sent twice",
        fault_actions.scheduler_host,
        lasts=scheduler_checks.OUTAGE,
        obstacle=_schedulers_on_lab,
    )
    ROLLING_RELEASE = Spec(
        "rolling-release",
        "the release is rolled out over all worker hosts under another name, and back",
        "new worker nodes take over beside the old ones; no task starts twice",
        fault_actions.rolling_release,
        obstacle=_worker_hosts,
    )
    SCALE_DOWN = Spec(
        "scale-down",
        "a worker node is scaled to 8 processes on each of its hosts, then to 1",
        "only idle processes exit; no task starts twice",
        fault_actions.scale_down,
        obstacle=_prefork,
    )
    PAUSE = Spec(
        "queues-paused",
        "every queue is paused, all worker nodes are replaced twice, and the queues are resumed",
        "publishing goes on; no task starts during the pause, and none starts twice",
        paused_queues.paused,
        obstacle=_no_loss,
    )
    MEMORY_ERROR = Spec(
        "memory-error",
        "tasks raise MemoryError",
        "they fail like any other; their worker node stays up",
        message_faults.memory_error,
    )
    TASK_EXITS = Spec(
        "task-exits",
        "tasks raise SystemExit or KeyboardInterrupt, in each pool, or exit their pool process with os._exit",
        "the exception becomes the result after one run; tasks that call os._exit are dead-lettered",
        message_faults.task_exits,
        obstacle=_no_loss,
    )
    FAILED_TASKS = Spec(
        "failed-tasks",
        "kill -9 of a broker node while tasks fail in each pool",
        "every failed task is kept, or is dead-lettered if the broker did not take its copy",
        message_faults.failed_tasks,
        obstacle=_no_loss,
    )
    POISON = Spec(
        "poison",
        "tasks kill -9 the process that runs them, each time",
        "they are dead-lettered when the delivery limit is reached",
        message_faults.poison,
        obstacle=_prefork,
    )
    UNDECODABLE = Spec(
        "undecodable",
        "messages that cannot be decoded",
        "they are dead-lettered; the worker node stays up",
        message_faults.undecodable,
    )
    MALFORMED = Spec(
        "malformed",
        "messages with one invalid field each are sent to every pool",
        "they are dead-lettered, with the field's name; the worker nodes stay up",
        message_faults.malformed,
    )
    UNKNOWN_TASK = Spec(
        "unknown-task",
        "tasks with an unregistered name",
        "they are dead-lettered",
        message_faults.unknown_task,
    )
    NOTIFIER = Spec(
        "notifier-killed",
        "kill -9 of the dead-letter notifier, repeatedly, while dead letters arrive",
        "a new notifier starts; every dead-lettered task gets a result and its error callback runs",
        message_faults.notifier,
        obstacle=lambda cluster: _no_loss(cluster) or _worker_hosts(cluster),
    )
    REVOKES = Spec(
        "many-revokes",
        "100,000 tasks are revoked, some of them delayed, and all worker nodes replaced",
        "no task is delayed, new nodes start without loading the list, and no revoked task runs",
        message_faults.revokes,
        obstacle=_no_loss,
    )
    REUSED_IDS = Spec(
        "reused-ids",
        "200 tasks reuse the ids of tasks that succeeded, and are redelivered before they run",
        "every task runs, and its result replaces the earlier one",
        message_faults.reused_ids,
        obstacle=_no_loss,
    )
    KEY_LIMIT = Spec(
        "key-limit",
        "40 tasks share a key with a concurrency limit of 2, and pool processes are killed meanwhile",
        "all of them run, never more than two at once; other tasks do not wait for them",
        key_faults.limit,
        obstacle=lambda cluster: _no_loss(cluster) or _prefork(cluster),
    )
    KEY_UNIQUE = Spec(
        "key-unique",
        "200 calls of a unique task share 5 keys, and pool processes are killed meanwhile",
        "every call gets the result of a run that started after the call; most calls do not run",
        key_faults.unique,
        obstacle=lambda cluster: _no_loss(cluster) or _prefork(cluster),
    )
    PRODUCER = Spec(
        "producer-killed",
        "kill -9 of the producer between sending and confirm",
        "the unconfirmed task may or may not run; every confirmed task runs",
        fault_actions.producer_killed,
    )

    @property
    def title(self) -> str:
        """The fault's name on the command line."""
        return self.value.name

    @classmethod
    def of(cls, name: str) -> Fault:
        """Return the fault called ``name``. For an unknown name, raise BadInputError with a suggestion."""
        for fault in cls:
            if fault.title == name:
                return fault
        names = [*(fault.title for fault in cls), "all", "random"]
        raise BadInputError(
            f"there is no drill {name!r}. {did_you_mean(name, names, otherwise='Drills')}",
            next_step="clusterkit drill --list describes each drill",
        )
