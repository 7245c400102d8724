"""A worker that cannot send the next step of a workflow waits for the broker, or keeps the step."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from celery import chord, group, uuid

from clusterkit.ops.queues import dead_letters, transport
from clusterkit.ops.remote import session
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.queues import EXCHANGE
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, Selection
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.live_services()


@pytest.fixture(scope="module", params=["prefork", "threads"])
def workers(
    cluster: LiveCluster, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Workers]:
    """One worker, which has no connection for publishing until the first test."""
    with contextlib.closing(
        Workers(cluster, "default", tmp_path_factory.mktemp("steps"), "stepsapp")
    ) as made:
        made.file = replace(made.file, max_message_size=2**20)
        options = "--pool", request.param, "--concurrency", "2", "--queues", "default,io"
        made.wait_until_ready(made.launch(ENTRY, *options, CLUSTERKIT_APP="stepsapp:app"))
        cluster.write_files({"echo": None})
        yield made


@pytest.mark.gate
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


@pytest.mark.gate
@pytest.mark.usefixtures("workers")
def test_failed_retry_repairs_workflows_whose_next_step_was_refused(cluster: LiveCluster) -> None:
    app: Any = cluster.producer()

    def step(*args: Any, **options: Any) -> Any:
        return app.signature("echo", args, **options)

    permission = f"topic-permissions/{cluster.name}/{cluster.name}.worker"
    cluster.shared.api.request("PUT", permission, {"exchange": EXCHANGE, "write": "^(?!io$)", "read": ".*"})
    try:
        (step(1) | step(queue="io", task_id=(chained := uuid()))).delay()
        plain = chord([step(2), step(3)], app=app)(step(queue="io"))
        longer = (step(4) | group(step(), step()) | step(queue="io") | step()).delay()
        both = chord([step(5)], app=app)(group(step(queue="io"), step(queue="io")))
        # As with a result backend that cannot count a chord's header.
        header = {"result": [step(6).delay().as_tuple()]}
        app.send_task("celery.chord_unlock", [uuid(), step(queue="io", task_id=(polled := uuid()))], header)
        expected = {chained: 1, plain.id: [2, 3], longer.id: [4, 4], polled: [6]}
        expected |= {member.id: [5] for member in both.results}
        eventually(lambda: all(app.AsyncResult(key).failed() for key in expected), what="all have failed")
        eventually(lambda: cluster.waiting(FAILED) == 5, what="each workflow has a failed task")
    finally:
        cluster.shared.api.request("DELETE", f"{permission}/{EXCHANGE}")
        cluster.declare()
    assert len(list(dead_letters.read(cluster.model, Selection(source=FAILURES, error=plain.id), print))) == 1
    retried = json.loads(cluster.make("failed-retry", "SINCE=1h", "JSON=1").stdout)
    assert (retried["retried"], retried["chords"]) == (5, [])
    assert app.backend.get_task_meta(plain.id, cache=False)["status"] != "FAILURE"
    eventually(
        lambda: {key: app.backend.get_task_meta(key, cache=False)["result"] for key in expected} == expected,
        what="all are repaired",
    )


@pytest.mark.usefixtures("workers")
def test_keeps_a_chord_body_that_is_too_large(cluster: LiveCluster) -> None:
    app: Any = cluster.producer()
    body = chord([app.signature("echo", ["x" * 400_000]) for _ in range(3)], app=app)(app.signature("echo"))
    eventually(body.failed, what="the chord fails")
    ((_, kept),) = dead_letters.read(cluster.model, Selection(source=FAILURES, error=body.id), print)
    assert kept.kind == "MessageTooLargeError"
    with transport.connected(cluster.model) as connection:
        eventually(lambda: connection.default_channel.queue_purge(FAILED), what="it is removed")
