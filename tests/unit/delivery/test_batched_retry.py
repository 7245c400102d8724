"""A retry of many failed tasks, beside the same retry of one at a time, on a real RabbitMQ and Valkey."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from typing import Any

import amqp
import pytest

from clusterkit.ops.queues import dead_letters
from clusterkit.ops.remote import session
from clusterkit.runtime.contract.failure_record import FAILED, Failure
from clusterkit.runtime.contract.headers import FAILURE, SENT
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.monitor.queues import replay
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, Selection
from tests.support.checks.message_moves import QUEUE
from tests.support.clusters import faults
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import eventually

LIVE = {"has_delays": False}


@pytest.fixture(scope="module")
def channel(live: LiveCluster) -> Iterator[Any]:
    with faults.of(live) as servers:
        yield servers.channel


@pytest.mark.parametrize("seed", range(3))
def test_a_retry_in_batches_does_what_one_at_a_time_does(
    live: LiveCluster, channel: Any, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """The failures have repeated calls and IDs, stored results, revokes, expiries and unknown queues."""

    def outcome(batch: int) -> tuple[Any, ...]:
        chance, prefix = random.Random(seed), f"{seed}-{batch}:"  # noqa: S311 - seeded input
        keys = [f"celery-task-meta-{prefix}{number}" for number in range(25)]
        monkeypatch.setattr(replay, "_BATCH", batch)
        with session.store(live.model) as store:
            revokes.add(
                revokes.entries([f"{prefix}{number}" for number in chance.sample(range(25), 4)]), store
            )
            for key in chance.sample(keys, 18):
                status = chance.choice(["FAILURE", "SUCCESS", "RETRY"])
                store.set(key, json.dumps({"status": status, SENT: chance.choice([1, 2])}))
            for index in range(60):
                failure = Failure("KeyError", "", "", "n", chance.choice([QUEUE] * 9 + ["gone"]), "")
                headers = {"task": "succeed", "index": index, "id": f"{prefix}{chance.randrange(25)}"}
                headers |= {SENT: chance.choice([1, 2]), FAILURE: failure.to_header()}
                headers |= {"expires": "2001-01-01T00:00:00Z"} if chance.random() < 0.1 else {}
                channel.basic_publish(amqp.Message("[]", application_headers=headers), "", FAILED)
            eventually(lambda: live.waiting(FAILED) == 60, what="all are queued")
            reported: list[tuple[str, Any]] = []
            done = dead_letters.replay(
                live.model,
                Selection(source=FAILURES),
                report=str,
                on_task=lambda *pair: reported.append(pair),
            )
            stored = store.mget(keys)
        assert all((done.number, done.succeeded, done.duplicates, len(done.left) == 3)), done
        sent = [channel.basic_get(QUEUE, no_ack=True).headers["index"] for _ in range(done.number)]
        left = [letter.id for _, letter in dead_letters.read(live.model, Selection(source=FAILURES), print)]
        eventually(lambda: live.waiting(FAILED) == len(left), what="the reader has left")
        channel.queue_purge(FAILED)
        texts = [*sorted(map(str, reported)), *left, *map(str, sent)]
        return done, stored, live.waiting(QUEUE), [text.replace(prefix, "") for text in texts]

    plain = outcome(1)
    for batch in (7, 200):
        assert outcome(batch) == plain
