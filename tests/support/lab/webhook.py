"""A webhook receiver on this machine for the notifications of a lab's Alertmanager."""

from __future__ import annotations

import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any

from tests.support.harness import eventually
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


class Hook:
    """Records the alerts that it receives, with their arrival times.

    ``expected`` maps each alert name to wait for to the labels that the alert must have.
    """

    def __init__(self, lab: LabCluster, expected: Mapping[str, Mapping[str, str]]) -> None:
        self._lab, self._expected = lab, expected
        self._alerts: list[tuple[float, dict[str, Any]]] = []
        alerts = self._alerts

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                alerts.extend((time.time(), alert) for alert in message["alerts"])
                self.send_response(204)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                """Disable request logging."""

        self.server = ThreadingHTTPServer((lab.gateway, 0), Handler)
        self.url = f"http://{lab.gateway}:{self.server.server_port}"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def assert_notifies(self, cause: Callable[[], object], fix: Callable[[], object], within: float) -> None:
        """Call ``cause``, then ``fix``; all expected alerts must fire, then resolve, ``within`` seconds."""
        fired, over = self._after(cause, "firing", within), self._after(fix, "resolved", within)
        MEASUREMENTS.extend(
            f"{name}: fired {fired[name]:.0f} s after the fault, resolved {over[name]:.0f} s after the fix"
            for name in sorted(fired, key=fired.__getitem__)
        )

    def _after(self, act: Callable[[], object], status: str, within: float) -> dict[str, float]:
        started = time.time()
        act()
        for name in self._expected:
            eventually(
                lambda name=name: name in self._received(status, started),  # type: ignore[misc]
                what=f"a message that {name} is {status}",
                within=max(started + within - time.time(), 1),
                cluster=self._lab,
                every=2,
            )
        return self._received(status, started)

    def _received(self, status: str, since: float) -> dict[str, float]:
        """Return name -> seconds after ``since`` for the expected alerts received with ``status``."""
        found: dict[str, float] = {}
        for when, alert in self._alerts:
            name = alert["labels"]["alertname"]
            expected = name in self._expected and self._expected[name].items() <= alert["labels"].items()
            if when > since and alert["status"] == status and expected:
                found.setdefault(name, when - since)
        return found
