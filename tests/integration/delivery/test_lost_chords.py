"""A chord ends with its body or its error callback, wherever its last header task's delivery is lost.

This is the table in docs/promises.md. One case is one column; its rows run at the same time.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from celery import chord

from clusterkit.ops.queues import transport
from clusterkit.ops.remote import session
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from tests.support.clusters import livecluster
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import PIDBOX, eventually
from tests.support.servers import sharedbroker

pytestmark = pytest.mark.live_services()

#: The steps after which the task stops, and whether it has failed.
CELLS = {
    f"{step}-{'failure' if fails else 'success'}": (step, fails)
    for step in ("returned", "stored", "counted", "sent", "closed")
    for fails in (False, True)
    if fails or step != "stored"
}
#: After these losses, the task runs again.
REDELIVERED = ("process", "node", "broker", "broker and control queue", "connection")
LOSSES = (*REDELIVERED, "expiry", "revoke", "terminate", "dead letter", "purge", "leaked timeout")
GATE = ("prefork", "expiry", "json")
CASES = [("prefork", loss, "json") for loss in LOSSES]
# The other losses begin as one of these does, and do not involve the pool afterwards.
CASES += [
    ("gevent", loss, "json")
    for loss in ("node", "broker and control queue", "connection", "terminate", "leaked timeout")
]
CASES.append(("prefork", "node", "pickle"))
#: Seconds in which every header task must start, if it has `expires`.
EXPIRES = 10
CUT_OFF = "Connection to broker lost"


@pytest.fixture(scope="module")
def with_own_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LiveCluster]:
    """A cluster whose RabbitMQ may be killed."""
    with (
        sharedbroker.private(tmp_path_factory.mktemp("broker")) as broker,
        livecluster.running(tmp_path_factory.mktemp("live"), broker) as cluster,
    ):
        cluster.start()
        yield cluster


def consumers(cluster: LiveCluster, queue: str) -> int:
    listed = cluster.shared.api.query(f"consumers/{cluster.name}") or ()
    return sum(consumer["queue"]["name"] == queue for consumer in listed)


def disconnect(cluster: LiveCluster, workers: Workers, node: str) -> None:
    """Close the connections of ``node``. RabbitMQ's API lists a new connection only after a while."""

    def is_cut_off() -> bool:
        cluster.shared.api.request("DELETE", f"connections/username/{cluster.name}.worker")
        return CUT_OFF in workers.log(node)

    eventually(is_cut_off, what="the worker loses its connection", every=2)


def kill_broker(cluster: LiveCluster, workers: Workers, node: str, *, forgets_queue: bool) -> None:
    """Kill RabbitMQ and start it again. ``forgets_queue`` is what happens to a queue that is 0.5 s old."""
    if forgets_queue:
        names, queue = "ra_directory_reverse", f"'{cluster.name}_{node}{PIDBOX}'"
        code = f"true = dets:member({names}, {queue}), dets:delete({names}, {queue}), dets:sync({names})."
        assert cluster.evaluate(code) == "ok"
    with cluster.shared.killed():
        eventually(lambda: CUT_OFF in workers.log(node), what="the worker loses its connection")


def lose(loss: str, workers: Workers, app: Any, pids: set[int], ids: list[str]) -> None:
    """Lose the deliveries of the stopped tasks ``ids``, which run in the processes ``pids``."""
    cluster, (node,) = workers.cluster, workers.nodes
    assert isinstance(cluster, LiveCluster)
    if loss == "process":
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
    elif loss.startswith("broker"):
        kill_broker(cluster, workers, node, forgets_queue=loss != "broker")
        eventually(lambda: consumers(cluster, node + PIDBOX), what="the node takes commands", every=1)
    elif loss == "connection":
        disconnect(cluster, workers, node)
    elif loss == "terminate":
        app.control.revoke(ids, terminate=True)
    elif loss != "leaked timeout":
        workers.kill(node)
        with transport.connected(cluster.model) as connection, connection.channel() as channel:
            eventually(
                lambda: channel.queue_declare("default", passive=True).message_count >= len(ids),
                what="the broker has requeued the tasks",
            )
            if loss == "revoke":
                app.control.revoke(ids)
            elif loss == "purge":
                channel.queue_purge("default")
            while loss == "dead letter" and (message := channel.basic_get("default")):
                channel.basic_reject(message.delivery_tag, requeue=False)


@pytest.mark.parametrize(
    ("pool", "loss", "serializer"),
    [pytest.param(*case, marks=pytest.mark.gate if case == GATE else ()) for case in CASES],
)
def test_the_body_or_the_error_callback_runs_but_never_both(
    pool: str, loss: str, serializer: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    cluster: LiveCluster = request.getfixturevalue("with_own_broker" if "broker" in loss else "cluster")

    def lines(kind: str) -> list[list[str]]:
        rows = (line.split(" ", 2) for line in (tmp_path / "runs").read_text().splitlines())
        return [row[1:] for row in rows if row[0] == kind]

    def ended() -> dict[str, set[str]]:
        endings = defaultdict(set)
        for cell, ending in lines("ended"):
            endings[cell].add(ending)
        return dict(endings)

    def launch() -> None:
        variables = {"CLUSTERKIT_APP": "lostchordapp:app", "POOL": pool, "SERIALIZER": serializer}
        variables["CHORD_EXPIRES"] = "40" if loss == "purge" else "0"
        variables["C_FORCE_ROOT"] = "1"  # for pickle
        options = "--pool", pool, "--concurrency", str(len(CELLS) + 1), "--queues", "default,io"
        workers.wait_until_ready(workers.launch(ENTRY, *options, **variables))

    workers = Workers(cluster, "default", tmp_path, "lostchordapp")
    with contextlib.ExitStack() as stack, session.store(cluster.model) as store:
        stack.callback(workers.close, "io", DEAD_LETTERS, NOTIFICATIONS, FAILED)
        stack.callback(store.flushdb)
        workers.file = replace(workers.file, serializers=() if serializer == "json" else (serializer,))
        if pool == "gevent":  # the live cluster's release lacks it
            workers.celery = [sys.executable, "-m", "celery"]
        launch()
        app: Any = session.operator_app(cluster.model)
        extra = {3} if serializer == "pickle" else 3
        expires = datetime.now(UTC) + timedelta(seconds=EXPIRES) if loss == "expiry" else None
        ids = []
        for cell, (step, fails) in CELLS.items():
            flags = {"fails": fails, "leaks": loss == "leaked timeout"}
            last = app.signature("last", [cell, step], flags, expires=expires, serializer=serializer)
            ids.append(last.freeze().id)
            body = app.signature("body", [cell, extra]).on_error(app.signature("errback", [], {"cell": cell}))
            chord([app.signature("first", serializer=serializer), last], app=app)(body)
        eventually(lambda: len(lines("stopped")) == len(CELLS), what="each task has reached its step")
        sent = [cell for cell, (step, _) in CELLS.items() if step in {"sent", "closed"}]
        eventually(lambda: ended().keys() >= {*sent}, what="what was sent has run")

        lose(loss, workers, app, {int(pid) for _, pid in lines("stopped")}, ids)
        if expires:
            eventually(lambda: datetime.now(UTC) > expires, what="the tasks have expired")
        if all(process.poll() is not None for process in workers.nodes.values()):
            launch()

        with contextlib.suppress(pytest.fail.Exception):  # the assertion names what is missing
            eventually(lambda: ended().keys() == CELLS.keys(), what="each chord ends")
            eventually(lambda: not store.keys("clusterkit:executions:chords:index"), what="each is closed")
            eventually(lambda: not cluster.waiting("default") + cluster.waiting("io"), what="all has run")
        expected = {}
        for cell, (step, fails) in CELLS.items():
            succeeds = loss in REDELIVERED if step in {"returned", "stored"} else not fails
            expected[cell] = {f"body [1, 2] {extra!r} io" if succeeds else "errback"}
        assert ended() == expected
        assert not store.keys("clusterkit:executions:chords:index")
