"""Read and change a RabbitMQ cluster through the management HTTP API of any of its nodes."""

import contextlib
import json
import time
import urllib.error
from concurrent.futures import ThreadPoolExecutor, as_completed
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, Literal
from urllib.parse import quote
lazy from collections.abc import Iterator, Sequence

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory.model.existing import GUIDE
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor import quorum_members
from clusterkit.runtime.monitor.catalogue.brokers import ALARM_ADVICE
from clusterkit.runtime.monitor.queues import statistics
from clusterkit.runtime.monitor.queues.statistics import Node, Queue
from clusterkit.runtime.monitor.rabbitmq_api import ERRORS, HttpApi

__all__ = ["STATS_DELAY", "ApiError", "Broker", "Node", "Queue"]

#: Default request timeout in seconds.
_TIMEOUT = 5.0
#: Lower bound in seconds, because a timeout of 0 does not work as one.
_MIN_TIMEOUT = 0.01
#: Timeout in seconds for changes: the broker replies only after writing them to disk.
_WRITE_TIMEOUT = 120.0
#: Seconds to wait for fresh queue statistics; RabbitMQ updates them every 5 s.
STATS_DELAY: Final = 6.0


#: What a login may see: all of the cluster's own broker, or one virtual host of an existing broker.
type Access = Literal["own", "administrator", "policymaker"]


class ApiError(ClusterUnreachableError):
    """RabbitMQ's HTTP API answered with the error ``status``."""

    status = 0


class Broker:
    """A client of RabbitMQ's HTTP API that fails over between ``urls``.

    ``ca_file`` is the CA certificate for ``https`` URLs. Requests raise ClusterUnreachableError if they fail
    on every URL.
    """

    def __init__(  # noqa: PLR0913 - the parts of a login
        self,
        urls: Sequence[str],
        user: str,
        password: str,
        ca_file: str = "",
        vhost: str = "/",
        *,
        access: Access = "own",
    ) -> None:
        self.vhost, self._access = vhost, access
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
        """Return RabbitMQ's version. Raise `PreflightError` if the broker only imitates RabbitMQ's API."""
        overview = self.get("overview")
        if "lavinmq_version" in overview or "rabbitmq_version" not in overview:
            name = "LavinMQ" if "lavinmq_version" in overview else "not RabbitMQ"
            raise PreflightError(
                f"the broker at {self._nodes[0].url} is {name}; clusterkit needs RabbitMQ's quorum queues"
                " and at-least-once dead-lettering to lose no task",
                next_step="use a RabbitMQ broker, or remove `broker_url` to let clusterkit install one",
            )
        return str(overview["rabbitmq_version"])

    def vhosts(self) -> set[str]:
        """Return the names of the virtual hosts that the login sees. An administrator sees all."""
        return {vhost["name"] for vhost in self.items("vhosts", "name")}

    def queues(self) -> dict[str, Queue]:
        """Return every queue of the virtual host by name."""
        return statistics.read(self.get, self.vhost)

    def nodes(self) -> tuple[Node, ...]:
        """Return all broker nodes, preferably as reported by a node that sees a majority of them running.

        An isolated RabbitMQ 4.3 node keeps replying, but reports all other nodes as down. All nodes are
        queried in parallel because any of them may hang. Later requests go to the node whose reply was used.
        """
        if self._access == "policymaker":
            return tuple(map(Node.from_api, self._listed_nodes()))
        nodes: tuple[Node, ...] = ()
        errors = []
        pool = ThreadPoolExecutor(len(self._nodes))
        requests = {pool.submit(api.request, "GET", "nodes", None, self._limit()): api for api in self._nodes}
        for future in as_completed(requests):
            try:
                nodes = tuple(Node.from_api(item) for item in future.result())
            except ERRORS as error:
                errors.append(f"{requests[future].url}: {error}")
                continue
            self._nodes.remove(requests[future])
            self._nodes.insert(0, requests[future])
            if 2 * sum(node.running for node in nodes) > len(nodes):
                break
        pool.shutdown(wait=False)
        if len(errors) == len(requests):
            raise self._failure(errors)
        return nodes

    def _listed_nodes(self) -> list[dict[str, Any]]:
        if self._access != "policymaker":
            return list(self.get("nodes"))
        return quorum_members.nodes_of(statistics.memberships(self.queues().values()), self._query)

    def alarms(self) -> tuple[str, ...]:
        """Return a message for each memory or disk alarm, with the node, the cause and the fix."""
        return tuple(alarm for node in self._listed_nodes() for alarm in _alarms(node))

    def members_down(self) -> dict[str, list[str]]:
        """Map each running broker node to the quorum queues that have a stopped replica on that node."""
        running = [node["name"] for node in self._listed_nodes() if node.get("running")]
        queues = statistics.memberships(self.queues().values())
        return quorum_members.members_down(queues, running, self._query, self.vhost)

    def log_length(self, queue: str) -> int | None:
        """Return the entries in a quorum queue's log since its last snapshot, or None if that is unknown."""
        snapshot, last = statistics.log_of(self._query, self.vhost, queue)
        return None if last is None else last - snapshot

    def _query(self, path: str) -> Any:
        try:
            return self._nodes[0].query(path, self._limit())
        except ERRORS:
            return None

    def listing(self, path: str) -> list[dict[str, Any]] | None:
        """GET the list at ``path``. Return None if the broker answers, but does not show it to this user."""
        try:
            return list(self.get(path))
        except ApiError:
            return None

    def items(self, path: str, *names: str) -> list[dict[str, Any]]:
        """GET the list at the API endpoint ``path``, requesting only the fields in ``names``."""
        items: list[dict[str, Any]] = self.get(f"{path}?columns={','.join(names)}")
        return items

    def declared(self) -> dict[str, list[dict[str, Any]]]:
        """Return the exchanges, bindings and policies of the virtual host, in definitions format."""
        return {section: self.get(self.scoped(section)) for section in ("exchanges", "bindings", "policies")}

    def definitions(self) -> dict[str, Any]:
        """Return users, permissions, policies, exchanges, queues and bindings. Requires the role `operator`.

        Of an existing broker, return only the virtual host's objects, and the users that the login may list.
        """
        if self._access == "own":
            return dict(self.get("definitions"))
        definitions = self.declared() | {"queues": self.get(self.scoped("queues"))}
        if self._access == "policymaker":
            return definitions | {"users": [], "permissions": [], "topic_permissions": []}
        return definitions | {
            "users": self.get("users"),
            "permissions": self.get(f"{self.scoped('vhosts')}/permissions"),
            "topic_permissions": self.get(f"{self.scoped('vhosts')}/topic-permissions"),
        }

    def add_definitions(self, definitions: dict[str, Any]) -> None:
        """Import ``definitions``, declaring the objects that are missing. Requires an administrator."""
        self.request("POST", "definitions", definitions)

    def remove_policy(self, name: str) -> None:
        """Delete an existing policy."""
        self.request("DELETE", f"{self.scoped('policies')}/{quote(name)}")

    def remove_user(self, name: str) -> None:
        """Delete an existing user and close that user's connections. Requires an administrator."""
        self.request("DELETE", f"users/{quote(name)}")

    def get(self, path: str) -> Any:
        """GET ``path`` from the first node that answers."""
        return self.request("GET", path)

    def find(self, path: str) -> Any:
        """GET ``path``. Return None if there is no such object."""
        try:
            return self.get(path)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return None

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Send a request to the first node that accepts it. Raise `ApiError` if one has refused it."""
        errors, status = [], 0
        for api in tuple(self._nodes):
            try:
                return api.request(
                    method, path, body, self._limit(None if method == "GET" else _WRITE_TIMEOUT)
                )
            except urllib.error.HTTPError as error:
                errors.append(f"{api.url}: {error}{_reason(error)}")
                status = error.code if error.code < HTTPStatus.INTERNAL_SERVER_ERROR else status
            except ERRORS as error:
                errors.append(f"{api.url}: {error}")
            self._nodes.append(self._nodes.pop(0))  # try the failed node last next time
        raise self._failure(errors, status)

    def _failure(self, errors: list[str], status: int = 0) -> ClusterUnreachableError:
        text = f"RabbitMQ's HTTP API does not answer: {'; '.join(errors)}"
        next_step = "clusterkit logs --service rabbitmq"
        if self._access != "own":
            text = "; ".join(errors) if status else text
            next_step = f"check broker_url, broker_api_url, broker_ca_file and the network; see {GUIDE}"
        if not status:
            return ClusterUnreachableError(text, next_step=next_step)
        refusal = ApiError(text, next_step=next_step)
        refusal.status = status
        return refusal

    def _limit(self, timeout: float | None = None) -> float:
        """Return the seconds that the next request may take."""
        if self._deadline is None:
            return timeout or self.timeout
        return max(self._deadline - time.monotonic(), _MIN_TIMEOUT)


def _reason(error: urllib.error.HTTPError) -> str:
    try:
        with error:
            return f" ({json.loads(error.read())['reason']})"
    except (*ERRORS, LookupError, TypeError):
        return ""


def _alarms(node: dict[str, Any]) -> Iterator[str]:
    if "mem_limit" not in node:  # see `nodes_of`
        kinds = {"disk": "disk_free_alarm", "memory": "mem_alarm"}
        yield from (
            _alarm(node, kind, "the limit was reached") for kind, key in kinds.items() if node.get(key)
        )
        return
    if node.get("disk_free_alarm"):
        free, needed = (node[name] // 10**6 for name in ("disk_free", "disk_free_limit"))
        yield _alarm(node, "disk", f"{free:,} MB are free, and {needed:,} MB are required")
    if node.get("mem_alarm"):
        used, limit = (node[name] // 10**6 for name in ("mem_used", "mem_limit"))
        yield _alarm(node, "memory", f"{used:,} MB are used, and the limit is {limit:,} MB")


def _alarm(node: dict[str, Any], kind: str, why: str) -> str:
    return f"{node['name']}: {kind} alarm: {why}\n    {ALARM_ADVICE[kind]}; the alarm then clears by itself"
