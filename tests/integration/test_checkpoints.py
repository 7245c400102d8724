"""Tasks with checkpoints on the tests' own workers. Their queue has a delivery limit of 3."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from checkpointworkers import ITEMS, CheckpointWorkers
from harness import WAIT_TIMEOUT, LocalCluster, eventually

from clusterkit.ops.health import metrics
from clusterkit.ops.queues import dead_letters, transport
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime import DeadLetterError
from clusterkit.runtime._queues.dead_message import DEAD, FAILURES, Selection, Source
from clusterkit.runtime.contract import counters, pauses
from clusterkit.runtime.contract.headers import REDELIVERED
from clusterkit.runtime.contract.queues import DELAY_PREFIX
from clusterkit.runtime.contract.replies import PAUSES_COMMAND

QUEUE = "io"


@pytest.fixture
def workers(cluster: LocalCluster, queue_without_node: str, tmp_path: Path) -> Iterator[CheckpointWorkers]:
    made = CheckpointWorkers(cluster, queue_without_node, tmp_path)
    yield made
    made.close(*(f"{DELAY_PREFIX}{level}" for level in reversed(range(6))))  # delays of up to 63 s


def kept(cluster: LocalCluster, task_id: str, source: Source) -> Any:
    """Wait for a dead letter or a failed task, and return it."""

    def find() -> object:
        found = dead_letters.read(cluster.model, Selection(source=source), print)
        return {letter.id: letter for _, letter in found}.get(task_id)

    return eventually(find, what="the task is kept")


def replay(cluster: LocalCluster, task_id: str, source: Source) -> object:
    """Replay a dead letter or a failed task, and return its result or exception."""
    kept(cluster, task_id, source)
    dead_letters.replay(cluster.model, Selection((task_id,), source=source), force=True, report=print)
    return cluster.producer().AsyncResult(task_id).get(timeout=WAIT_TIMEOUT, propagate=False)


def test_a_pause_and_a_drain_interrupt_a_task_which_then_shows_its_progress_and_cannot_expire(
    cluster: LocalCluster, app: Celery, workers: CheckpointWorkers
) -> None:
    operator, nodes = operator_app(cluster.model), [workers.start("prefork")]
    sent = app.send_task("count", queue=QUEUE, expires=3_600, priority=5)
    workers.wait_for_item(sent.id)
    record = json.dumps(pauses.Pause(QUEUE, "a test", "now", "").to_json())
    operator.backend.client.set(pauses.PREFIX + QUEUE, record)
    try:
        operator.control.broadcast(PAUSES_COMMAND, destination=nodes)
        workers.wait_for_interruption(sent.id, "its queue is paused")
        assert (sent.state, sent.info["description"], sent.info["total"]) == ("PROGRESS", "numbers", ITEMS)
    finally:
        operator.backend.client.delete(pauses.PREFIX + QUEUE)
        operator.control.broadcast(PAUSES_COMMAND, destination=nodes)
    workers.wait_for_item(sent.id)

    operator.control.cancel_consumer(QUEUE, destination=nodes)
    workers.wait_for_interruption(sent.id, "its worker no longer consumes")
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        copy = eventually(lambda: channel.basic_get(QUEUE), what="the copy waits")
        channel.basic_reject(copy.delivery_tag, requeue=True)
    assert (copy.headers["expires"], copy.properties.get("expiration"), copy.priority) == (None, None, 5)
    operator.control.add_consumer(QUEUE, destination=nodes)
    workers.finish(sent)


def test_a_time_limit_interrupts_a_task_more_often_than_the_delivery_limit_and_it_keeps_its_key(
    app: Celery, workers: CheckpointWorkers
) -> None:
    node = workers.start("threads")  # does not enforce the limit, which a slow machine could exceed
    sent = app.send_task("alone", queue=QUEUE, soft_time_limit=0.5)
    workers.wait_for_item(sent.id)
    other = app.send_task("alone", queue=QUEUE)
    workers.release(other.id)
    eventually(lambda: f"[{other.id}] waits for its key" in workers.log(node), what="the other waits")
    runs = workers.events(sent.id).count("run")
    eventually(lambda: workers.events(sent.id).count("run") > runs + 4, what="five more runs")
    assert not workers.records(other.id)
    workers.finish(sent)
    workers.finish(other)


def test_only_crashes_without_progress_count_and_a_replay_resumes(
    cluster: LocalCluster, app: Celery, workers: CheckpointWorkers
) -> None:
    workers.start("prefork")
    sent = app.send_task("crash", [5], queue=QUEUE)
    with pytest.raises(DeadLetterError):
        sent.get(timeout=WAIT_TIMEOUT)
    assert workers.items(sent.id) == list(range(5))
    workers.release(sent.id)
    assert replay(cluster, sent.id, DEAD) is None
    assert (workers.items(sent.id), workers.events(sent.id)) == (list(range(5)), ["cured"])


def test_retries_resume_and_a_renamed_step_keeps_the_task(
    cluster: LocalCluster, app: Celery, workers: CheckpointWorkers
) -> None:
    workers.start("prefork")
    sent = app.send_task("flaky", queue=QUEUE)
    assert isinstance(sent.get(timeout=WAIT_TIMEOUT, propagate=False), LookupError)
    workers.release(sent.id)
    (workers.folder / "renamed").touch()
    assert "the step 'new' where an earlier run had the step 'old'" in str(replay(cluster, sent.id, FAILURES))
    (workers.folder / "renamed").unlink()
    assert replay(cluster, sent.id, FAILURES) is None
    assert workers.items(sent.id) == list(range(10))

    app.send_task("flaky", queue=QUEUE, task_id=sent.id)
    eventually(lambda: workers.items(sent.id) == list(range(10)) * 2, what="a reused id starts afresh")


def test_keeps_a_task_whose_guard_or_cleanup_would_skip_work_and_retries_it_from_the_start(
    cluster: LocalCluster, app: Celery, workers: CheckpointWorkers
) -> None:
    (workers.folder / "unclaimed").touch()
    node = workers.start("prefork")
    guarded, untidy = (app.send_task(name, queue=QUEUE, expires=3_600) for name in ("guarded", "untidy"))
    for result in (guarded, untidy):
        workers.wait_for_item(result.id)
    workers.stop(node)
    workers.join(node)
    workers.start("threads")
    assert "has returned where an earlier run" in str(guarded.get(timeout=WAIT_TIMEOUT, propagate=False))
    assert isinstance(untidy.get(timeout=WAIT_TIMEOUT, propagate=False), ConnectionError)

    (workers.folder / "unclaimed").touch()
    for result, options, firsts in ((guarded, ["FROM_START=1"], 2), (untidy, [], 1)):
        assert kept(cluster, result.id, FAILURES).expires is None
        before = workers.items(result.id)
        workers.release(result.id)
        cluster.make("failed-retry", f"ID={result.id}", "FORCE=1", *options)  # the release lacks these tasks
        cluster.producer().AsyncResult(result.id).get(timeout=WAIT_TIMEOUT)
        assert workers.items(result.id) == [*before, *range(ITEMS)]
        assert workers.events(result.id).count("first") == firsts


def test_a_crashed_task_with_progress_expires_neither_in_the_broker_nor_in_the_worker(
    cluster: LocalCluster, app: Celery, workers: CheckpointWorkers
) -> None:
    node, sent = workers.start("threads"), [app.send_task("count", queue=QUEUE) for _ in range(2)]
    for result in sent:
        workers.wait_for_item(result.id)
    workers.kill(node)
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        # Backdates the messages. With a short `expires`, a slow machine might never start the tasks.
        requeued = [eventually(lambda: channel.basic_get(QUEUE, no_ack=True), what="a requeue") for _ in sent]
        for message, expiration in zip(requeued, ("1", None), strict=True):
            message.headers.update({"expires": "2001-01-01T00:00:00+00:00", REDELIVERED: True})
            message.properties["expiration"] = expiration
            channel.basic_publish_confirm(message, "", QUEUE)
    expired = kept(cluster, requeued[0].headers["id"], DEAD)
    workers.start("threads")
    for result in sent:
        workers.release(result.id)
        assert result.get(timeout=WAIT_TIMEOUT) == "kept"
        assert set(workers.items(result.id)) == set(range(ITEMS))
    cluster.make("failed-drop", f"ID={expired.id}", "DEAD=1", "YES=1")


@pytest.mark.long
def test_a_stop_during_a_broker_alarm_requeues_the_task_which_resumes_from_the_store(
    cluster: LocalCluster, app: Celery, workers: CheckpointWorkers
) -> None:
    node, sent = workers.start("prefork"), app.send_task("count", queue=QUEUE)
    workers.wait_for_item(sent.id)
    normal = cluster.evaluate("vm_memory_monitor:get_vm_memory_high_watermark().")
    cluster.evaluate("vm_memory_monitor:set_vm_memory_high_watermark({absolute, 1000000}).")
    try:
        eventually(cluster.has_memory_alarm, what="there is an alarm")
        workers.stop(node)
        workers.join(node)
    finally:
        cluster.evaluate(f"vm_memory_monitor:set_vm_memory_high_watermark({normal}).")
    assert f"[{sent.id}] is requeued, and resumes from its last stored checkpoint" in workers.log(node)
    workers.start("prefork")
    workers.release(sent.id)
    assert sent.get(timeout=WAIT_TIMEOUT) == "kept"
    # The unconfirmed copy may have arrived too, so later items may have been repeated.
    assert (set(workers.items(sent.id)), workers.items(sent.id).count(0)) == (set(range(ITEMS)), 1)


def test_status_and_a_metric_name_a_stalled_task(
    cluster: LocalCluster, app: Celery, workers: CheckpointWorkers
) -> None:
    workers.start("solo")  # reports although its loop is blocked
    sent = app.send_task("stuck", queue=QUEUE)
    store = operator_app(cluster.model).backend.client
    eventually(
        lambda: any(report.stalled for report in counters.read(store).values()), what="a report", every=1
    )
    metric = re.compile(rf'^clusterkit_task_stalled_seconds\{{id="{sent.id}",.*step="numbers"', re.MULTILINE)
    login = metrics.login(cluster.model)
    eventually(lambda: metric.search(metrics.read(cluster.model, login)), what="a metric", every=1)
    eventually(
        lambda: any(sent.id in remark for remark in cluster.status()["remarks"]), what="a remark", every=1
    )
    workers.release(sent.id)
    sent.get(timeout=WAIT_TIMEOUT)
    (node,) = workers.nodes
    workers.stop(node)  # the final report replaces that of the stalled task
    workers.join(node)
