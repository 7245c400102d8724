"""Asks a monitor's Prometheus about failing receivers and silences, for the status and Flower's pages."""

from __future__ import annotations

import json
import urllib.request
from http.client import HTTPException
from typing import Any, Final
from urllib.parse import urlencode

from clusterkit.runtime.monitor.catalogue.service_checks import RECEIVER_FAILS, PrometheusSilent, Receivers

#: The environment variable in which Flower gets the port of its host's Prometheus, if there is one.
PORT_VARIABLE: Final = "CLUSTERKIT_PROMETHEUS_PORT"
_SILENCES: Final = "alertmanager_silences"
#: Finds the alert while it is pending too.
QUERY: Final = "/prometheus/api/v1/query?" + urlencode(
    {"query": f'ALERTS{{alertname="{RECEIVER_FAILS}"}} or {_SILENCES}{{state="active"}} > 0'}
)


def of_receivers(reply: dict[str, Any]) -> Receivers:
    """Return the failing receivers and the silences in Prometheus's ``reply`` to `QUERY`."""
    metrics = [series["metric"] for series in reply["data"]["result"]]
    failing = sorted({labels["receiver"] for labels in metrics if labels["__name__"] != _SILENCES})
    return Receivers(tuple(failing), is_silenced=any(labels["__name__"] == _SILENCES for labels in metrics))


def observe(port: str, timeout: float) -> Receivers | PrometheusSilent:
    """Return what the Prometheus on ``port`` of loopback knows, or that it does not answer."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://127.0.0.1:{port}{QUERY}", timeout=timeout) as response:
            return of_receivers(json.load(response))
    except (OSError, HTTPException, ValueError):
        return PrometheusSilent()
