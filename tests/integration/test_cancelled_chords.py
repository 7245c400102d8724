"""A chord ends although its last header task is cancelled while it sends the body or an error callback.

A worker cancels its running tasks when it loses the broker, which is also when a publish takes longest.
"""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import Any

import pytest
from celery import chord
from harness import eventually
from livecluster import LiveCluster
from workers import ENTRY, Workers

pytestmark = pytest.mark.live_services()


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_the_next_delivery_sends_what_the_cancelled_task_did_not(
    cluster: LiveCluster, pool: str, tmp_path: Path
) -> None:
    runs = tmp_path / "runs"
    with contextlib.closing(Workers(cluster, "default", tmp_path, "stepsapp")) as workers:
        if pool == "gevent":  # the live cluster's release lacks it
            workers.celery = [sys.executable, "-m", "celery"]
        options = "--pool", pool, "--concurrency", "3"
        workers.wait_until_ready(workers.launch(ENTRY, *options, CLUSTERKIT_APP="stepsapp:app"))
        cluster.write_files(dict.fromkeys(("echo", "fail", "held")))
        app: Any = cluster.producer()
        chord([app.signature("echo", [1]), app.signature("echo", [2])], app=app)(app.signature("held"))
        failed = chord([app.signature("fail")], app=app)(
            app.signature("echo").on_error(app.signature("held"))
        )
        eventually(lambda: runs.read_text().count("holding") == 2, what="both chords are about to end")

        def is_cancelled() -> bool:  # RabbitMQ's API lists a new connection after a while
            cluster.shared.api.request("DELETE", f"connections/username/{cluster.name}.worker")
            return any("Connection to broker lost" in workers.log(node) for node in workers.nodes)

        eventually(is_cancelled, what="the worker loses its connection", every=2)
        expected = {"holding", "ran [1, 2]", f"ran {failed.id}"}
        with contextlib.suppress(pytest.fail.Exception):  # the assertion names what is missing
            eventually(lambda: set(runs.read_text().splitlines()) == expected, what="both chords end")
        assert set(runs.read_text().splitlines()) == expected
        assert failed.failed()
