"""Pausing a queue on every pool. All tests share the `everypool` cluster."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery, uuid

from clusterkit.ops.health import checks, metrics
from clusterkit.ops.operations import pause
from clusterkit.ops.queues import dead_letters, removal
from clusterkit.ops.remote import session
from clusterkit.runtime.contract import pauses
from clusterkit.runtime.core.store import paused_queues
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, Selection
from tests.support.clusters import everypool
from tests.support.clusters.everypool import POOLS
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)
#: The nodes that can prefetch a message while their tasks run. Each has a queue of its own name.
NODES = tuple(name for name in POOLS if name != "solo")
#: What `promises.app.sleep_once` returns unless its message was redelivered.
FIRST_DELIVERY = "slept to the end"


@pytest.fixture
def operator(cluster: LocalCluster) -> Iterator[Celery]:
    """An app that may send control commands. Afterwards, no queue is paused."""
    app = session.operator_app(cluster.model)
    yield app
    if left := list(paused_queues.read(app.backend.client, POOLS)):
        change(cluster, *left, paused=False)


def broadcast(operator: Celery, command: str, *nodes: str, **arguments: Any) -> list[Any]:
    """Send a control command to ``nodes``, and return their replies."""
    to = {"pattern": f"({'|'.join(nodes)})([.].)?@.*", "matcher": "pcre", "limit": len(nodes)}
    replies = operator.control.broadcast(command, arguments, reply=True, timeout=WAIT_TIMEOUT, **to)
    assert len(replies) == len(nodes)
    return [reply for each in replies for reply in each.values()]


def change(cluster: LocalCluster, *queues: str, paused: bool) -> None:
    """Pause or resume ``queues``: first all without waiting, which saves time, then each until confirmed."""
    model = cluster.model
    for timeout in (0, WAIT_TIMEOUT):
        for queue in queues:
            if paused:
                outcome = pause.pause(model, queue, "a test", print, timeout)
            else:
                outcome = pause.resume(model, queue, print, timeout)
            if timeout:
                assert [(node.problem, node.kept) for node in outcome.nodes] == [("", 0)]


@contextlib.contextmanager
def all_slots_busy(cluster: LocalCluster, app: Celery, operator: Celery) -> Iterator[None]:
    """Block the slots of `NODES` with another queue's tasks, so that the nodes only prefetch their own."""
    gate, blockers = uuid(), list[Any]()

    def consuming(*nodes: str) -> list[bool]:
        replies = broadcast(operator, "active_queues", *nodes)
        return ["solo" in {queue["name"] for queue in reply} for reply in replies]

    def are_busy() -> bool:
        free = sum(2 - len(reply) for reply in broadcast(operator, "active", *NODES))
        if not cluster.waiting("solo"):
            blockers.extend(app.send_task("promises.app.hold", (gate,), queue="solo") for _ in range(free))
        return not free

    try:
        broadcast(operator, "cancel_consumer", "solo", queue="solo")
        broadcast(operator, "add_consumer", *NODES, queue="solo")
        eventually(lambda: all(consuming(*NODES)) and not any(consuming("solo")), what="the queue has moved")
        eventually(are_busy, what="all slots are busy", cluster=cluster, every=0.5)
        yield
    finally:
        operator.backend.client.set(f"clusterkit:executions:{gate}", 1, ex=3600)
        broadcast(operator, "cancel_consumer", *NODES, queue="solo")
        broadcast(operator, "add_consumer", "solo", queue="solo")
        eventually(lambda: all(consuming("solo")) and not any(consuming(*NODES)), what="the queue is back")
    assert {blocker.get(timeout=WAIT_TIMEOUT) for blocker in blockers} == {"finished"}


@pytest.mark.gate
def test_a_pause_returns_prefetched_tasks_without_using_a_delivery(
    cluster: LocalCluster, app: Celery, operator: Celery
) -> None:
    def are_all_ready(count: int) -> bool:
        return all(cluster.waiting(queue) == count for queue in NODES)

    with all_slots_busy(cluster, app, operator):
        results = [app.send_task("promises.app.sleep_once", (0,), queue=queue) for queue in NODES * 2]
        eventually(lambda: are_all_ready(0), what="the nodes have prefetched the tasks", cluster=cluster)
        change(cluster, *NODES, paused=True)
        eventually(lambda: are_all_ready(2), what="the tasks are back in their queues", cluster=cluster)
    assert are_all_ready(2), "the slots are free by now"
    assert not operator.backend.client.exists(*(f"clusterkit:executions:{result.id}" for result in results))
    change(cluster, *NODES, paused=False)
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == [FIRST_DELIVERY] * len(results)


def test_the_commands_know_of_a_pause(cluster: LocalCluster, app: Celery, operator: Celery) -> None:
    options = ("QUEUE=solo", "JSON=1", f"TIMEOUT={WAIT_TIMEOUT}")
    done = json.loads(cluster.make("queue-pause", "REASON=the bank is down", *options).stdout)
    assert (done["changed"], [node["problem"] for node in done["nodes"]]) == (True, [""])
    (refusal,) = broadcast(operator, "add_consumer", "solo", queue="solo")
    assert "is paused" in refusal["error"]
    submitted = cluster.run_client("submit.py", "promises.app.echo", "[7]", "--queue", "solo")
    assert f"was paused by {done['pause']['who']}" in submitted.stderr

    probes = checks.check(cluster.model, WAIT_TIMEOUT)
    assert (probes.missing, probes.paused) == ({}, {"solo": ["solo@localhost"]})
    assert eventually(lambda: (found := cluster.status())["healthy"] and found, what="healthy")["paused"] == [
        {**done["pause"], "queue": "solo", "reason": "the bank is down"}
    ]
    login, paused = metrics.login(cluster.model), 'clusterkit_queue_paused{queue="solo"} 1.0'
    eventually(lambda: paused in metrics.read(cluster.model, login), what="the metric", cluster=cluster)
    assert cluster.waiting("solo") == 1, "the task, and no probe"

    failed = app.send_task("promises.app.fail_until", [gate := uuid(), []], queue="threads")
    selection = Selection((failed.id,), source=FAILURES)
    eventually(lambda: list(dead_letters.read(cluster.model, selection, print)), what="the failure is kept")
    operator.backend.client.set(f"clusterkit:executions:{gate}", 1, ex=3600)
    assert "the bank is down" in cluster.make("failed-retry", f"ID={failed.id}", "TO=solo").stderr

    change(cluster, "solo", paused=False)
    assert app.AsyncResult(submitted.stdout.strip()).get(timeout=WAIT_TIMEOUT) == 7


def test_a_paused_queue_that_left_the_inventory_must_be_resumed_before_its_removal(
    cluster: LocalCluster, operator: Celery
) -> None:
    operator.backend.client.set(f"{pauses.PREFIX}old", "{}", ex=3_600)
    with pytest.raises(BadInputError, match="cannot remove a paused queue"):
        removal.remove(cluster.model, "old", "default", print)
    assert pause.resume(cluster.model, "old", print).changed
    with pytest.raises(BadInputError, match="there is no queue 'old'"):
        removal.remove(cluster.model, "old", "default", print)
    with pytest.raises(BadInputError, match="has no task queue 'old'"):
        pause.resume(cluster.model, "old", print)


@pytest.mark.long
def test_every_pool_follows_the_record_without_a_command_and_after_a_reconnect(
    cluster: LocalCluster, app: Celery, operator: Celery
) -> None:
    def consumers() -> set[int]:
        with operator.connection_for_write() as connection, connection.channel() as channel:
            return {channel.queue_declare(queue, passive=True).consumer_count for queue in POOLS}

    store, keys = operator.backend.client, [pauses.PREFIX + queue for queue in POOLS]
    store.mset(dict.fromkeys(keys, "{}"))
    eventually(lambda: consumers() == {0}, what="the nodes have noticed the pauses", cluster=cluster)
    results = [app.send_task("promises.app.sleep_once", (0,), queue=queue) for queue in POOLS]
    cluster.make("broker-restart")
    # Not `cluster.healthy()`, which waits until every queue has a consumer.
    eventually(lambda: cluster.status()["healthy"], what="the nodes have reconnected", cluster=cluster)
    assert [cluster.waiting(queue) for queue in POOLS] == [1] * len(POOLS)
    store.delete(*keys)
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == [FIRST_DELIVERY] * len(POOLS)
