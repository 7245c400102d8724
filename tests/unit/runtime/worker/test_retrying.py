"""When a node's retries become a warning. integration/monitoring/test_stalls.py has a real node."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from clusterkit.runtime.contract import counters
from clusterkit.runtime.core import task_counters
from clusterkit.runtime.monitor.catalogue import Facts, diagnose
from clusterkit.runtime.monitor.catalogue.observations import Reports


class Node:
    """The counters of a node on which the task has once succeeded, and their clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.counters = task_counters.Counters()
        self.counters.succeeded("fetch", 1)

    def retry(self, times: int, every: float) -> None:
        for _ in range(times):
            self.now += every
            self.counters.retried_from("fetch", "io")

    def report(self) -> counters.Report:
        retrying = self.counters.retrying()
        return counters.Report("prefork", "", 2, 0, ("io",), final=False, tasks={}, retrying=retrying)

    def is_reported(self) -> bool:
        return bool(diagnose(Facts(Reports({"io@h1": self.report()}))))


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    node = Node()
    monkeypatch.setattr(task_counters, "time", SimpleNamespace(monotonic=lambda: node.now))
    return node


@pytest.mark.parametrize(
    ("times", "every", "expected"), [(10, 7, True), (61, 1, True), (9, 600, False), (500, 0.1, False)]
)
def test_only_many_retries_over_a_minute_count(node: Node, times: int, every: float, expected: bool) -> None:
    node.retry(times, every)
    assert node.is_reported() == expected


def test_sums_the_retries_of_running_nodes(node: Node) -> None:
    node.retry(356, 1)
    report = node.report()
    (problem,) = diagnose(Facts(Reports.of({"a": report, "b": report, "c": replace(report, final=True)})))
    assert problem.severity == "remark"
    assert "fetch in queue io only retries on 2 worker nodes: 712 retries and no success" in problem.what


def test_a_success_of_the_same_task_ends_the_warning(node: Node) -> None:
    node.retry(100, 1)
    node.counters.succeeded("other", 1)
    assert node.is_reported()
    node.counters.succeeded("fetch", 1)
    node.retry(1, 1)
    assert not node.is_reported()


def test_the_warning_outlasts_celerys_longest_backoff_and_then_ends(node: Node) -> None:
    node.retry(100, 1)
    node.now += 600
    assert node.is_reported()
    node.now += 600
    assert not node.is_reported()
