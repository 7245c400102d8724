"""The rows of the Workers page."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterkit.runtime.contract.counters import Report
from clusterkit.runtime.monitor.catalogue.activity import Heartbeats
from clusterkit.runtime.monitor.flower.workers import nodes

SERVING = Report("prefork", "r1", 2, 1, ("io",), final=False, tasks={})
DRAINING = replace(SERVING, queues=())
STOPPED = replace(DRAINING, final=True)
OLD = "io@h1"
NEW = "io.b@h1"


@pytest.mark.parametrize(
    ("reports", "heartbeats", "expected"),
    [
        pytest.param(
            {OLD: STOPPED, NEW: SERVING}, {OLD: False, NEW: True}, (NEW, "Online", 0), id="released"
        ),
        pytest.param(
            {OLD: SERVING, NEW: DRAINING}, {OLD: True, NEW: True}, (OLD, "Online", 1), id="withdrawn"
        ),
        pytest.param({OLD: SERVING}, {OLD: False}, (OLD, "No heartbeat", 0), id="killed"),
        pytest.param({OLD: DRAINING}, {OLD: True}, (OLD, "Not consuming", 0), id="draining"),
        pytest.param({OLD: STOPPED}, {OLD: False, "gone@h2": False}, (None, "Offline", 0), id="stopped"),
        pytest.param({OLD: SERVING}, {}, (OLD, "Reporting", 0), id="flower-has-restarted"),
        pytest.param({OLD: replace(SERVING, pool="solo")}, {OLD: False}, (OLD, "Reporting", 0), id="solo"),
        pytest.param({}, {NEW: True}, (NEW, "Online", 0), id="no-report-yet"),
    ],
)
def test_a_node_has_one_row(
    reports: dict[str, Report], heartbeats: dict[str, bool], expected: tuple[str | None, str, int]
) -> None:
    (row,) = nodes([OLD], reports, Heartbeats(heartbeats))
    assert row["name"] == OLD
    assert (row.get("worker"), row["state"], len(row["others"])) == expected


@pytest.mark.parametrize("heard", [{}, {OLD: False}])
@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_a_node_without_any_sign_of_life_runs_nothing(heard: dict[str, bool], pool: str) -> None:
    (row,) = nodes([OLD], {OLD: replace(SERVING, pool=pool)}, Heartbeats(heard, overdue=frozenset({OLD})))
    assert (row["state"], row["running"]) == ("No heartbeat", None)
