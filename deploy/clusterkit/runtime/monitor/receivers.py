"""Asks a monitor's Prometheus which receivers of alerts fail, for the status and for Flower's pages."""

from __future__ import annotations

import json
import urllib.request
from http.client import HTTPException
from typing import Any, Final
from urllib.parse import urlencode

from clusterkit.runtime.monitor.queues.health import Problem

RECEIVER_FAILS: Final = "ClusterkitReceiverFails"
#: The environment variable in which Flower gets the port of its host's Prometheus, if there is one.
PORT_VARIABLE: Final = "CLUSTERKIT_PROMETHEUS_PORT"
#: Finds the alert while it is pending too.
QUERY: Final = "/prometheus/api/v1/query?" + urlencode({"query": f'ALERTS{{alertname="{RECEIVER_FAILS}"}}'})


def of_receivers(reply: dict[str, Any]) -> list[Problem]:
    """Return a problem for each receiver in Prometheus's ``reply`` to `QUERY`."""
    names = sorted({series["metric"]["receiver"] for series in reply["data"]["result"]})
    return [
        Problem("failing", name, f"an alert did not reach the receiver {name} in the last 3 minutes")
        for name in names
    ]


def on_this_host(port: str, timeout: float) -> list[str]:
    """Describe the problems that the Prometheus on ``port`` of loopback knows, or that it does not answer."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://127.0.0.1:{port}{QUERY}", timeout=timeout) as response:
            return [problem.what for problem in of_receivers(json.load(response))]
    except (OSError, HTTPException, ValueError):
        return ["Prometheus does not answer, so this monitor sends no alerts"]
