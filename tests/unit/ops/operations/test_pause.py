"""A pause or resume counts only once every worker node of the queue has confirmed it."""

from __future__ import annotations

import pytest

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.operations import pause
from clusterkit.runtime.monitor.queues import pausing
from tests.support.clusters.livecluster import LiveCluster

LIVE = {"has_delays": False}


def test_a_node_that_does_not_answer_has_not_confirmed(
    live: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pausing, "_REPLY_TIMEOUT", 0.05)
    model = live.model
    with pytest.raises(
        ClusterUnhealthyError, match="may still start its tasks:\n  io@localhost does not answer"
    ):
        pause.pause(model, "io", "a test", print, timeout=0).raise_if_unconfirmed(model)
    with pytest.raises(
        ClusterUnhealthyError, match="may not start its tasks:\n  io@localhost does not answer"
    ):
        pause.resume(model, "io", print, timeout=0).raise_if_unconfirmed(model)
