"""The default app in containers, on every pool."""

from __future__ import annotations

import pytest
from celery import Celery, chord, group
from pytest_celery import CeleryTestSetup

from clusterkit.ops.health import status
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import POOLS, Pool, WorkerNode
from tests.support.harness import ROOT, WAIT_TIMEOUT

TEXTS = ["the quick brown fox", "jumps over the lazy dog", "the end"]


# The asyncio pool runs these plain tasks exactly as the threads pool does, and test_faults.py has gevent.
@pytest.mark.parametrize(
    "clusterkit_pool",
    [
        pytest.param(pool, marks=[] if pool == "prefork" else pytest.mark.long)
        for pool in POOLS
        if pool not in {"asyncio", "gevent"}
    ],
)
def test_node_replies_to_ping_and_runs_a_task_and_a_chord(
    clusterkit_pool: Pool, celery_setup: CeleryTestSetup, clusterkit_operator: Celery
) -> None:
    app = celery_setup.app
    node = f"{celery_setup.worker.worker_name}@worker"
    inspector = clusterkit_operator.control.inspect(destination=[node], timeout=WAIT_TIMEOUT, limit=1)
    assert inspector.ping() == {node: {"ok": "pong"}}
    assert app.send_task("tasks.compute.fibonacci", [30]).get(timeout=WAIT_TIMEOUT) == 832040
    counts = group(app.signature("tasks.text.count_words", [text], queue="cpu") for text in TEXTS)
    total = chord(counts, app=app)(app.signature("tasks.text.merge_counts", queue="default"))
    assert total.get(timeout=WAIT_TIMEOUT)["the"] == 3
    cluster = loader.load("compose", ROOT)
    expected = WorkerNode(name="first", pool=clusterkit_pool, queues=tuple(cluster.queues), hosts=("worker",))
    cluster = cluster.model_copy(update={"worker_nodes": (expected,)})
    reported = next(
        candidate for candidate in status.nodes(cluster, clusterkit_operator) if candidate.name == node
    )
    assert (reported.pool, reported.problem) == (clusterkit_pool, "")
    assert "tasks can be lost" not in celery_setup.worker.logs()
