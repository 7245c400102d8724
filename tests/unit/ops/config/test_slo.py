"""The queries in docs/howto/alerts.md, on metrics that meet each objective 90 % of the time."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest
import yaml

from tests.support.servers import prometheus
from tests.tools.reference import ROOT

if TYPE_CHECKING:
    from pathlib import Path

#: Values every minute, in promtool's words. Of 100 tasks a minute 10 wait long, 10 fail, and 10 die.
SERIES = """
clusterkit_task_wait_seconds_bucket{node="cpu@h1",le="30.0"} 0+90x300
clusterkit_task_wait_seconds_bucket{node="cpu@h1",le="+Inf"} 0+100x300
clusterkit_task_wait_seconds_count{node="cpu@h1"} 0+100x300
clusterkit_tasks_started_total{node="cpu@h1"} 0+100x300
clusterkit_tasks_succeeded_total{node="cpu@h1"} 0+90x300
clusterkit_tasks_failed_total{node="cpu@h1"} 0+10x300
clusterkit_dead_letters_total{queue="cpu"} 0+10x300
clusterkit_source_up{source="results"} 1x300
clusterkit_source_up{source="broker"} 1x194 0x4 1x100
clusterkit_broker_alarm{broker="rabbit@h1"} 0x189 1x4 stale _x4 0x100
clusterkit_broker_alarm{broker="rabbit@h2"} 0x194 stale _x4 0x100
"""


@pytest.mark.component
def test_each_objective_query_returns_the_compliant_ratio(tmp_path: Path) -> None:
    page = (ROOT / "docs/howto/alerts.md").read_text(encoding="utf-8")
    queries = re.findall(r"^\| .+? \| `(.+)` \| [\d.]+ % \|$", page, re.MULTILINE)
    assert len(queries) == 4
    rules = tmp_path / "rules.yml"
    rules.write_text(yaml.safe_dump({"groups": []}))
    series = [line.rsplit("} ", 1) for line in SERIES.strip().splitlines()]
    test = {
        "interval": "1m",
        "input_series": [{"series": f"{name}}}", "values": values} for name, values in series],
        "promql_expr_test": [
            {
                "expr": f"round({query.replace('[30d', '[100m')}, 0.01)",
                "eval_time": "250m",
                "exp_samples": [{"labels": "{}", "value": 0.9}],
            }
            for query in queries
        ],
    }
    assert prometheus.problems(rules, [test]) == ""
