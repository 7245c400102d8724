"""Queues and broker nodes, as RabbitMQ's HTTP API reports them.

The status, the commands, the pages and the metrics all get their queues from `read`. To use another of
RabbitMQ's values, add a field to `Queue`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, Final, Self
from urllib.parse import quote

#: Seconds between two samples, which is the interval of RabbitMQ's statistics.
STEP: Final = 5
_TOTALS: Final = "disable_stats=false&enable_queue_totals=true"
_SAMPLES: Final = (
    f"lengths_age=60&lengths_incr={STEP}&msg_rates_age=60&msg_rates_incr={STEP}&columns=name,messages_details,"
    "messages_ready_details.samples,messages_unacknowledged_details.samples,message_stats.ack_details"
)
#: The periods for which RabbitMQ keeps samples by default, and the seconds between two of them.
_RETENTION: Final = ((600, STEP), (3_600, 60), (28_800, 600), (86_400, 1_800))
_USAGE: Final = ("mem_used", "mem_limit", "disk_free", "disk_free_limit")


@dataclass(frozen=True)
class Samples:
    """A queue's last minute. Each series has a value for every `STEP`, oldest first, or is empty."""

    ready: tuple[int, ...] = ()
    held: tuple[int, ...] = ()
    """The series of the same fields of `Queue`."""
    mean_out_rate: float = 0
    growth: float = 0
    """The minute's averages, in messages per second: acknowledgements, and the change of the length."""

    @classmethod
    def from_api(cls, item: dict[str, Any]) -> Self:
        """Create the samples from an item of ``/api/queues`` that has them."""
        lengths, acks = _nested(item, "messages_details"), _nested(item, "message_stats", "ack_details")
        ready = _series(_nested(item, "messages_ready_details"))
        unacknowledged = _series(_nested(item, "messages_unacknowledged_details"))
        counts = zip(_series(lengths), ready, unacknowledged, strict=False)
        return cls(
            ready=ready,
            held=tuple(total - waiting - delivered for total, waiting, delivered in counts),
            mean_out_rate=max(acks.get("avg_rate", 0), 0),
            growth=lengths.get("avg_rate", 0),
        )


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
    has_settings: bool = False
    """Whether the queue runs and has reported ``settings``, so that a missing key is really not set."""
    online: tuple[str, ...] | None = None
    """The ``members`` that are up; None if the broker does not say."""
    exclusive: bool = False
    acknowledged: int = 0
    """Number of messages that consumers have acknowledged. A restart resets it."""
    samples: Samples = Samples()
    """Empty unless the queue comes from `with_samples`."""

    @property
    def messages(self) -> int:
        """The number of messages that deleting the queue would lose."""
        return self.ready + self.unacknowledged + self.held

    @classmethod
    def from_api(cls, item: dict[str, Any]) -> Self:
        """Create a queue from an item of ``/api/queues``."""
        item = {key: value for key, value in item.items() if value is not None}
        ready = item.get("messages_ready", 0) + item.get("messages_delayed", 0)
        unacknowledged = item.get("messages_unacknowledged", 0)
        out_rate = _nested(item, "message_stats", "ack_details").get("rate", 0)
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
            in_rate=max(out_rate + _nested(item, "messages_details").get("rate", 0), 0),
            out_rate=out_rate,
            policy=item.get("policy", ""),
            operator_policy=item.get("operator_policy", ""),
            settings=_nested(item, "effective_policy_definition"),
            size=item.get("message_bytes", 0),
            has_settings=item.get("state") == "running" and "effective_policy_definition" in item,
            online=tuple(item["online"]) if "online" in item else None,
            exclusive=item.get("exclusive", False),
            acknowledged=_nested(item, "message_stats").get("ack", 0),
        )

    def to_json(self) -> dict[str, Any]:
        """Return the queue for `status --json`. Counts that the broker has not reported are None."""
        return {
            "name": self.name,
            "type": self.type,
            "ready": self.ready if self.counted else None,
            "unacknowledged": self.unacknowledged if self.counted else None,
            "consumers": self.consumers if self.counted else None,
            "members": self.members,
            "held": self.held if self.counted else None,
            "counted": self.counted,
            "in_rate": self.in_rate if self.counted else None,
            "out_rate": self.out_rate if self.counted else None,
            "policy": self.policy,
            "operator_policy": self.operator_policy,
            "settings": self.settings,
            "size": self.size,
        }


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
    in_maintenance: bool = False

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
            in_maintenance=item.get("being_drained") is True,
        )


def read(get: Callable[[str], Any], vhost: str) -> dict[str, Queue]:
    """Return the queues by name. ``get`` requests a path of the HTTP API, and its errors propagate."""
    return {item["name"]: Queue.from_api(item) for item in get(_path(vhost, _TOTALS))}


def find(get: Callable[[str], Any], vhost: str, name: str) -> Queue | None:
    """Return the queue ``name``, or None if it does not exist or ``get`` returns no list.

    This lists all queues, because a monitor's proxy forwards no request for a single one.
    """
    item = _by_name(get(_path(vhost, _TOTALS))).get(name)
    return Queue.from_api(item) if item else None


def with_samples(queues: Mapping[str, Queue], get: Callable[[str], Any], vhost: str) -> dict[str, Queue]:
    """Return ``queues`` with the samples that the broker has.

    This is a second request, because a reply with samples has the counts of its last sample, not the latest.
    """
    items = _by_name(get(_path(vhost, _SAMPLES)))
    return {
        name: replace(queue, samples=Samples.from_api(items[name])) if name in items else queue
        for name, queue in queues.items()
    }


def log_of(query: Callable[[str], Any], vhost: str, name: str) -> tuple[int, int | None]:
    """Return the indexes of a quorum queue's last snapshot, and of its last log entry or None."""
    reply = query(f"queues/quorum/{quote(vhost, safe='')}/{quote(name, safe='')}/status")
    members = reply if isinstance(reply, list) else ()
    leader: dict[str, Any] = next((each for each in members if each.get("Raft State") == "leader"), {})
    snapshot, last = leader.get("Snapshot Index"), leader.get("Last Log Index")
    return snapshot if isinstance(snapshot, int) else 0, last if isinstance(last, int) else None


def ready_age(query: Callable[[str], Any], vhost: str, queue: Queue) -> float | None:
    """Return the seconds for which the first message of ``queue`` has been ready, or None if that is unknown.

    A message is older than a sample if the queue had more then than it has since delivered, and has more now
    than it has since received. Each test alone would be misled: by expiry, and by delayed tasks, which
    RabbitMQ does not count as received. With priorities, the oldest message can be older still.
    """
    age = None
    for period, step in _RETENTION:
        parameters = (
            f"page=1&use_regex=true&name={quote(f'^{re.escape(queue.name)}$', safe='')}"
            f"&lengths_age={period}&lengths_incr={step}&msg_rates_age={period}&msg_rates_incr={step}"
        )
        item = _by_name((query(_path(vhost, parameters)) or {}).get("items")).get(queue.name, {})
        ready, counters = _series(_nested(item, "messages_ready_details")), _nested(item, "message_stats")
        if queue.unacknowledged and not counters:  # the broker's `rates_mode` is `none`
            break
        delivered, received = (
            _series(_nested(counters, f"{key}_details")) for key in ("deliver_get", "publish")
        )
        for back, length in enumerate(reversed(ready), 1):
            age = age or STEP / 2  # the latest sample may not have it yet
            if length <= _increase(delivered[-back:]) or ready[-1] <= _increase(received[-back:]):
                return age
            age = max(age, (back - 0.5) * step)
    return age


def memberships(queues: Iterable[Queue]) -> list[dict[str, Any]]:
    """Return ``queues`` for `quorum_members`, which also runs on hosts where it cannot import `Queue`."""
    known = (queue for queue in queues if queue.online is not None)
    return [{"name": queue.name, "members": queue.members, "online": queue.online} for queue in known]


def _path(vhost: str, parameters: str) -> str:
    return f"queues/{quote(vhost, safe='')}?{parameters}"


def _by_name(reply: object) -> dict[str, dict[str, Any]]:
    return {item["name"]: item for item in reply} if isinstance(reply, list) else {}


def _nested(item: dict[str, Any], *keys: str) -> dict[str, Any]:
    """Return the object at the path ``keys``, or {}. RabbitMQ writes an empty object as []."""
    for key in keys:
        item = item.get(key) or {}
    return item


def _series(details: dict[str, Any]) -> tuple[int, ...]:
    samples = sorted(details.get("samples", ()), key=lambda sample: sample["timestamp"])
    return tuple(sample["sample"] for sample in samples)


def _increase(totals: Sequence[int]) -> int:
    return sum(max(after - before, 0) for before, after in pairwise(totals))  # a restart resets the counter
