"""Pairing of new worker nodes with the nodes that they replace, and the wait for them."""

from __future__ import annotations

import json

from celery import Celery

from clusterkit.ops.remote import handover, session
from clusterkit.ops.remote.handover import Pair
from tests.support.clusters.livecluster import LiveCluster
from tests.support.servers.ports import free_ports

LIVE = {"has_delays": False}
QUEUES = '{"cpu": ["cpu", "default"], "io": ["io"]}'
NEW_IO = Pair("io.b@h4", "io@h4", ("io",))


def test_pairs_nodes_and_their_queues_in_either_slot() -> None:
    joining = [
        {"name": "worker-cpu.b", "replaces": "worker-cpu"},
        {"name": "worker-io", "replaces": "worker-io.b"},
    ]
    assert handover.pairs_of("h4", json.dumps(joining), QUEUES) == [
        Pair("cpu.b@h4", "cpu@h4", ("cpu", "default")),
        Pair("io@h4", "io.b@h4", ("io",)),
    ]


def test_a_new_node_that_does_not_answer_is_not_ready(live: LiveCluster) -> None:
    app = session.operator_app(live.model)
    assert handover.wait(app, [NEW_IO], deadline=0.2) == {"io.b@h4": "does not answer"}


def test_a_new_node_is_not_ready_while_the_broker_is_unreachable() -> None:
    (port,) = free_ports(1)
    app = Celery(broker=f"amqp://127.0.0.1:{port}", set_as_current=False)
    assert list(handover.wait(app, [NEW_IO], deadline=0.2)) == ["io.b@h4"]
