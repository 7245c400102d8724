"""Status records shared by the modules that collect, check and display a cluster's state."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract.replies import Degradation, Leaks, PauseState, Sizing
from clusterkit.runtime.monitor.catalogue.observations import (
    NO_ANSWER,
    RETIRING,
    TIMED_OUT,
    UNREACHABLE,
    ServiceStatus,
)

if TYPE_CHECKING:
    from clusterkit.ops.config.host_requirements import HostFacts

__all__ = ["NO_ANSWER", "RETIRING", "TIMED_OUT", "UNREACHABLE", "ServiceStatus"]

#: ``NodeStatus.problem`` of a worker node that does not reply to control commands.
UNRESPONSIVE: Final = "does not answer"
#: ``NodeStatus.problem`` of a worker that consumes tasks, although the inventory does not list it.
STRAY: Final = "is not in the inventory"
#: ``NodeStatus.problem`` of an external node that has no consuming replica, and may not scale to zero.
NO_REPLICA: Final = "has no replica"
_METRICS: Final = ("concurrency", "processes", "running", "done", "uptime")

#: Host -> its manual changes, or None if it did not answer.
Drift = dict[str, list[str] | None]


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
class Hosts:
    """The result of querying all hosts for their services, clocks and disks."""

    services: tuple[ServiceStatus, ...]
    clocks: dict[str, int] = field(default_factory=dict)
    """Host -> clock offset from the control machine in seconds, positive if the host is ahead."""
    full_disks: dict[tuple[str, str], int] = field(default_factory=dict)
    """(host, mount point) -> free bytes, for each filesystem that counts as full."""
    edited: dict[tuple[str, str], list[str]] = field(default_factory=dict)
    """(host, running service) -> its files that differed from the deployed ones when it started."""
    dev_source: str = ""
    """The folder from which `clusterkit dev` runs the app; empty if `clusterkit dev` is not running."""
    refused: tuple[str, ...] = ()
    """For the doctor: preflight problems that would stop the next deployment."""
    checked: dict[str, HostFacts] = field(default_factory=dict)
    """For the doctor: the facts of each host, if the preflight checks passed."""
    drift: Drift | None = field(default_factory=dict)
    """For the doctor: manual changes by host. None if there is no baseline to compare with."""
    observed: tuple[object, ...] = ()
    """Further facts for the catalogue, from the hosts."""
