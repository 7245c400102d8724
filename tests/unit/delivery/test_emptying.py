"""A queue counts as empty only if the broker reports no message in it, readable or not."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from typing import Any

import amqp
import pytest

from clusterkit.ops.queues import removal, shovel
from clusterkit.ops.queues.transport import connected
from clusterkit.ops.remote.management import Broker, Queue
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError, WaitTimeoutError
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import eventually

LIVE = {"has_delays": False}

#: Each message expires at once, and the queue holds it for a dead-letter queue that does not exist.
HOLDING = {
    "x-queue-type": "quorum",
    "x-message-ttl": 1,
    "x-overflow": "reject-publish",
    "x-dead-letter-strategy": "at-least-once",
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": "missing",
}


@pytest.fixture(scope="module")
def queues(live: LiveCluster) -> Iterator[dict[str, str]]:
    """The names of queues outside the inventory, by purpose. The broker has counted their messages."""
    names = {purpose: f"{purpose}-{uuid.uuid4().hex}" for purpose in ("holding", "empty", "removed")}

    def is_counted() -> bool:
        listed = live.broker().queues()
        return all(queue.counted for queue in listed.values()) and listed[names["holding"]].held == 1

    with connected(live.model) as connection:
        channel: Any = connection.default_channel
        for name in live.broker().queues():  # `make mutants` reuses its clusters
            channel.queue_purge(name)
        for name in names.values():
            channel.queue_declare(name, durable=True, auto_delete=False, arguments=HOLDING)
        channel.basic_publish(amqp.Message(b"task"), routing_key=names["holding"])
        eventually(is_counted, what="the broker has counted the held message", every=0.5)
        yield names
        for name in names.values():
            channel.queue_delete(name)


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the waits for statistics, which `queues` has done."""
    monkeypatch.setattr(removal, "STATS_DELAY", 0)
    monkeypatch.setattr(shovel, "STATS_DELAY", 0)
    monkeypatch.setattr(shovel, "STATS_TIMEOUT", 0)
    monkeypatch.setattr(shovel, "_IDLE_TIMEOUT", 0.01)


def move(live: LiveCluster, queue: str) -> None:
    """Move ``queue`` and the internal queues. None has a readable message, so no second cluster is needed."""
    model = live.model
    shovel.Shovel(model, model.model_copy(update={"queues": {queue: model.queues["io"]}}), print).run()


def test_an_empty_queue_is_moved_and_deleted(live: LiveCluster, queues: dict[str, str]) -> None:
    move(live, queues["removed"])
    assert removal.remove(live.model, queues["removed"], "default", print) == 0
    assert queues["removed"] not in live.broker().queues()


def test_a_queue_that_holds_a_dead_letter_is_not_deleted(live: LiveCluster, queues: dict[str, str]) -> None:
    with pytest.raises(BadInputError, match="has 0 messages, plus 1 that are waiting"):
        removal.remove(live.model, queues["holding"], "default", print)
    assert live.broker().queues()[queues["holding"]].held == 1


def test_a_move_fails_if_a_message_cannot_be_read(live: LiveCluster, queues: dict[str, str]) -> None:
    with pytest.raises(WaitTimeoutError, match=f"remaining messages in {queues['holding']} on"):
        move(live, queues["holding"])


def test_a_queue_without_statistics_does_not_count_as_empty(
    live: LiveCluster, queues: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """RabbitMQ lists a queue in this way for a few seconds after its leader has changed."""
    name = queues["empty"]
    listed = live.broker().queues() | {name: Queue.from_api({"name": name, "type": "quorum"})}
    monkeypatch.setattr(Broker, "queues", lambda _: listed)
    with pytest.raises(WaitTimeoutError, match=name):
        move(live, name)
    with pytest.raises(ClusterUnreachableError, match="does not report its message count"):
        removal.remove(live.model, name, "default", print)
