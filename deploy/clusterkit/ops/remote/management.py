"""What the operator asks RabbitMQ's HTTP API."""

from __future__ import annotations

import contextlib
import ssl
import time
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final, Self

import httpx

from clusterkit.runtime._util import quorum_members
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

#: Seconds a question may take.
_TIMEOUT = 5.0
#: Seconds that a question has at least, for a time-out of 0 is none.
_LEAST = 0.01
#: Seconds that declaring may take: the broker answers when all is on its disks.
_DECLARING = 120.0
_CHECK_FAILED: Final = httpx.codes.SERVICE_UNAVAILABLE
#: What ends an alarm, by its kind.
ENDS_ALARM: Final = {
    "memory": "let the workers empty the queues, or give the host more memory",
    "disk": "free space on the host's disk",
}


@dataclass(frozen=True)
class Queue:
    """A queue as the broker counts it; ``ready`` and ``unacknowledged`` are messages.

    Those that failed and wait for their next delivery (RabbitMQ 4.3) are ready, too.
    """

    name: str
    type: str
    ready: int
    unacknowledged: int
    consumers: int
    members: tuple[str, ...] = ()
    """Broker nodes that hold it; of a quorum queue, its members."""
    held: int = 0
    """Messages that died and wait in it until the queue for them takes them."""
    counted: bool = True
    """False while the broker has no figures: for seconds after it was made, or went to another node."""

    @property
    def messages(self) -> int:
        """All that would be lost with the queue."""
        return self.ready + self.unacknowledged + self.held

    @classmethod
    def from_api(cls, item: dict[str, Any]) -> Self:
        """Make a queue from an item of ``/api/queues``."""
        ready = item.get("messages_ready", 0) + item.get("messages_delayed", 0)
        unacknowledged = item.get("messages_unacknowledged", 0)
        return cls(
            name=item["name"],
            type=item.get("type", "?"),
            ready=ready,
            unacknowledged=unacknowledged,
            consumers=item.get("consumers", 0),
            members=tuple(item.get("members", ())),
            held=max(item.get("messages", 0) - ready - unacknowledged, 0),
            counted="messages_ready" in item and "consumers" in item,
        )

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON-safe values; figures that the broker does not have are null."""
        unknown = {} if self.counted else dict.fromkeys(("ready", "unacknowledged", "consumers", "held"))
        return {**asdict(self), **unknown}


@dataclass(frozen=True)
class Node:
    """A broker node: ``running`` as its peers see it; alarms hold publishers back."""

    name: str
    running: bool
    memory_alarm: bool
    disk_alarm: bool
    partitioned_from: tuple[str, ...]

    @classmethod
    def from_api(cls, item: dict[str, Any]) -> Self:
        """Make a node from an item of ``/api/nodes``; of a node that is down little is known."""
        return cls(
            name=item["name"],
            running=item.get("running", False),
            memory_alarm=item.get("mem_alarm", False),
            disk_alarm=item.get("disk_free_alarm", False),
            partitioned_from=tuple(item.get("partitions", ())),
        )


@dataclass(frozen=True)
class Holdings:
    """What a broker holds, and RabbitMQ's version."""

    version: str
    queues: dict[str, Queue]
    declared: dict[str, list[dict[str, Any]]]
    """Exchanges, bindings and policies, as definitions have them."""


class Broker:
    """RabbitMQ's HTTP API as one user, at whichever of ``urls`` answers.

    ``ca_file`` is the certificate authority of ``https`` addresses.
    """

    def __init__(self, urls: Sequence[str], user: str, password: str, ca_file: str = "") -> None:
        self._urls = list(urls)
        self._give_up_at: float | None = None
        #: What nodes were asked all at once, in threads.
        self._asked: list[Future[httpx.Response]] = []
        self._client = httpx.Client(
            auth=(user, password),
            timeout=_TIMEOUT,
            trust_env=False,
            verify=ssl.create_default_context(cafile=ca_file) if ca_file else False,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Close the connections, as soon as no thread reads from one.

        Whatever was opened next would get the number of a socket that was closed under its reader, who would
        take five bytes from it, as TLS begins to read.
        """
        self._close_if_over()
        for answer in self._asked:
            answer.add_done_callback(self._close_if_over)

    def _close_if_over(self, *_: object) -> None:
        if all(answer.done() for answer in self._asked):
            self._client.close()

    @contextlib.contextmanager
    def within(self, seconds: float) -> Iterator[None]:
        """Give what is asked meanwhile so many seconds, all of it together."""
        self._give_up_at = time.monotonic() + seconds
        try:
            yield
        finally:
            self._give_up_at = None

    def version(self) -> str:
        """Return RabbitMQ's version."""
        return str(self._get("overview")["rabbitmq_version"])

    def queues(self) -> dict[str, Queue]:
        """Return every queue of the virtual host ``/`` by name."""
        found = self._get("queues/%2F", params={"disable_stats": "false", "enable_queue_totals": "true"})
        return {item["name"]: Queue.from_api(item) for item in found}

    def nodes(self) -> tuple[Node, ...]:
        """Return every node of the broker's cluster, as one sees them that is with the majority, if any is.

        A node that is cut off takes all others for down, and with RabbitMQ 4.3 it goes on answering. All are
        asked at once, for one may hang. What is asked next is asked at the node whose answer this is.

        Raises:
            ClusterUnreachableError: none answers.
        """
        found: tuple[Node, ...] = ()
        problems = []
        pool = ThreadPoolExecutor(len(self._urls))
        asked = {pool.submit(self._ask_at, url, "GET", "nodes"): url for url in self._urls}
        self._asked += asked
        for answer in as_completed(asked):
            try:
                found = tuple(Node.from_api(item) for item in answer.result().json())
            except httpx.HTTPError as error:
                problems.append(f"{asked[answer]}: {error}")
                continue
            self._urls.remove(asked[answer])
            self._urls.insert(0, asked[answer])
            if 2 * sum(node.running for node in found) > len(found):
                break
        pool.shutdown(wait=False)
        if len(problems) == len(asked):
            raise _unanswered(problems)
        return found

    def alarms(self) -> tuple[str, ...]:
        """Return each alarm, which holds all publishers back: at which node, why, and what ends it."""
        return tuple(alarm for node in self._get("nodes") for alarm in _alarms(node))

    def members_down(self) -> dict[str, list[str]]:
        """Return running node -> the quorum queues whose member on it is down at this moment.

        Raises:
            ClusterUnreachableError: no broker answers.
        """
        running = [node["name"] for node in self.items("nodes", "name", "running") if node.get("running")]
        return quorum_members.members_down(
            self.items("queues/%2F", "name", "members", "online"), running, self._query
        )

    def _query(self, path: str) -> Any:
        try:
            return self._ask_at(self._urls[0], "GET", path).json()
        except httpx.HTTPStatusError as error:  # a health check that fails says why in its body
            return error.response.json() if error.response.status_code == _CHECK_FAILED else None
        except httpx.HTTPError:
            return None

    def holdings(self) -> Holdings:
        """Return what it holds."""
        return Holdings(self.version(), self.queues(), self.declared())

    def items(self, path: str, *names: str) -> list[dict[str, Any]]:
        """Return what the API lists at ``path`` as it says it; of each item only what ``names`` has."""
        found: list[dict[str, Any]] = self._get(path, params={"columns": ",".join(names)})
        return found

    def declared(self) -> dict[str, list[dict[str, Any]]]:
        """Return exchanges, bindings and policies of the virtual host ``/``, as definitions have them."""
        return {section: self._get(f"{section}/%2F") for section in ("exchanges", "bindings", "policies")}

    def definitions(self) -> dict[str, Any]:
        """Return users, rights, policies, exchanges, queues and bindings; only an administrator may."""
        found: dict[str, Any] = self._get("definitions")
        return found

    def add_definitions(self, definitions: dict[str, Any]) -> None:
        """Declare what is in ``definitions`` and not there; only an administrator may.

        Raises:
            ClusterUnreachableError: no broker answers, or it refuses them.
        """
        self._ask("POST", "definitions", json=definitions, timeout=_DECLARING)

    def remove_policy(self, name: str) -> None:
        """Remove a policy that is there; only an administrator may."""
        self._ask("DELETE", f"policies/%2F/{name}")

    def remove_user(self, name: str) -> None:
        """Remove a user that is there, which closes its connections; only an administrator may."""
        self._ask("DELETE", f"users/{name}", timeout=_DECLARING)

    def _get(self, path: str, params: dict[str, str] | None = None) -> Any:
        return self._ask("GET", path, params=params).json()

    def _ask(self, method: str, path: str, **options: Any) -> httpx.Response:
        problems = []
        for url in tuple(self._urls):
            try:
                return self._ask_at(url, method, path, **options)
            except httpx.HTTPError as error:
                problems.append(f"{url}: {error}")
                self._urls.append(self._urls.pop(0))  # the next question begins where one answers
        raise _unanswered(problems)

    def _ask_at(self, url: str, method: str, path: str, **options: Any) -> httpx.Response:
        if self._give_up_at is not None:
            options["timeout"] = max(self._give_up_at - time.monotonic(), _LEAST)
        return self._client.request(method, f"{url.rstrip('/')}/api/{path}", **options).raise_for_status()


def _unanswered(problems: list[str]) -> ClusterUnreachableError:
    return ClusterUnreachableError(
        f"RabbitMQ's HTTP API does not answer: {'; '.join(problems)}",
        next_step="make cluster-logs SERVICE=rabbitmq",
    )


def _alarms(node: dict[str, Any]) -> Iterator[str]:
    if node.get("disk_free_alarm"):
        free, needed = (node[name] // 10**6 for name in ("disk_free", "disk_free_limit"))
        yield _alarm(node, "disk", f"{free:,} MB are free, and {needed:,} MB have to be")
    if node.get("mem_alarm"):
        used, limit = (node[name] // 10**6 for name in ("mem_used", "mem_limit"))
        yield _alarm(node, "memory", f"{used:,} MB are used, and {limit:,} MB may be")


def _alarm(node: dict[str, Any], kind: str, why: str) -> str:
    return f"{node['name']}: {kind} alarm: {why}\n    {ENDS_ALARM[kind]}; the alarm ends by itself"
