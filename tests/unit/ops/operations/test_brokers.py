"""Which brokers may be restarted or removed, and what is told of a restart."""

from __future__ import annotations

from pathlib import Path

import pytest
from rich.console import Console

from clusterkit.ops.inventory import loader
from clusterkit.ops.operations import brokers
from clusterkit.ops.operations.brokers import BrokerRestart
from clusterkit.ops.remote.playbook import Outcome, Task
from clusterkit.runtime.errors import BadInputError

CLUSTER = loader.load("local", Path(__file__).resolve().parents[4])
[ONLY] = CLUSTER.group("brokers")


def test_a_host_without_a_broker_is_refused_with_those_that_have_one() -> None:
    with pytest.raises(BadInputError, match=f"'h9' has no broker .*these have: {ONLY}"):
        brokers.restart(CLUSTER, "h9", Console(quiet=True))


def test_the_only_broker_cannot_be_removed() -> None:
    with pytest.raises(BadInputError, match="is the only broker"):
        brokers.remove(CLUSTER, ONLY, Console(quiet=True))


def test_brokers_are_told_in_the_order_of_their_restarts_without_those_that_had_none() -> None:
    def kept(seconds: str) -> dict[str, object]:
        return {
            "ansible_facts": {"rabbitmq_restarted": {"before": "4.0", "after": "4.1", "seconds": seconds}}
        }

    outcome = Outcome(
        {
            Task.RECORD_RESTART: {"h1": kept("3.14"), "h3": kept("2")},
            Task.SETTLE_QUEUES: {"h3": {"changes": ["enabled khepri_db"]}, "h1": {}},
        }
    )
    done = brokers._done(("h3", "h2", "h1"), outcome, 9.0)
    assert done.turns == (BrokerRestart("h3", "4.0", "4.1", 2.0), BrokerRestart("h1", "4.0", "4.1", 3.1))
    assert done.mended == ("enabled khepri_db",)
