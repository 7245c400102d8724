"""What a step that stops services waits for, in words."""

from __future__ import annotations

from pathlib import Path

from clusterkit.ops.inventory import loader
from clusterkit.ops.remote import stopping

CLUSTER = loader.load("example", Path(__file__).resolve().parents[4])
NODE = CLUSTER.worker_nodes[0]
LIMIT = CLUSTER.stop_timeout_of(NODE)


def test_services_are_named_and_the_longest_that_a_worker_node_may_take() -> None:
    said = stopping.hint(CLUSTER, [f"worker-{NODE.name}.b", "flower"])
    assert said == (
        f"to end: worker-{NODE.name}.b, flower; a worker node when its running tasks have, {LIMIT} s at most;"
        " what is left: make cluster-status CLUSTER=example"
    )


def test_no_limit_is_made_up_for_what_the_inventory_does_not_have() -> None:
    assert "at most" not in stopping.hint(CLUSTER, ["rabbitmq", "worker-forgotten"])


def test_where_nothing_has_to_end_nothing_is_said() -> None:
    assert stopping.hint(CLUSTER, []) == ""
