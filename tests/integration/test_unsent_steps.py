"""A worker that cannot send the next step of a workflow waits for the broker, or keeps the step."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
from celery import chord
from harness import WAIT_TIMEOUT, eventually
from livecluster import LiveCluster
from workers import ENTRY, Workers

from clusterkit.ops.remote import session
from clusterkit.runtime.contract.failure_record import FAILED

LIVE_SERVICES = ()


@pytest.fixture(scope="module", params=["prefork", "threads"])
def workers(
    cluster: LiveCluster, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Workers]:
    """One worker, which has no connection for publishing until the first test."""
    with contextlib.closing(
        Workers(cluster, "default", tmp_path_factory.mktemp("steps"), "stepsapp")
    ) as made:
        options = "--pool", request.param, "--concurrency", "2", "--queues", "default,io"
        made.wait_until_ready(made.launch(ENTRY, *options, CLUSTERKIT_APP="stepsapp:app"))
        cluster.write_files({"echo": None})
        yield made


def test_workflows_wait_while_the_broker_refuses_connections(cluster: LiveCluster, workers: Workers) -> None:
    app: Any = session.operator_app(cluster.model)
    (node,), limit = workers.nodes, f"vhost-limits/{cluster.name}/max-connections"
    with app.connection_for_write() as connection:
        producer = app.amqp.Producer(connection.ensure_connection())
        app.send_task("echo", [0]).get(timeout=WAIT_TIMEOUT)
        cluster.shared.api.request("PUT", limit, {"value": 0})
        try:
            results = [
                (app.signature("echo", [1]) | app.signature("echo")).delay(),
                chord([app.signature("echo", [2])], app=app)(app.signature("echo")),
            ]
            eventually(
                lambda: (
                    workers.log(node).count("to publish: ") >= 2 or any(result.ready() for result in results)
                ),
                what="both steps are refused",
                every=0.5,
            )
            reply_to = {"exchange": "reply.celery.pidbox", "routing_key": "nobody"}
            producer.publish(
                {"method": "ping", "arguments": {}, "ticket": "1", "reply_to": reply_to},
                exchange="celery.pidbox",
            )
            eventually(lambda: "Control command error" in workers.log(node), what="a reply does not wait")
        finally:
            cluster.shared.api.request("DELETE", limit)
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == [1, [2]]
    assert "connection limit (0) is reached" in workers.log(node)
    assert cluster.waiting(FAILED) == 0
