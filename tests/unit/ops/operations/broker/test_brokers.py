"""Argument checks and results of broker restarts and removals."""

from __future__ import annotations

from pathlib import Path

import pytest
from rich.console import Console

from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.broker import brokers
from clusterkit.ops.operations.broker.brokers import BrokerRestart
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.runtime.errors import BadInputError

CLUSTER = loader.load("local", Path(__file__).resolve().parents[5])
[ONLY] = CLUSTER.group("brokers")


def test_rejects_a_host_that_is_not_a_broker() -> None:
    with pytest.raises(BadInputError, match=f"'h9' is not a broker .*its brokers are: {ONLY}"):
        brokers.restart(CLUSTER, "h9", Console(quiet=True))


def test_the_only_broker_cannot_be_removed() -> None:
    with pytest.raises(BadInputError, match="is the only broker"):
        brokers.remove(CLUSTER, ONLY, Console(quiet=True))


def test_reports_restarted_brokers_in_order() -> None:
    def restarted(seconds: str) -> dict[str, object]:
        return {
            "ansible_facts": {"rabbitmq_restarted": {"before": "4.0", "after": "4.1", "seconds": seconds}}
        }

    outcome = Outcome(
        {
            Task.RECORD_RESTART: {"h1": restarted("3.14"), "h3": restarted("2")},
            Task.SETTLE_QUEUES: {"h3": {"changes": ["enabled khepri_db"]}, "h1": {}},
        }
    )
    result = brokers._result(("h3", "h2", "h1"), outcome, 9.0)
    assert result.turns == (BrokerRestart("h3", "4.0", "4.1", 2.0), BrokerRestart("h1", "4.0", "4.1", 3.1))
    assert result.repairs == ("enabled khepri_db",)
