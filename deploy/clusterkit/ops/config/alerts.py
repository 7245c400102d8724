"""Generate a cluster's Prometheus alerting rules from the catalogue of problems."""

import re
from dataclasses import replace
from typing import Any, Final

from clusterkit.ops.config import urls
from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.runtime.monitor.catalogue import ENTRIES
from clusterkit.runtime.monitor.catalogue.alerts import (
    CERTIFICATE_DAYS,
    FAILURE_RATIO,
    LONG_WAIT,
    RETRY_RATIO,
    STORE_FULL,
)
from clusterkit.runtime.monitor.catalogue.service_checks import RECEIVER_FAILS
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.monitor.catalogue.model import Alert
lazy from clusterkit.runtime.monitor.catalogue.setup import Setup

__all__ = ["CERTIFICATE_DAYS", "FAILURE_RATIO", "LONG_WAIT", "RETRY_RATIO", "STORE_FULL"]

#: The alert that calls `alerts.heartbeat`, and the one that `clusterkit alerts test` sends.
HEARTBEAT, TEST = "ClusterkitHeartbeat", "ClusterkitTest"
#: The runbook. Each alert's anchor is its name in lower case.
PAGE: Final = "docs/howto/alerts.md"
#: Matches a clusterkit metric and its label matchers in a PromQL expression.
_METRIC: Final = re.compile(r"\b(clusterkit_\w+)(?:{(.*?)})?")
#: Matches a selector of a scraped metric with its range or offset, if it has one.
_SELECTOR: Final = re.compile(r"\b((?:clusterkit|alertmanager)_\w+(?:{.*?})?)(\[\w+\])?( offset \w+)?")
#: For how long a rule uses the last value of a series that has gone.
_BRIDGE: Final = "90s"


def in_cluster(expression: str, cluster: str) -> str:
    """Add a `cluster` label matcher to every clusterkit metric in ``expression``."""
    of_cluster = f'cluster="{cluster}"'
    return _METRIC.sub(
        lambda match: f"{match[1]}{{{', '.join(filter(None, (of_cluster, match[2])))}}}", expression
    )


def _bridged(expression: str) -> str:
    """Make ``expression`` read the last value of each series that a scrape has missed.

    A series goes stale at the first scrape that lacks it, which would resolve its alert. `keep_firing_for`
    needs Prometheus 2.42, delays every true resolution, and lets the gap restart a pending alert's timer.
    """
    return _SELECTOR.sub(
        lambda match: match[0] if match[2] else f"last_over_time({match[1]}[{_BRIDGE}]{match[3] or ''})",
        expression,
    )


def all_alerts() -> dict[Alert, list[str]]:
    """Return each alert of the catalogue, with the IDs of the entries that have it."""
    alerts: dict[Alert, list[str]] = {}
    for entry in sorted(ENTRIES.values(), key=lambda entry: entry.area):
        for alert in entry.alerts:
            alerts.setdefault(alert, []).append(entry.id)
    return alerts


def _rule(alert: Alert, ids: list[str], setup: Setup, flower: str) -> dict[str, Any] | None:
    expr = alert.expr(setup) if callable(alert.expr) else alert.expr
    if expr is None:
        expr = f'clusterkit_problem{{id=~"{"|".join(ids)}"}} == 1'
    if not expr:
        return None
    description = alert.description(setup) if callable(alert.description) else alert.description
    command = alert.command(setup) if callable(alert.command) else setup.run(alert.command)
    return {
        "alert": alert.name,
        "expr": _bridged(in_cluster(expr, setup.name)),
        "for": alert.duration,
        "labels": {"severity": alert.severity, "cluster": setup.name},
        "annotations": {
            "summary": f"{setup.name}: {alert.summary}",
            "description": f"{description} Run: {command}",
            "link": flower + alert.link,
            "runbook": f"{PAGE}#{alert.name.lower()}",
        },
    }


def rules(cluster: Cluster, job: str, monitor: str = "") -> dict[str, Any]:
    """Return the contents of the rule file. ``job`` is the name of the scrape job.

    The rules for the host ``monitor`` link to its own Flower, because the other monitors may be down, and
    also watch its Alertmanager. Without ``monitor``, they are for the user's own Prometheus.
    """
    setup, flower = replace(setup_of(cluster), job=job, monitor=monitor), urls.flower(cluster, monitor)
    group = [rule for alert, ids in all_alerts().items() if (rule := _rule(alert, ids, setup, flower))]
    if monitor and cluster.alerts.heartbeat:
        expr = f'vector(1) unless on () ALERTS{{alertname="{RECEIVER_FAILS}", alertstate="firing"}}'
        group.append({"alert": HEARTBEAT, "expr": expr, "labels": {"cluster": cluster.name}})
    return {"groups": [{"name": job, "rules": group}]}
