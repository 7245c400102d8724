"""The dashboard's form; tests/integration/test_metrics.py asks its queries of a real cluster's metrics."""

from __future__ import annotations

import itertools
import re

from clusterkit.ops.config import dashboard
from clusterkit.runtime.services.metrics import METRICS

PANELS = dashboard.dashboard("30s")["panels"]


def test_queries_and_legends_name_metrics_and_labels_that_exist() -> None:
    for target in itertools.chain(*(panel.get("targets", []) for panel in PANELS)):
        labels = {"cluster", "alertname"}
        for metric, matchers in re.findall(r"\b(clusterkit_\w+?)(?:_bucket)?{(.+?)}", target["expr"]):
            labels |= {*METRICS[metric].labels}
            assert {*re.findall(r"(\w+)!?=", matchers)} <= labels, target["expr"]
        if "ALERTS" not in target["expr"]:
            assert {*re.findall(r"{{(\w+)}}", target["legendFormat"])} <= labels, target["expr"]


def test_panels_stand_side_by_side() -> None:
    cells = [
        (where["x"] + column, where["y"] + line)
        for where in (panel["gridPos"] for panel in PANELS)
        for column in range(where["w"])
        for line in range(where["h"])
    ]
    assert len(cells) == len({*cells})
    assert max(column for column, _ in cells) == 23, "Grafana's grid has 24 columns"
