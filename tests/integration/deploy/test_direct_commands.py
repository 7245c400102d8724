"""A release's questions to a worker node reach only that node's control queue."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

import pytest

from clusterkit.ops.inventory.model.canary import Canary
from clusterkit.ops.operations.release.canary import Watch
from clusterkit.ops.operations.release.canary_runs import Releases
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import direct, handover, session
from clusterkit.runtime.contract import counters
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor.queues.messages import Message, Publisher
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, eventually

pytestmark = [pytest.mark.gate, pytest.mark.live_services()]


@pytest.fixture(scope="module")
def pair(cluster, tmp_path_factory):
    folder: Path = tmp_path_factory.mktemp("direct")
    with contextlib.closing(Workers(cluster, "default", folder, "canaryapp")) as workers:
        names = [
            workers.launch(ENTRY, "--pool", pool, CLUSTERKIT_APP="canaryapp:app")
            for pool in ("threads", "solo")
        ]
        app = session.operator_app(cluster.model)
        eventually(lambda: len(direct.accepting(app, names)) == 2, what="both nodes have reported")
        yield handover.Pair(*names, ("default",))


@pytest.fixture
def copies(cluster):
    """Return a function that lists the commands in the control queue of a node on another host."""
    with transport.connected(cluster.model) as connection:
        queue = session.operator_app(cluster.model).control.mailbox.get_queue("other@elsewhere")(connection)
        queue.declare()
        yield lambda: [message.payload["method"] for message in iter(lambda: queue.get(no_ack=True), None)]
        queue.delete()


def test_the_checks_of_a_new_node_are_not_copied_to_other_nodes(cluster, pair, copies):
    app = session.operator_app(cluster.model)
    assert handover.wait(app, [pair], 4 * WAIT_TIMEOUT) == {}
    watch = Watch(Canary(tasks=1, seconds=10), Releases("new", "old", ["order"]), lambda _: None)
    assert watch(app, [pair], lambda: False) == ""
    assert "does not answer" not in " ".join(watch.remarks())
    assert copies() == []


@pytest.mark.parametrize("has_report", [True, False])
def test_a_node_that_does_not_report_direct_commands_gets_a_broadcast(
    cluster, pair, copies, monkeypatch, has_report
):
    """The report of a node of 1.0.0rc3 lacks the field."""
    app = session.operator_app(cluster.model)
    report = json.loads(app.backend.client.get(counters.PREFIX + pair.new))
    del report["direct"]
    monkeypatch.setattr(counters, "PREFIX", "older:")
    monkeypatch.setattr(handover, "_REPORT_TIMEOUT", 0)
    if has_report:
        app.backend.client.set(f"older:{pair.new}", json.dumps(report))
    assert handover.wait(app, [pair], WAIT_TIMEOUT) == {}
    app.backend.client.delete(f"older:{pair.new}")
    assert set(copies()) == {"stats", "active_queues"}


def test_a_moved_message_cannot_become_a_command(cluster, pair):
    message = Message(b'{"method": "ping"}', {"content_type": "application/json"}, {})
    with (
        transport.connected(cluster.model) as connection,
        pytest.raises(BadInputError, match="control queue"),
    ):
        Publisher(connection, cluster.model).publish(message, f"{pair.new}.celery.pidbox")
