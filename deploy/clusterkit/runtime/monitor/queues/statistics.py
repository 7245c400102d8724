"""Queues and broker nodes, as RabbitMQ's HTTP API reports them."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Any, Final, Self

_USAGE: Final = ("mem_used", "mem_limit", "disk_free", "disk_free_limit")


@dataclass(frozen=True)
class Queue:
    """Statistics of a queue; ``ready`` and ``unacknowledged`` are numbers of messages.

    ``ready`` includes failed messages that are waiting for a delayed redelivery (RabbitMQ 4.3).
    """

    name: str
    type: str
    ready: int
    unacknowledged: int
    consumers: int
    members: tuple[str, ...] = ()
    """The broker nodes that have a replica of this quorum queue."""
    held: int = 0
    """Number of dead-lettered messages that the dead-letter queue has not accepted yet."""
    counted: bool = True
    """False while the broker has no statistics: for a few seconds after a declaration or leader change."""
    in_rate: float = 0
    out_rate: float = 0
    """Messages per second that entered the queue, and that consumers acknowledged, in the last 5 s."""
    policy: str = ""
    operator_policy: str = ""
    settings: dict[str, Any] = field(default_factory=dict)
    """The combined definition of both policies."""
    size: int = 0
    """Bytes in the bodies of the messages."""

    @property
    def messages(self) -> int:
        """The number of messages that deleting the queue would lose."""
        return self.ready + self.unacknowledged + self.held

    @classmethod
    def from_api(cls, item: dict[str, Any]) -> Self:
        """Create a queue from an item of ``/api/queues``."""
        ready = item.get("messages_ready", 0) + item.get("messages_delayed", 0)
        unacknowledged = item.get("messages_unacknowledged", 0)
        out_rate = item.get("message_stats", {}).get("ack_details", {}).get("rate", 0)
        return cls(
            name=item["name"],
            type=item.get("type", "?"),
            ready=ready,
            unacknowledged=unacknowledged,
            consumers=item.get("consumers", 0),
            members=tuple(item.get("members", ())),
            held=max(item.get("messages", 0) - ready - unacknowledged, 0),
            counted="messages_ready" in item and "consumers" in item,
            # RabbitMQ's publish rate omits delayed tasks, which arrive by dead-lettering.
            in_rate=max(out_rate + item.get("messages_details", {}).get("rate", 0), 0),
            out_rate=out_rate,
            policy=item.get("policy") or "",
            operator_policy=item.get("operator_policy") or "",
            settings=item.get("effective_policy_definition") or {},
            size=item.get("message_bytes", 0),
        )

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a JSON-serialisable dict. Counts the broker has not reported are None."""
        counts = ("ready", "unacknowledged", "consumers", "held", "in_rate", "out_rate")
        return {**asdict(self), **({} if self.counted else dict.fromkeys(counts))}


@dataclass(frozen=True)
class Node:
    """A RabbitMQ node, as reported by the HTTP API. A memory or disk alarm blocks publishers."""

    name: str
    running: bool
    memory_alarm: bool
    disk_alarm: bool
    partitioned_from: tuple[str, ...]
    usage: dict[str, int] = field(default_factory=dict)
    """Memory and disk space with their limits, in bytes; empty while the node has no statistics."""

    @classmethod
    def from_api(cls, item: dict[str, Any]) -> Self:
        """Create a node from an item of ``/api/nodes``, which omits most fields if the node is down."""
        return cls(
            name=item["name"],
            running=item.get("running", False),
            memory_alarm=item.get("mem_alarm", False),
            disk_alarm=item.get("disk_free_alarm", False),
            partitioned_from=tuple(item.get("partitions", ())),
            usage={name: item[name] for name in _USAGE} if item.keys() >= {*_USAGE} else {},
        )
