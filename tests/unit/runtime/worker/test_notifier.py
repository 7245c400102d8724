"""Parsing and settling of dead-lettered messages, including malformed ones."""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import amqp
import pytest
from celery import Celery
from celery.app.task import Context
from redis.exceptions import RedisError

from clusterkit.runtime.compute.calls import CALL
from clusterkit.runtime.contract.headers import DEATHS
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.worker.notifier import Consumer, Notification, Notifier, channel_of, is_repairable
from tests.support.clusters import faults
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import eventually
from tests.support.servers.resultstore import running

LIVE = {"has_delays": False}
ERRBACK: dict[str, Any] = {
    "task": "on_error",
    "args": [],
    "kwargs": {},
    "options": {},
    "subtask_type": None,
    "immutable": False,
}
EMBED = {"callbacks": None, "errbacks": [ERRBACK], "chain": None, "chord": None}


def dead(body: Any, reason: str = "rejected", **headers: Any) -> amqp.Message:
    death = {"queue": "cpu", "reason": reason, "count": 1}
    text = body if isinstance(body, bytes) else json.dumps(body).encode()
    return amqp.Message(text, application_headers={**headers, "x-death": [death]})


def read(message: amqp.Message) -> Notification:
    notification = Notification.of(message)
    assert notification
    return notification


@pytest.mark.parametrize(
    ("message", "args"),
    [
        (dead([[1], {}, EMBED], id="a", task="t"), [1]),
        (dead({"id": "a", "task": "t", "args": [1], "kwargs": {}, "errbacks": [ERRBACK]}), [1]),
        (dead([[{"__type__": "date", "__value__": "x"}], {}, EMBED], id="a", task="t"), None),
        (dead([["x" * 2**21], {}, EMBED], id="a", task="t"), None),
    ],
    ids=["protocol 2", "protocol 1", "undecodable arguments", "two megabytes"],
)
def test_reads_the_task_id_and_errbacks(message: amqp.Message, args: Any) -> None:
    notification = read(message)
    assert (notification.request.id, notification.request.task, notification.queue, notification.times) == (
        "a",
        "t",
        "cpu",
        1,
    )
    assert notification.request.errbacks == [ERRBACK]
    assert notification.request.args == args


def test_drops_invalid_fields() -> None:
    notification = read(dead([[], {}, {**EMBED, "errbacks": 5, "chord": "x"}], id="a", group=7, retries="x"))
    assert (notification.request.errbacks, notification.request.chord, notification.request.group) == (
        None,
        None,
        None,
    )


def test_ignores_a_message_without_a_task_id() -> None:
    for message in (dead(b"\xff"), dead([[], {}, EMBED]), dead([[], {}, EMBED], id=5)):
        assert Notification.of(message) is None


def test_an_expired_task_is_revoked_and_any_other_fails() -> None:
    assert read(dead([[], {}, {}], "expired", id="a")).state == "REVOKED"
    for reason in ("rejected", "delivery_limit", "maxlen", "something new"):
        notification = read(dead([[], {}, {}], reason, id="a"))
        assert notification.state == "FAILURE"
        assert "queue cpu" in str(notification.error(None))


def test_counts_dead_letterings_across_replays() -> None:
    assert read(dead([[], {}, {}], "rejected", id="a", **{DEATHS: 1})).times == 2


def test_finds_the_channel_of_an_executor_call() -> None:
    call = read(dead([["m:f", "[]", "celery-task-meta-x"], {}, {}], id="a", task=CALL))
    assert channel_of(call.request) == "celery-task-meta-x"
    assert channel_of(read(dead([["m:f", "[]", "x"], {}, {}], id="a", task="other")).request) is None
    assert channel_of(read(dead([["m:f", "[]", "x"], {}, {}], id="a", task=CALL)).request) is None


def test_tries_again_after_an_error_of_the_store_but_not_of_the_message(tmp_path: Path) -> None:
    def error_of(group: str, index: Any) -> Exception:
        request = Context(id="a", group=group, group_index=index, chord=ERRBACK)
        with pytest.raises(RedisError) as caught:
            backend.on_chord_part_return(request, "FAILURE", ValueError())
        return caught.value

    with running(tmp_path, replicated=False) as store:
        backend, admin = store.app("worker").backend, store.admin(store.addresses[0])
        assert not is_repairable(error_of("text", "first"))
        assert not is_repairable(error_of("table", {}))
        admin.set(backend.get_key_for_group("damaged", ".d"), "not a set")
        assert is_repairable(error_of("damaged", 0))
        admin.execute_command("ACL", "SETUSER", "worker", "-eval", "-evalsha")
        assert is_repairable(error_of("denied", 0))


class NoCallers(Notifier):
    """Notifies nobody, and so needs no result store."""

    def notify(self, message: amqp.Message) -> None:
        pass


def test_does_not_acknowledge_the_only_copy_of_a_dead_letter(live: LiveCluster) -> None:
    stop = threading.Event()
    with (
        faults.of(live) as broker,
        Celery(broker=broker.tapped(live.file("worker").broker_url), set_as_current=False) as app,
        ThreadPoolExecutor() as threads,
    ):

        def settle_a_copy() -> str:
            broker.tap.events.clear()
            broker.channel.basic_publish(dead([[], {}, {}], id="a"), routing_key=NOTIFICATIONS)
            eventually(lambda: broker.tap.settled, what="the notifier has settled the copy", every=0.01)
            return broker.tap.settled[0]

        serving = threads.submit(Consumer(app, NoCallers(app, "io@localhost"), stop).run)
        try:
            assert settle_a_copy() == "ack"
            broker.channel.queue_delete(DEAD_LETTERS)
            assert settle_a_copy() == "reject"  # the broker keeps it for the dead-letter queue
        finally:
            stop.set()
            serving.result()
            live.declare()
