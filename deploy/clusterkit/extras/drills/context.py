"""The context passed to each fault-injection function, and helpers that choose what the fault hits."""

import contextlib
import time
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Final  # noqa: TID251
lazy import random
lazy from collections.abc import Callable, Iterator

lazy from celery import Celery

from clusterkit.extras.drills.executions import Store
from clusterkit.extras.lab import machines, power
from clusterkit.extras.lab.machines import Lab
from clusterkit.ops.build import images
from clusterkit.ops.build.images import docker
from clusterkit.ops.remote import session
from clusterkit.runtime.errors import ClusterkitError
lazy from clusterkit.ops.inventory.model import Cluster, WorkerNode

if TYPE_CHECKING:  # a dataclass would resolve these imports if they were lazy
    from clusterkit.extras.drills.host_actions import Hosts
    from clusterkit.extras.drills.load import Sender
    from clusterkit.extras.drills.producer import Producer

#: Seconds that a host may take to shut down.
_SHUTDOWN: Final = 60


@dataclass
class FaultContext:
    """The context of a fault-injection function: the cluster, the task producer and a log of actions."""

    cluster: Cluster
    drill: str
    chance: random.Random
    hosts: Hosts
    producer: Producer
    sender: Sender
    report: Callable[[str], None]
    done: list[str] = field(default_factory=list)
    failing: set[int] = field(default_factory=set)
    """Sequence numbers of tasks that fail on purpose. Each must end up in the queue of failed tasks."""
    start: float | None = None
    end: float | None = None

    def log(self, what: str) -> None:
        """Print the progress message ``what``, and save it for the drill's report."""
        self.done.append(what)
        self.report(what)

    def mark_start(self, at: float | None = None) -> None:
        """Record that the fault began now, or ``at`` a Unix time. Only the first call has an effect."""
        if self.start is None:
            self.start = at or time.time()

    def mark_end(self) -> None:
        """Record that the fault ended now."""
        self.end = time.time()

    def inject(self, script: str, *hosts: str) -> None:
        """Run the shell ``script`` on ``hosts`` in parallel, and record its start and end as the fault's."""
        run = self.hosts.run(dict.fromkeys(hosts, script))
        self.mark_start(run.start)
        self.end = run.end

    @contextlib.contextmanager
    def injected(self, script: str, host: str, *, undo: str) -> Iterator[None]:
        """Keep a fault on ``host`` during the block: run the shell ``script`` before, and ``undo`` after."""
        try:
            self.mark_start(self.hosts.run({host: script}, {host: undo}).start)
            yield
        finally:
            self.end = self.hosts.undo({host: undo}).end

    @cached_property
    def app(self) -> Celery:
        """A Celery app that connects to the cluster with the credentials of the `operator` account."""
        return session.operator_app(self.cluster)

    @cached_property
    def lab(self) -> Lab:
        """The lab (a set of Docker containers that act as test hosts) on which the cluster runs."""
        return Lab(self.cluster.name, self.cluster.root)

    def open_store(self) -> Store:
        """Return a new reader of the drill's task runs and results."""
        return Store(self.cluster.operator_file, self.drill)

    def node(self) -> tuple[str, WorkerNode]:
        """Choose a random prefork worker node, and return the pair (host name, worker node)."""
        return self.chance.choice(prefork_nodes(self.cluster))

    def broker(self) -> str:
        """Return the name of a random broker host."""
        return self.chance.choice(self.cluster.group("brokers"))

    def worker_host(self) -> str:
        """Return a random worker host, preferably a host that runs no broker and no result store."""
        servers = {*self.cluster.group("brokers"), *self.cluster.group("results")}
        workers = self.cluster.group("workers")
        return self.chance.choice([host for host in workers if host not in servers] or list(workers))

    def switch_off(self, host: str, *, politely: bool) -> None:
        """Stop the container of a test host: cleanly if ``politely``, otherwise as in a power cut."""
        if politely:
            docker("stop", "--time", str(_SHUTDOWN), self.lab.container(host), deadline=_SHUTDOWN + 30)
        else:
            power.cut(self.lab, [host])

    def switch_on(self, host: str) -> None:
        """Start the container of a test host again after `switch_off`."""
        container = machines.containers(self.lab)[host]
        machines.resume(self.lab, container, self.cluster.hosts[host].address)


def prefork_nodes(cluster: Cluster) -> list[tuple[str, WorkerNode]]:
    """Return a (host, node) pair for each prefork worker node on each host of the cluster."""
    return [(host, node) for node in cluster.worker_nodes if node.pool == "prefork" for host in node.hosts]


def loaded_queues(cluster: Cluster) -> tuple[str, ...]:
    """Return the queues that get a drill's tasks. Nodes that may scale to zero get none if others exist."""
    return cluster.served_queues or tuple(cluster.queues)


def prefork_queue(cluster: Cluster) -> str | None:
    """Return a queue that only prefork nodes consume, or None."""
    for queue in loaded_queues(cluster):
        pools = {node.pool for node in cluster.worker_nodes if queue in node.queues}
        if pools == {"prefork"}:
            return queue
    return None


def pool_queues(cluster: Cluster) -> dict[str, str]:
    """Return one queue for each kind of worker pool in the cluster, so that a drill can test each kind.

    Prefork pools with different `profile` settings count as different kinds.

    Example: ``{"gevent": "io", "prefork, throughput": "default"}``.
    """
    found: dict[str, str] = {}
    for node in cluster.worker_nodes:
        for queue in filter(loaded_queues(cluster).__contains__, node.queues):
            pool = f"{node.pool}, {cluster.profile_of(node)}" if node.pool == "prefork" else node.pool
            found.setdefault(pool, queue)
    return found


def is_lab(cluster: Cluster) -> bool:
    """Return whether every host of the cluster is a local Docker container made by `clusterkit lab up`."""
    try:
        if images.engine_problem():
            return False
        there = machines.containers(Lab(cluster.name, cluster.root))
    except ClusterkitError:
        return False
    return set(there) >= set(cluster.hosts)
