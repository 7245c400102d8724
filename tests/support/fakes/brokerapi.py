"""A fake of RabbitMQ's HTTP API on one cluster node, for testing the modules that query it."""

from __future__ import annotations

import http.server
import json
from pathlib import Path
from typing import Any
from urllib.parse import unquote

H1, H2, H3, H4 = (f"rabbit-demo@h{number}.demo.internal" for number in (1, 2, 3, 4))
ALL = [H1, H2, H3]


def quorum(
    name: str, members: list[str], leader: str = H1, online: list[str] | None = None
) -> dict[str, Any]:
    alive = members if online is None else online
    return {
        "name": name,
        "vhost": "demo",
        "type": "quorum",
        "durable": True,
        "leader": leader,
        "members": members,
        "online": alive,
    }


class Broker(http.server.ThreadingHTTPServer):
    """An HTTP server that responds like node h1 of a RabbitMQ cluster."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.version = "4.0.5"
        self.members = list(ALL)
        self.down: set[str] = set()
        self.partitions: list[str] = []
        self.alarmed: set[str] = set()
        self.queues = [quorum(f"q{number}", ALL, leader) for number, leader in enumerate(ALL)]
        self.flags: dict[str, tuple[str, str]] = {"khepri_db": ("disabled", "stable")}
        self.failing: dict[str, str] = {}
        self.critical: list[str] = []
        self.stuck: dict[str, str] = {}
        """Queue name -> the node whose replica is running but does not catch up."""
        self.refuses_logins = False
        self.requests: list[str] = []

    def answer(self, path: str) -> Any:
        """Return the API's response body for `path`."""
        if path == "nodes":
            return [
                {
                    "name": name,
                    "running": name not in self.down,
                    "partitions": self.partitions,
                }
                for name in self.members
            ]
        if path == "feature-flags":
            return [
                {"name": name, "state": state, "stability": stability}
                for name, (state, stability) in self.flags.items()
            ]
        if path == "overview":
            return {"rabbitmq_version": self.version, "erlang_version": "27.3.4.1"}
        if path.startswith("queues/quorum/demo/") and (node := self.stuck.get(path.split("/")[3])):
            return [{"Node Name": node, "Raft State": "await_condition"}]
        return self.queues if path == "queues" else {"status": "ok"}


class Handler(http.server.BaseHTTPRequestHandler):
    """Handles one API request."""

    server: Broker

    def log_message(self, *_: Any) -> None: ...

    def reply(self, code: int, content: Any = None) -> None:
        self.send_response(code)
        self.end_headers()
        self.wfile.write(b"" if content is None else json.dumps(content).encode())

    def do_GET(self) -> None:
        path = self.path.removeprefix("/api/").partition("?")[0]
        check = path.removeprefix("health/checks/")
        if self.server.refuses_logins:
            self.reply(401, {"error": "not_authorized"})
        elif check == "alarms" and self.server.alarmed:
            alarms = [{"node": name, "resource": "disk"} for name in self.server.alarmed]
            self.reply(503, {"status": "failed", "reason": "There are alarms", "alarms": alarms})
        elif check == "node-is-quorum-critical" and self.server.critical:
            queues = [{"name": name} for name in self.server.critical]
            self.reply(503, {"status": "failed", "reason": "minimum quorum", "queues": queues})
        elif check in self.server.failing:
            self.reply(503, {"status": "failed", "reason": self.server.failing[check]})
        else:
            self.reply(200, self.server.answer(path))

    def do_PUT(self) -> None:
        self.take("PUT")
        self.server.flags[self.path.split("/")[-2]] = ("enabled", "stable")
        self.reply(204)

    def do_POST(self) -> None:
        self.take("POST")
        for number, queue in enumerate(self.server.queues):
            queue["leader"] = queue["members"][number % len(queue["members"])]
        self.reply(204)

    def take(self, method: str) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append(f"{method} {unquote(self.path)}")


def write_grow(directory: Path, broker: Broker, code: int = 0, refuses: str = "", times: int = 1_000) -> Path:
    """Write a fake `rabbitmq-queues` that logs its arguments; return the path of the log.

    If ``refuses`` is set, the first ``times`` calls report that error for a queue.
    """
    command, grown = directory / "rabbitmq-queues", directory / "grown"
    refusal = f"[ $(wc -l <{grown}) -gt {times} ] || echo '/ q0 2 error: {refuses}'" if refuses else ""
    command.write_text(f'#!/bin/sh\necho "$@" >>{grown}\n{refusal}\necho no >&2\nexit {code}\n')
    command.chmod(0o755)
    return grown
