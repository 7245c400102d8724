"""Status records shared by the modules that collect, check and display a cluster's state."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING  # noqa: TID251

from clusterkit.runtime.monitor.catalogue.observations import (
    NO_ANSWER,
    NO_REPLICA,
    RETIRING,
    STRAY,
    TIMED_OUT,
    UNREACHABLE,
    UNRESPONSIVE,
    NodeStatus,
    ServiceStatus,
)

if TYPE_CHECKING:  # a dataclass would resolve these imports if they were lazy
    from clusterkit.ops.config.host_requirements import HostFacts

__all__ = [
    "NO_ANSWER",
    "NO_REPLICA",
    "RETIRING",
    "STRAY",
    "TIMED_OUT",
    "UNREACHABLE",
    "UNRESPONSIVE",
    "NodeStatus",
    "ServiceStatus",
]


#: Host -> its manual changes, or None if it did not answer.
type Drift = dict[str, list[str] | None]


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
