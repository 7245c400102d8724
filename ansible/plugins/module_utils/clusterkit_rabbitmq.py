"""RabbitMQ's HTTP API at one node, and what it tells of the cluster that the node is in."""

from __future__ import annotations

import base64
import http
import http.client
import json
import shutil
import socket
import ssl
import time
import urllib.error
import urllib.parse
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ansible.module_utils.clusterkit_logs import lines_since, with_lines
from ansible.module_utils.clusterkit_systemd import logged_since

if TYPE_CHECKING:
    from collections.abc import Iterator

# The options by which a module reaches a node, described in the fragment `rabbitmq_connection`.
CONNECTION: dict[str, Any] = {
    "url": {"type": "str", "required": True},
    "username": {"type": "str", "required": True},
    "password": {"type": "str", "required": True, "no_log": True},
    "ca": {"type": "str", "default": ""},
    "timeout": {"type": "int", "default": 120},
    "log_file": {"type": "path", "default": ""},
}

# What the role `service` calls the node.
SERVICE = "rabbitmq"

# Seconds for one answer: an import declares some dozens of quorum queues.
_ANSWER = 60.0
# Seconds of the journal, and lines, that are shown of a node that did not come up.
_LOGGED_SECONDS = 300.0
_LOGGED_LINES = 30
POLL = 0.2

# A flag that is never enabled: with it a 4.0 node that holds an exclusive bound queue does not start again.
_NEVER_ENABLED = "khepri_db"


class BrokerError(Exception):
    """The broker does not answer, or not as wanted."""


class NotUpError(BrokerError):
    """The node does not come up; its log says why."""


class Api:
    """The HTTP API of one node's management plugin; `ca` is the PEM text of who signed its certificate."""

    def __init__(self, url: str, username: str, password: str, ca: str = "") -> None:
        self._url = url.rstrip("/")
        credentials = base64.b64encode(f"{username}:{password}".encode()).decode()
        self._headers = {"Authorization": f"Basic {credentials}", "Content-Type": "application/json"}
        # No proxy of the environment may come between.
        handlers: list[urllib.request.BaseHandler] = [urllib.request.ProxyHandler({})]
        if ca:
            handlers.append(urllib.request.HTTPSHandler(context=ssl.create_default_context(cadata=ca)))
        self._opener = urllib.request.build_opener(*handlers)

    def request(self, method: str, path: str, body: object = None, timeout: float = _ANSWER) -> Any:
        """Return the decoded answer, None when it is empty.

        Raises:
            urllib.error.HTTPError: the answer is an error.
            OSError, http.client.HTTPException: there is no answer.
        """
        data = None if body is None else json.dumps(body).encode()
        address = f"{self._url}/api/{path}"
        request = urllib.request.Request(address, data, self._headers, method=method)  # noqa: S310
        with self._opener.open(request, timeout=timeout) as answer:
            text = answer.read()
        return json.loads(text) if text else None

    def query(self, path: str) -> Any:
        """Return the JSON body of `path`, also of a health check that fails; None for another HTTP error.

        Raises:
            OSError, http.client.HTTPException: there is no answer.
        """
        try:
            return self.request("GET", path)
        except urllib.error.HTTPError as error:
            return json.loads(error.read()) if error.code == http.HTTPStatus.SERVICE_UNAVAILABLE else None

    def listens(self, port: int) -> bool:
        """Whether the node accepts connections on another `port` of the same address."""
        address = urllib.parse.urlsplit(self._url).hostname
        try:
            socket.create_connection((address, port), timeout=5).close()
        except OSError:
            return False
        return True

    def alarms(self) -> tuple[str, ...]:
        """Return the alarms that are in effect now, as "node: memory" or "node: disk".

        The list of nodes has them too, 5 s late: long enough to restart a broker meanwhile.

        Raises:
            urllib.error.HTTPError, OSError, http.client.HTTPException: as of `request`.
        """
        try:
            self.request("GET", "health/checks/alarms", timeout=10)
        except urllib.error.HTTPError as error:
            if error.code != http.HTTPStatus.SERVICE_UNAVAILABLE:
                raise
            found = json.loads(error.read())["alarms"]
            return tuple(sorted(f"{alarm['node']}: {alarm['resource']}" for alarm in found))
        return ()

    def problem(self, path: str) -> str:
        """Return why the health check `path` fails; empty when it passes."""
        try:
            self.request("GET", f"health/checks/{path}", timeout=10)
        except urllib.error.HTTPError as error:
            return answer_text(error)
        except (OSError, http.client.HTTPException) as error:
            return str(error)
        return ""


@dataclass(frozen=True)
class View:
    """The cluster as one of its nodes sees it; everything is names of nodes."""

    members: frozenset[str]
    running: frozenset[str]
    # Those that at least one running node has lost sight of.
    parted: frozenset[str]
    # "node: memory" or "node: disk".
    alarms: tuple[str, ...]

    @classmethod
    def of(cls, api: Api) -> View:
        """Ask the node.

        Raises:
            urllib.error.HTTPError, OSError, http.client.HTTPException: as of `Api.request`.
        """
        nodes = api.request("GET", "nodes?columns=name,running,partitions", timeout=10)
        return cls(
            frozenset(node["name"] for node in nodes),
            frozenset(node["name"] for node in nodes if node["running"]),
            frozenset(name for node in nodes for name in node.get("partitions") or ()),
            api.alarms(),
        )

    def lacks(self, wanted: frozenset[str]) -> list[str]:
        """Return, in words, what keeps the cluster from being `wanted`, whole and running."""
        found = [f"{name} has not joined" for name in sorted(wanted - self.members)]
        found += [f"{name} does not run" for name in sorted((wanted & self.members) - self.running)]
        found += [f"{name} is cut off from others" for name in sorted(self.parted)]
        return found


def version_of(api: Api) -> str:
    """Return the version of RabbitMQ that the node runs."""
    version: str = api.request("GET", "overview?columns=rabbitmq_version")["rabbitmq_version"]
    return version


def left_flags(api: Api) -> list[str]:
    """Return the feature flags that are not enabled; those are what a later version takes for granted."""
    return [
        flag["name"]
        for flag in api.request("GET", "feature-flags")
        if flag["state"] == "disabled"
        and flag["stability"] != "experimental"
        and flag["name"] != _NEVER_ENABLED
    ]


def path_of(*parts: str) -> str:
    """Join the parts of an API path, each of them quoted."""
    return "/".join(urllib.parse.quote(part, safe="") for part in parts)


def wait_for_node(api: Api, port: int, timeout: float) -> float:
    """Wait until the node accepts clients on `port`; return the seconds that took.

    The management plugin answers some time before the node has its users, and listens for clients after that:
    only then a refusal is one.

    Raises:
        NotUpError: the deadline passed, or the user is refused.
    """
    begin = time.monotonic()
    has_users = False
    while True:
        try:
            api.request("GET", f"health/checks/port-listener/{port}", timeout=5)
            api.request("GET", "health/checks/virtual-hosts", timeout=5)
            return round(time.monotonic() - begin, 1)
        except urllib.error.HTTPError as error:
            reason = answer_text(error)
            if error.code == http.HTTPStatus.UNAUTHORIZED:
                if has_users:
                    message = "the broker refuses this user and password; it takes over the ones in the"
                    raise NotUpError(f"{message} definitions file when it is restarted ({reason})") from error
                has_users = api.listens(port)
        except (OSError, http.client.HTTPException) as error:
            reason = str(error)
        if time.monotonic() - begin > timeout:
            raise NotUpError(f"the broker is not up after {timeout:.0f} s: {reason}")
        time.sleep(POLL)


def answer_text(error: urllib.error.HTTPError) -> str:
    """Return what an error answer says."""
    text = error.read().decode(errors="replace")
    try:
        answer = json.loads(text)
    except ValueError:
        return f"{error.code} {error.reason}"
    return f"{error.code} {answer.get('reason') or answer.get('error')}"


def with_node_log(message: str, log_file: str) -> str:
    """Return `message`, followed by what the node logged of late: in `log_file`, or else in the journal."""
    if not log_file:
        return message
    # Without a journal either the file that is not there is what is told.
    if Path(log_file).exists() or not shutil.which("journalctl"):
        source, lines = log_file, lines_since(log_file, 0)
    else:
        source, lines = "the journal", logged_since(SERVICE, time.time() - _LOGGED_SECONDS)
    shown: str = with_lines(message, source, [*without_progress(lines)][-_LOGGED_LINES:])
    return shown


def without_progress(lines: list[str]) -> Iterator[str]:
    """Yield the lines of a node's log without Erlang's reports of started processes.

    RabbitMQ 4.0 logs a hundred lines of them each time that it looks for the other nodes of its cluster.
    """
    progress = False
    for line in lines:
        if not line.startswith(" "):
            progress = line.startswith("=PROGRESS REPORT=")
        if not progress:
            yield line
