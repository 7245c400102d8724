"""Detection of busy worker nodes."""

from __future__ import annotations

import pytest

from clusterkit.ops.health.probes import is_busy
from clusterkit.runtime._builtin.probe import PROBE
from clusterkit.runtime.contract.counters import Counts, Report


def report(task: str, started: int, busy: int) -> Report:
    counts = Counts(started=started, succeeded=started - busy)
    return Report("prefork", "", 2, busy, ("cpu",), final=False, tasks={task: counts})


@pytest.mark.parametrize(
    ("before", "now", "backlog", "busy"),
    [
        pytest.param(report("work", 5, 1), report("work", 900, 1), True, True, id="works off a backlog"),
        pytest.param(report("work", 5, 2), report("work", 5, 2), False, True, id="long tasks in all slots"),
        pytest.param(report("work", 5, 1), report("work", 5, 1), True, False, id="a free slot takes nothing"),
        pytest.param(report("work", 5, 0), report("work", 9, 0), False, False, id="its probes fail"),
        pytest.param(report(PROBE, 0, 0), report(PROBE, 2, 2), True, False, id="its probes hang"),
    ],
)
def test_only_non_probe_tasks_make_a_node_busy(
    before: Report, now: Report, backlog: bool, busy: bool
) -> None:
    assert is_busy(before, now, backlog=backlog) == busy
