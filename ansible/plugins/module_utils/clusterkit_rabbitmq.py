"""Health checks of a RabbitMQ node and its cluster, through the management HTTP API."""

from __future__ import annotations

import http
import http.client
import json
import shutil
import socket
import time
import urllib.error
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ansible.module_utils.clusterkit_logs import lines_since, with_lines
from ansible.module_utils.clusterkit_rabbitmq_api import HttpApi
from ansible.module_utils.clusterkit_systemd import logged_since

# The options that connect to the node's management plugin, as a user with the tag `administrator`.
CONNECTION: dict[str, Any] = {
    "url": {"type": "str", "required": True},
    "username": {"type": "str", "required": True},
    "password": {"type": "str", "required": True, "no_log": True},
    "ca": {"type": "str", "default": ""},  # PEM
    "timeout": {"type": "int", "default": 120},
    "log_file": {"type": "path", "default": ""},  # shown (or else the journal) if the node does not respond
}

# The node's name as a service.
SERVICE = "rabbitmq"

# How much of the log to show for a node that failed to start.
_LOGGED_SECONDS = 300.0
_LOGGED_LINES = 30
POLL = 0.2

# With this feature flag, a 4.0 node that holds an exclusive bound queue fails to restart.
# Only the upgrade to 4.2 or later enables it (tasks/khepri.yml).
_KHEPRI = "khepri_db"


class BrokerError(Exception):
    """The broker is unreachable, or is not in the required state."""


class NotUpError(BrokerError):
    """The RabbitMQ node failed to start. The reason is in the node's log."""


class Api(HttpApi):
    """The management HTTP API of one node, with its health checks."""

    def listens(self, port: int) -> bool:
        """Return whether the node's host accepts connections on `port`."""
        address = urllib.parse.urlsplit(self.url).hostname
        try:
            socket.create_connection((address, port), timeout=5).close()
        except OSError:
            return False
        return True

    def alarms(self) -> tuple[str, ...]:
        """Return the active resource alarms, as "<node>: memory" or "<node>: disk".

        Uses the health check endpoint, because /api/nodes reports alarms 5 s late.
        """
        try:
            self.request("GET", "health/checks/alarms", timeout=10)
        except urllib.error.HTTPError as error:
            if error.code != http.HTTPStatus.SERVICE_UNAVAILABLE:
                raise
            active_alarms = json.loads(error.read())["alarms"]
            return tuple(sorted(f"{alarm['node']}: {alarm['resource']}" for alarm in active_alarms))
        return ()

    def problem(self, path: str) -> str:
        """Return the failure reason of the health check `path`, or an empty string if it passes."""
        try:
            self.request("GET", f"health/checks/{path}", timeout=10)
        except urllib.error.HTTPError as error:
            return error_text(error)
        except (OSError, http.client.HTTPException) as error:
            return str(error)
        return ""


@dataclass(frozen=True)
class View:
    """The RabbitMQ cluster's member, running and partitioned nodes, as reported by one node."""

    members: frozenset[str]
    running: frozenset[str]
    # Nodes that at least one running node reports as partitioned.
    partitioned: frozenset[str]
    # "node: memory" or "node: disk".
    alarms: tuple[str, ...]

    @classmethod
    def of(cls, api: Api) -> View:
        """Build a View from one node's management API. Raises the same errors as `Api.request`."""
        nodes = api.request("GET", "nodes?columns=name,running,partitions", timeout=10)
        return cls(
            frozenset(node["name"] for node in nodes),
            frozenset(node["name"] for node in nodes if node["running"]),
            frozenset(name for node in nodes for name in node.get("partitions") or ()),
            api.alarms(),
        )

    def lacks(self, wanted: frozenset[str]) -> list[str]:
        """Return messages about `wanted` nodes that are missing or stopped, and about partitioned nodes."""
        problems = [f"{name} has not joined" for name in sorted(wanted - self.members)]
        problems += [f"{name} is not running" for name in sorted((wanted & self.members) - self.running)]
        problems += [f"{name} is partitioned from other nodes" for name in sorted(self.partitioned)]
        return problems


def version_of(api: Api) -> str:
    """Return the version of RabbitMQ that the node runs."""
    version: str = api.request("GET", "overview?columns=rabbitmq_version")["rabbitmq_version"]
    return version


def disabled_flags(api: Api) -> list[str]:
    """Return the disabled feature flags, except experimental flags and `khepri_db`."""
    return [
        flag["name"]
        for flag in api.request("GET", "feature-flags")
        if flag["state"] == "disabled" and flag["stability"] != "experimental" and flag["name"] != _KHEPRI
    ]


def has_khepri(api: Api) -> bool:
    """Return whether the cluster keeps its metadata in Khepri."""
    return any(
        flag["name"] == _KHEPRI and flag["state"] == "enabled" for flag in api.request("GET", "feature-flags")
    )


def path_of(*parts: str) -> str:
    """URL-quote and join the parts of an API path."""
    return "/".join(urllib.parse.quote(part, safe="") for part in parts)


def wait_for_node(api: Api, port: int, timeout: float) -> None:
    """Wait until the node accepts clients on `port`, for at most `timeout` seconds.

    HTTP 401 is ignored until `port` is open, because the API responds before the node has loaded its users.

    Raises:
        NotUpError: The timeout expired, or the node rejected the credentials.
    """
    started = time.monotonic()
    has_users = False
    while True:
        try:
            api.request("GET", f"health/checks/port-listener/{port}", timeout=5)
            api.request("GET", "health/checks/virtual-hosts", timeout=5)
        except urllib.error.HTTPError as error:
            reason = error_text(error)
            if error.code == http.HTTPStatus.UNAUTHORIZED:
                if has_users:
                    message = f"the broker rejected the user name or password ({reason}). Restart the broker"
                    raise NotUpError(f"{message} to load the users from its definitions file") from error
                has_users = api.listens(port)
        except (OSError, http.client.HTTPException) as error:
            reason = str(error)
        else:
            return
        if time.monotonic() - started > timeout:
            raise NotUpError(f"the broker is not up after {timeout:.0f} s: {reason}")
        time.sleep(POLL)


def error_text(error: urllib.error.HTTPError) -> str:
    """Return the status code and reason of an error response."""
    text = error.read().decode(errors="replace")
    try:
        response = json.loads(text)
    except ValueError:
        return f"{error.code} {error.reason}"
    return f"{error.code} {response.get('reason') or response.get('error')}"


def with_node_log(message: str, log_file: str) -> str:
    """Return `message` plus the end of the node's log: `log_file` if it exists, or else the journal."""
    if not log_file:
        return message
    # If there is no journal either, report the missing file.
    if Path(log_file).exists() or not shutil.which("journalctl"):
        source, lines = log_file, lines_since(log_file, 0)
    else:
        source, lines = "the journal", logged_since(SERVICE, time.time() - _LOGGED_SECONDS)
    shown: str = with_lines(message, source, [*without_progress(lines)][-_LOGGED_LINES:])
    return shown


def without_progress(lines: list[str]) -> Iterator[str]:
    """Yield the lines of a node's log, without Erlang's progress reports.

    RabbitMQ 4.0 logs a hundred lines of progress reports on each peer discovery attempt.
    """
    progress = False
    for line in lines:
        if not line.startswith(" "):
            progress = line.startswith("=PROGRESS REPORT=")
        if not progress:
            yield line
