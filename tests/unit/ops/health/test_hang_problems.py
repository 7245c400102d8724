"""How the status judges watchdog kills and blocked event loops."""

from __future__ import annotations

import pytest

from clusterkit.runtime.core.store.hangs import BLOCKED, KILLED, Hang
from clusterkit.runtime.monitor.catalogue import Facts, Severity, diagnose
from clusterkit.runtime.monitor.catalogue.observations import UNRESPONSIVE, NodeStatus, Workers
from clusterkit.runtime.monitor.catalogue.workers import Hangs


@pytest.mark.parametrize(
    ("count", "age", "severity"),
    [(2, 5, Severity.REMARK), (3, 5, Severity.PROBLEM), (3, 600, Severity.REMARK)],
)
def test_only_repeated_recent_kills_are_a_problem(count: int, age: int, severity: Severity) -> None:
    kills = [Hang(KILLED, "io.b@h1", ("shop.solve",), 120, age)] * count
    (finding,) = diagnose(Facts(Hangs(tuple(kills))))
    assert (finding.severity, finding.blocks) == (severity, False)
    assert f"killed worker node io {count} times" in finding.what
    assert "while it ran shop.solve" in finding.what


@pytest.mark.parametrize(
    ("node", "age", "explains"), [("io@h1", 2, True), ("io@h1", 60, False), ("io@h2", 2, False)]
)
def test_only_its_own_current_block_explains_a_silent_node(node: str, age: int, explains: bool) -> None:
    blocks = [Hang(BLOCKED, "io.b@h1", ("shop.report",), 50, age)]
    silent = NodeStatus(node, "gevent", 0, (), 0, 0, 0, 0, UNRESPONSIVE)
    first, _ = diagnose(Facts(Hangs(tuple(blocks)), Workers((silent,))))
    assert first.id == ("node-blocked" if explains else "node-silent")
