"""Read and change a RabbitMQ cluster through the management HTTP API of any of its nodes."""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self
from urllib.parse import quote

from clusterkit.runtime._util import quorum_members
from clusterkit.runtime._util.rabbitmq_api import ERRORS, HttpApi
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

#: Default request timeout in seconds.
_TIMEOUT = 5.0
#: Lower bound in seconds, because a timeout of 0 does not work as one.
_MIN_TIMEOUT = 0.01
#: Timeout in seconds for changes: the broker replies only after writing them to disk.
_WRITE_TIMEOUT = 120.0
_USAGE: Final = ("mem_used", "mem_limit", "disk_free", "disk_free_limit")
#: Seconds to wait for fresh queue statistics; RabbitMQ updates them every 5 s.
STATS_DELAY: Final = 6.0
ALARM_ADVICE: Final = {
    "memory": "let the workers empty the queues, or give the host more memory",
    "disk": "free up space on the host's disk",
}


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


class Broker:
    """A client of RabbitMQ's HTTP API that fails over between ``urls``.

    ``ca_file`` is the CA certificate for ``https`` URLs. Requests raise ClusterUnreachableError if they fail
    on every URL.
    """

    def __init__(
        self, urls: Sequence[str], user: str, password: str, ca_file: str = "", vhost: str = "/"
    ) -> None:
        self.vhost = vhost
        ca = Path(ca_file).read_text(encoding="ascii") if ca_file else ""
        self._nodes = [HttpApi(url, user, password, ca) for url in urls]
        self._deadline: float | None = None
        #: Seconds to wait for each request that changes nothing.
        self.timeout = _TIMEOUT

    @contextlib.contextmanager
    def within(self, seconds: float) -> Iterator[None]:
        """Limit all requests made inside the block to ``seconds`` in total."""
        self._deadline = time.monotonic() + seconds
        try:
            yield
        finally:
            self._deadline = None

    def scoped(self, kind: str) -> str:
        """Return the API path of the virtual host's objects of ``kind``, such as "queues"."""
        return f"{kind}/{quote(self.vhost, safe='')}"

    def version(self) -> str:
        """Return RabbitMQ's version."""
        return str(self.get("overview")["rabbitmq_version"])

    def queues(self) -> dict[str, Queue]:
        """Return every queue of the virtual host by name."""
        found = self.get(f"{self.scoped('queues')}?disable_stats=false&enable_queue_totals=true")
        return {item["name"]: Queue.from_api(item) for item in found}

    def nodes(self) -> tuple[Node, ...]:
        """Return all broker nodes, preferably as reported by a node that sees a majority of them running.

        An isolated RabbitMQ 4.3 node keeps replying, but reports all other nodes as down. All nodes are
        queried in parallel because any of them may hang. Later requests go to the node whose reply was used.
        """
        found: tuple[Node, ...] = ()
        errors = []
        pool = ThreadPoolExecutor(len(self._nodes))
        requests = {pool.submit(api.request, "GET", "nodes", None, self._limit()): api for api in self._nodes}
        for future in as_completed(requests):
            try:
                found = tuple(Node.from_api(item) for item in future.result())
            except ERRORS as error:
                errors.append(f"{requests[future].url}: {error}")
                continue
            self._nodes.remove(requests[future])
            self._nodes.insert(0, requests[future])
            if 2 * sum(node.running for node in found) > len(found):
                break
        pool.shutdown(wait=False)
        if len(errors) == len(requests):
            raise _unreachable(errors)
        return found

    def alarms(self) -> tuple[str, ...]:
        """Return a message for each memory or disk alarm, with the node, the cause and the fix."""
        return tuple(alarm for node in self.get("nodes") for alarm in _alarms(node))

    def members_down(self) -> dict[str, list[str]]:
        """Map each running broker node to the quorum queues that have a stopped replica on that node."""
        running = [node["name"] for node in self.items("nodes", "name", "running") if node.get("running")]
        return quorum_members.members_down(
            self.items(self.scoped("queues"), "name", "members", "online"), running, self._query, self.vhost
        )

    def _query(self, path: str) -> Any:
        try:
            return self._nodes[0].query(path, self._limit())
        except ERRORS:
            return None

    def items(self, path: str, *names: str) -> list[dict[str, Any]]:
        """GET the list at the API endpoint ``path``, requesting only the fields in ``names``."""
        found: list[dict[str, Any]] = self.get(f"{path}?columns={','.join(names)}")
        return found

    def declared(self) -> dict[str, list[dict[str, Any]]]:
        """Return the exchanges, bindings and policies of the virtual host, in definitions format."""
        return {section: self.get(self.scoped(section)) for section in ("exchanges", "bindings", "policies")}

    def definitions(self) -> dict[str, Any]:
        """Return users, permissions, policies, exchanges, queues and bindings. Requires an administrator."""
        found: dict[str, Any] = self.get("definitions")
        return found

    def add_definitions(self, definitions: dict[str, Any]) -> None:
        """Import ``definitions``, declaring the objects that are missing. Requires an administrator."""
        self._request("POST", "definitions", definitions, timeout=_WRITE_TIMEOUT)

    def remove_policy(self, name: str) -> None:
        """Delete an existing policy. Requires an administrator."""
        self._request("DELETE", f"{self.scoped('policies')}/{quote(name)}")

    def remove_user(self, name: str) -> None:
        """Delete an existing user and close that user's connections. Requires an administrator."""
        self._request("DELETE", f"users/{quote(name)}", timeout=_WRITE_TIMEOUT)

    def get(self, path: str) -> Any:
        """GET ``path`` from the first node that answers."""
        return self._request("GET", path)

    def _request(self, method: str, path: str, body: object = None, timeout: float | None = None) -> Any:
        errors = []
        for api in tuple(self._nodes):
            try:
                return api.request(method, path, body, self._limit(timeout))
            except ERRORS as error:
                errors.append(f"{api.url}: {error}")
                self._nodes.append(self._nodes.pop(0))  # try the failed node last next time
        raise _unreachable(errors)

    def _limit(self, timeout: float | None = None) -> float:
        """Return the seconds that the next request may take."""
        if self._deadline is None:
            return timeout or self.timeout
        return max(self._deadline - time.monotonic(), _MIN_TIMEOUT)


def _unreachable(errors: list[str]) -> ClusterUnreachableError:
    return ClusterUnreachableError(
        f"RabbitMQ's HTTP API does not answer: {'; '.join(errors)}",
        next_step="clusterkit cluster logs --service rabbitmq",
    )


def _alarms(node: dict[str, Any]) -> Iterator[str]:
    if node.get("disk_free_alarm"):
        free, needed = (node[name] // 10**6 for name in ("disk_free", "disk_free_limit"))
        yield _alarm(node, "disk", f"{free:,} MB are free, and {needed:,} MB are required")
    if node.get("mem_alarm"):
        used, limit = (node[name] // 10**6 for name in ("mem_used", "mem_limit"))
        yield _alarm(node, "memory", f"{used:,} MB are used, and the limit is {limit:,} MB")


def _alarm(node: dict[str, Any], kind: str, why: str) -> str:
    return f"{node['name']}: {kind} alarm: {why}\n    {ALARM_ADVICE[kind]}; the alarm then clears by itself"
