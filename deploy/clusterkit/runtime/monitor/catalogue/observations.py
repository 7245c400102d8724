"""The facts that entries of several subjects read. A fact that only one subject reads is defined with it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from clusterkit.runtime.contract.counters import Report
    from clusterkit.runtime.monitor.queues.statistics import Node, Queue

#: State of a replaced service that is finishing its running tasks (role `service`).
RETIRING: Final = "retiring"
#: States of a host whose services are unknown: the connection failed, or the query timed out.
UNREACHABLE: Final = "unreachable"
TIMED_OUT: Final = "no answer in time"
NO_ANSWER: Final = (UNREACHABLE, TIMED_OUT)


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


@dataclass(frozen=True)
class Paused:
    """The queues that an operator has paused."""

    queues: tuple[str, ...]


@dataclass(frozen=True)
class StoreInfo:
    """The `INFO` of the result store's master."""

    info: dict[str, Any]
