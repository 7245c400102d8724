"""A web hook on this machine that a lab's Alertmanager tells of alerts."""

from __future__ import annotations

import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any

from harness import eventually
from labcluster import MEASUREMENTS, LabCluster

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


class Hook:
    """Keeps the alerts that it gets, each with the time at which it came.

    ``expected`` are those that count: name -> labels that one of its alerts has.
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
                """Say nothing."""

        self.server = ThreadingHTTPServer((lab.gateway, 0), Handler)
        self.url = f"http://{lab.gateway}:{self.server.server_port}"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def assert_notifies(self, cause: Callable[[], object], mend: Callable[[], object], within: float) -> None:
        """Cause the faults and mend them; fail unless each time all alerts follow ``within`` seconds."""
        fired, over = self._after(cause, "firing", within), self._after(mend, "resolved", within)
        MEASUREMENTS.extend(
            f"{name}: told of {fired[name]:.0f} s after the fault, over {over[name]:.0f} s after the mend"
            for name in sorted(fired, key=fired.__getitem__)
        )

    def _after(self, act: Callable[[], object], status: str, within: float) -> dict[str, float]:
        began = time.time()
        act()
        for name in self._expected:
            eventually(
                lambda name=name: name in self._told(status, began),  # type: ignore[misc]
                what=f"a message that {name} is {status}",
                within=max(began + within - time.time(), 1),
                cluster=self._lab,
                every=2,
            )
        return self._told(status, began)

    def _told(self, status: str, since: float) -> dict[str, float]:
        """Return the expected alerts that were told of as ``status``, with the seconds it took."""
        found: dict[str, float] = {}
        for when, alert in self._alerts:
            name = alert["labels"]["alertname"]
            expected = name in self._expected and self._expected[name].items() <= alert["labels"].items()
            if when > since and alert["status"] == status and expected:
                found.setdefault(name, when - since)
        return found
