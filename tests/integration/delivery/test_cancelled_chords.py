"""A chord ends although its last header task is cancelled while it sends the body or an error callback.

A worker cancels its running tasks when it loses the broker, which is also when a publish takes longest.
"""

from __future__ import annotations

import contextlib
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from celery import chord

from clusterkit.ops.queues import dead_letters
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, Selection
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import eventually

pytestmark = pytest.mark.live_services()


@pytest.mark.gate
@pytest.mark.parametrize(
    ("pool", "backend"),
    [
        pytest.param("prefork", "cluster", marks=pytest.mark.long),
        ("prefork", "app"),
        pytest.param("gevent", "cluster", marks=pytest.mark.long),
    ],
)
def test_the_next_delivery_sends_what_the_cancelled_task_did_not(
    cluster: LiveCluster, pool: str, backend: str, tmp_path: Path
) -> None:
    runs = tmp_path / "runs"
    with contextlib.closing(Workers(cluster, "default", tmp_path, "stepsapp")) as workers:
        workers.file = replace(workers.file, max_message_size=2**20, app_backend=backend == "app")
        if pool == "gevent":  # the live cluster's release lacks it
            workers.celery = [sys.executable, "-m", "celery"]
        variables = {"CLUSTERKIT_APP": "stepsapp:app", "OWN_BACKEND": f"{workers.file.result_url}?protocol=2"}
        node = workers.launch(ENTRY, "--pool", pool, "--concurrency", "4", **variables)
        workers.wait_until_ready(node)
        cluster.write_files(dict.fromkeys(("echo", "fail", "held")))
        app: Any = cluster.producer()
        step = app.signature
        chord([step("echo", [1]), step("echo", [2])], app=app)(step("held"))
        failed = chord([step("fail")], app=app)(step("echo").on_error(step("held")))
        too_large = chord([step("echo", ["x" * 400_000]) for _ in range(3)], app=app)(step("held"))
        eventually(lambda: runs.read_text().count("holding") == 3, what="the chords are about to end")

        def is_cancelled() -> bool:  # RabbitMQ's API lists a new connection after a while
            cluster.shared.api.request("DELETE", f"connections/username/{cluster.name}.worker")
            return "Connection to broker lost" in workers.log(node)

        eventually(is_cancelled, what="the worker loses its connection", every=2)
        expected = {"holding", "ran [1, 2]", f"ran {failed.id}"}
        with contextlib.suppress(pytest.fail.Exception):  # the assertion names what is missing
            eventually(lambda: set(runs.read_text().splitlines()) == expected, what="two chords end")
        assert set(runs.read_text().splitlines()) == expected
        eventually(lambda: failed.failed() and too_large.failed(), what="two chords have failed")
        ((_, kept),) = dead_letters.read(cluster.model, Selection(source=FAILURES, error=too_large.id), print)
        assert kept.kind == "MessageTooLargeError"
