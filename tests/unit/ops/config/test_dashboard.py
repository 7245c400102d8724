"""The Grafana dashboard.

tests/integration/monitoring/test_metrics.py runs its queries against real metrics.
"""

from __future__ import annotations

import itertools
import re

import pytest

from clusterkit.ops.config import alerts, dashboard, monitoring
from clusterkit.runtime.monitor.metrics import METRICS

PANELS = dashboard.load()["panels"]
DAY = 86_400


def test_queries_and_legends_use_existing_metrics_and_labels() -> None:
    for target in itertools.chain(*(panel.get("targets", []) for panel in PANELS)):
        labels = {"cluster", "alertname"}
        for metric, matchers in re.findall(r"\b(clusterkit_\w+?)(?:_bucket)?{(.+?)}", target["expr"]):
            labels |= {*METRICS[metric].labels}
            assert {*re.findall(r"(\w+)!?=", matchers)} <= labels, target["expr"]
        if "ALERTS" not in target["expr"]:
            assert {*re.findall(r"{{(\w+)}}", target["legendFormat"])} <= labels, target["expr"]


def test_panels_do_not_overlap() -> None:
    cells = [
        (where["x"] + column, where["y"] + line)
        for where in (panel["gridPos"] for panel in PANELS)
        for column in range(where["w"])
        for line in range(where["h"])
    ]
    assert len(cells) == len({*cells})
    assert max(column for column, _ in cells) == 23, "Grafana's grid has 24 columns"


def test_every_metric_exists_and_is_restricted_to_the_selected_cluster() -> None:
    queries = [target["expr"] for panel in PANELS for target in panel.get("targets", [])]
    queries += [variable["query"] for variable in dashboard.load()["templating"]["list"][2:]]
    found = re.findall(r'\b(clusterkit_\w+)({cluster="\$cluster")?', " ".join(queries))
    assert found
    for metric, selector in found:
        assert metric.removesuffix("_bucket") in METRICS
        assert selector, metric


@pytest.mark.parametrize(
    ("title", "thresholds"),
    [
        ("Queue wait time", [alerts.LONG_WAIT]),
        ("Failure ratio", [alerts.FAILURE_RATIO]),
        ("Retry and redelivery ratio", [alerts.RETRY_RATIO]),
        ("Broker and result store memory", [alerts.STORE_FULL]),
        ("Certificate expiry", sorted(days * DAY for days in alerts.CERTIFICATE_DAYS.values())),
    ],
)
def test_thresholds_match_the_alerts(title: str, thresholds: list[float]) -> None:
    (panel,) = (panel for panel in PANELS if panel.get("title") == title)
    steps = panel["fieldConfig"]["defaults"]["thresholds"]["steps"]
    assert [step["value"] for step in steps] == [None, *thresholds]


def test_query_intervals_match_the_scrape_interval() -> None:
    intervals = {target["interval"] for panel in PANELS for target in panel.get("targets", [])}
    assert intervals == {dashboard.load()["refresh"]} == {monitoring.SCRAPE}


def test_runbook_panel_has_the_alert_sections() -> None:
    (panel,) = (panel for panel in PANELS if panel["type"] == "text")
    assert "ClusterkitDeadLetters" in panel["options"]["content"]
