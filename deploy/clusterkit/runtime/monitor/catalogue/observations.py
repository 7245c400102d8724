"""The facts that entries of several subjects read. A fact that only one subject reads is defined with it."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final, Self

from clusterkit.runtime.contract.replies import Degradation, Leaks, PauseState, Sizing

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from clusterkit.runtime.contract.counters import Report
    from clusterkit.runtime.monitor.queues.statistics import Node, Queue

#: State of a replaced service that is finishing its running tasks (role `service`).
RETIRING: Final = "retiring"
#: States of a host whose services are unknown: the connection failed, or the query timed out.
UNREACHABLE: Final = "unreachable"
TIMED_OUT: Final = "no answer in time"
NO_ANSWER: Final = (UNREACHABLE, TIMED_OUT)
#: ``NodeStatus.problem`` of a worker node that does not reply to control commands.
UNRESPONSIVE: Final = "does not answer"
#: ``NodeStatus.problem`` of a worker that consumes tasks, although the inventory does not list it.
STRAY: Final = "is not in the inventory"
#: ``NodeStatus.problem`` of an external node that has no consuming replica, and may not scale to zero.
NO_REPLICA: Final = "has no replica"
_METRICS: Final = ("concurrency", "processes", "running", "done", "uptime")


@dataclass(frozen=True)
class ServiceStatus:
    """The state of a service as reported by its host's service manager; ``uptime`` is in seconds."""

    host: str
    name: str
    state: str
    pid: int
    uptime: int


@dataclass(frozen=True)
class Services:
    """The services of all hosts. A host that does not answer has one item, with a state of `NO_ANSWER`."""

    all: tuple[ServiceStatus, ...]


@dataclass(frozen=True)
class Unreachable:
    """`brokers` or `results` -> the error of the connection, for each of the two that did not answer."""

    errors: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Brokers:
    """The broker's nodes, as one of them lists them."""

    nodes: tuple[Node, ...]


@dataclass(frozen=True)
class Queues:
    """All queues of the cluster's virtual host."""

    by_name: dict[str, Queue]


@dataclass(frozen=True)
class Reports:
    """Worker node -> its latest report in the result store, unless it has stopped."""

    by_node: dict[str, Report]

    @classmethod
    def of(cls, reports: Mapping[str, Report]) -> Self:
        """Return ``reports`` without the final ones of nodes that have stopped."""
        return cls({node: report for node, report in reports.items() if not report.final})


@dataclass(frozen=True)
class Paused:
    """The queues that an operator has paused."""

    queues: tuple[str, ...]


@dataclass(frozen=True)
class StoreInfo:
    """The `INFO` of the result store's master."""

    info: dict[str, Any]


@dataclass(frozen=True)
class WriteTest:
    """The result store's reply to a test write that it rejected, or ""."""

    error: str


@dataclass(frozen=True)
class NodeStatus:
    """The state of a Celery worker. ``problem`` is empty if the worker runs as the inventory specifies."""

    name: str
    pool: str
    concurrency: int
    queues: tuple[str, ...]
    processes: int
    running: int
    done: int
    uptime: int
    problem: str
    celery_name: str = ""
    """Celery's node name. Successive workers alternate between ``cpu@h1`` and ``cpu.b@h1``."""
    retiring: bool = False
    """Whether the node was replaced and is only finishing its running tasks."""
    stuck: Leaks = field(default_factory=Leaks)
    replaced: dict[str, int] = field(default_factory=dict)
    """Number of recycled pool processes, by reason (``worker.node.recycling``)."""
    sizing: Sizing = field(default_factory=Sizing)
    degraded: Degradation = field(default_factory=Degradation)
    pauses: PauseState = field(default_factory=PauseState)
    """Empty if the node cannot pause a queue."""
    failed_safeguards: dict[str, str] = field(default_factory=dict)
    """Safeguard, such as "the watchdog" -> why it did not start (``util.safeguards``)."""
    start_errors: dict[str, str] = field(default_factory=dict)
    """Receiver of a start-up signal -> the error that it raised (``worker.node.start_up``)."""
    incompatible: dict[str, str] = field(default_factory=dict)
    """Task name -> why the node deferred one of its messages for another release, in the last minute."""

    @property
    def answers(self) -> bool:
        """Whether the worker replied to Celery control commands. Without a reply, its metrics are unknown."""
        return self.problem not in {UNRESPONSIVE, NO_REPLICA}

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a JSON-serialisable dict; an unresponsive node's metrics are null."""
        return {**asdict(self), **({} if self.answers else dict.fromkeys(_METRICS))}


@dataclass(frozen=True)
class Workers:
    """The inventory's worker nodes, and all others that have replied to control commands."""

    nodes: tuple[NodeStatus, ...]

    @property
    def consumed(self) -> set[str]:
        """The queues of the nodes that run as the inventory specifies."""
        return {
            queue for node in self.nodes if not node.problem and not node.retiring for queue in node.queues
        }


@dataclass(frozen=True)
class Expected:
    """What should run, as the last deployment told the monitors (`counters.Expected`).

    The status has the inventory and asks the hosts, so it does not read this.
    """

    nodes: dict[str, Sequence[str]]
    external: dict[str, tuple[Sequence[str], bool]]
    scheduler: bool
    store_addresses: tuple[str, ...]


@dataclass(frozen=True)
class UnfinishedRelease:
    """The release ``id`` has not reached all hosts. ``resume`` are the subcommand and its arguments."""

    id: str
    resume: tuple[str, ...]
    back: tuple[str, ...] = ()
    """The same for the way back, if there is one."""


@dataclass(frozen=True)
class UnfinishedUp:
    """The audit log's entry of a `cluster up` that had begun to change hosts."""

    who: str
    since: str
    outcome: str


@dataclass(frozen=True)
class Deployments:
    """What the control machine has recorded about the commands that changed the cluster."""

    is_locked: bool = False
    """Whether a command is running, which may yet finish what is unfinished."""
    release: UnfinishedRelease | None = None
    up: UnfinishedUp | None = None
    rollback: tuple[str, ...] = ()
    """The subcommand and its arguments that return to the release before the current one, if any."""
    pinned: tuple[str, str] | None = None
    """The ID of the release that `up` keeps instead of building the app, and how it was deployed."""
    refused_at: str = ""
    """When the app was refused, if no release has ever been deployed."""
    skipped: dict[str, str] = field(default_factory=dict)
    """Host -> when it missed a deployment."""
    drained: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Drained host -> the queues of its worker nodes."""
    hosts: tuple[str, ...] = ()
    """The hosts of the inventory and of the last deployment."""
    other_command: str = ""
    """The command that holds the lock, and who runs it, unless that is the observer itself."""
