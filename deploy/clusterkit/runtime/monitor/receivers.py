"""Asks a monitor's Prometheus about failing receivers and silences, for the status and Flower's pages."""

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
_SILENCES: Final = "alertmanager_silences"
#: Finds the alert while it is pending too.
QUERY: Final = "/prometheus/api/v1/query?" + urlencode(
    {"query": f'ALERTS{{alertname="{RECEIVER_FAILS}"}} or {_SILENCES}{{state="active"}} > 0'}
)


def of_receivers(reply: dict[str, Any]) -> list[Problem]:
    """Return a problem for each receiver in Prometheus's ``reply`` to `QUERY`, and a remark on silences."""
    metrics = [series["metric"] for series in reply["data"]["result"]]
    problems = [
        Problem("failing", name, f"an alert did not reach the receiver {name} in the last 3 minutes")
        for name in sorted({labels["receiver"] for labels in metrics if labels["__name__"] != _SILENCES})
    ]
    if any(labels["__name__"] == _SILENCES for labels in metrics):
        problems.append(Problem("failing", "", "some or all alerts are silenced", is_remark=True))
    return problems


def on_this_host(port: str, timeout: float) -> list[str]:
    """Describe the problems that the Prometheus on ``port`` of loopback knows, or that it does not answer."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://127.0.0.1:{port}{QUERY}", timeout=timeout) as response:
            return [problem.what for problem in of_receivers(json.load(response))]
    except (OSError, HTTPException, ValueError):
        return ["Prometheus does not answer, so this monitor sends no alerts"]
