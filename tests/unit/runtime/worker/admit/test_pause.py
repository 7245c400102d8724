"""What a node does with the messages of a paused queue.

tests/integration/workers/test_pause.py has a real broker.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import redis
from celery import bootsteps
from redis.backoff import NoBackoff
from redis.retry import Retry

from clusterkit.runtime.contract.headers import REDELIVERED
from clusterkit.runtime.worker.admit import pause
from clusterkit.runtime.worker.node import resize
from clusterkit.runtime.worker.settle import republish
from tests.support.fakes.steppedworker import Start, Worker
from tests.support.inputs.malformed_messages import Fuzzed


class Node:
    """Connects ``worker`` to a record of pauses, and collects the messages that it republishes."""

    def __init__(self, worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
        self.worker, self.pauses = worker, worker.consumer.pauses
        self.copies: list[dict[str, Any]] = []
        self.problem = ""
        self._record: str | None = None
        self.pauses._names = ("default",)
        self.pauses._store = SimpleNamespace(mget=lambda _: [self._record, None])  # the queue, the host
        tasks = SimpleNamespace(queues=[], queue_of=lambda _: None, suspend=lambda _: None)
        worker.consumer.connection, worker.consumer.task_consumer = object(), tasks
        monkeypatch.setattr(worker.consumer.depths, "query", list)
        monkeypatch.setattr(resize, "update_prefetch", lambda _: None)
        monkeypatch.setattr(resize, "update_prefetch_soon", lambda _: None)
        monkeypatch.setattr(pause, "_STEP", 0.01)
        monkeypatch.setattr(republish, "publish", self._publish)

    def _publish(self, copy: republish.Copy) -> str:
        self.copies.append(copy.headers)
        return self.problem or republish.CONFIRMED

    def set(self, *, paused: bool) -> dict[str, Any]:
        """Change the record, and return the node's state once it has settled."""
        self._record = "{}" if paused else None
        self.pauses.refresh()
        self.worker.until(lambda: not self.pauses.state()["settling"])
        return dict(self.pauses.state())


@pytest.mark.parametrize("pool", ["unbatched", "threads"])
def test_republishes_unstarted_tasks_and_lets_running_tasks_finish(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch, pool: str
) -> None:
    node = Node(worker := start_worker(pool), monkeypatch)
    worker.occupy()
    worker.send("first")
    worker.send("second", again=True)
    assert node.set(paused=True)["running"] == {"default": 1}
    worker.release()
    assert worker.settled("gate first second") == ["ack"] * 3
    assert worker.runs == ["gate"]
    assert {duplicate["id"]: duplicate.get(REDELIVERED) for duplicate in node.copies} == {
        "first": None,
        "second": True,
    }


def test_a_republished_redelivery_still_counts_as_redelivered(start_worker: Start) -> None:
    worker = start_worker("threads")
    worker.occupy()
    call = worker._call("copy", "short")
    message = worker.receive(Fuzzed({**call.headers, REDELIVERED: True}, call.body))
    assert message.delivery_info["redelivered"]
    assert REDELIVERED not in message.headers
    worker.release()


def test_keeps_tasks_that_cannot_be_republished_until_the_queue_is_resumed(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(worker := start_worker("threads"), monkeypatch)
    node.problem = "the queue is full"
    worker.occupy()
    worker.send("a b")
    assert node.set(paused=True)["kept"] == {"default": 2}
    worker.release()
    worker.settled("gate")
    assert (worker.runs, len(node.copies), worker.fate("a")) == (["gate"], 1, None)
    node.set(paused=False)
    assert worker.settled("a b") == ["ack", "ack"]
    assert sorted(worker.runs) == ["a", "b", "gate"]


def test_a_stopping_node_gets_the_held_tasks_to_requeue(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(worker := start_worker("threads"), monkeypatch)
    node.set(paused=True)
    worker.send("late")
    worker.consumer.blueprint.state = bootsteps.CLOSE
    assert [request.id for request in worker.consumer.withdraw()] == ["late"]
    assert worker.runs == []


@pytest.mark.parametrize(("paused", "stopped"), [(False, set()), (True, {"default"}), (None, {"default"})])
def test_a_node_that_connects_while_the_store_is_down_keeps_the_last_known_pauses(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch, paused: bool | None, stopped: set[str]
) -> None:
    """None: the node has just started, and knows nothing."""
    node = Node(worker := start_worker("threads"), monkeypatch)
    node.pauses._known = False
    if paused is not None:
        node.set(paused=paused)
    node.pauses._store = redis.Redis(port=1, retry=Retry(NoBackoff(), 0))
    node.pauses.before_consuming()
    assert worker.consumer.task_consumer.suspended == stopped
