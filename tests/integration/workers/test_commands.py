"""Remote control commands on every pool: each works, or is refused with an alternative.

All tests share the `everypool` cluster.
"""

from __future__ import annotations

import os
import signal
from typing import Any
from urllib.parse import quote

import psutil
import pytest
from celery import Celery, uuid
from celery.exceptions import TimeLimitExceeded
from celery.result import AsyncResult

from clusterkit.ops.config import cluster_files
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime import client
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.worker.node.commands import REFUSED
from tests.support.clusters import everypool
from tests.support.clusters.everypool import POOLS
from tests.support.harness import PIDBOX, WAIT_TIMEOUT, LocalCluster, eventually, suspended

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)


@pytest.fixture(scope="module")
def operator(cluster: LocalCluster) -> Celery:
    """An app with the permission to send control commands."""
    return operator_app(cluster.model)


@pytest.fixture(scope="module")
def store(operator: Celery) -> Any:
    """A result store client with the operator's permissions."""
    return operator.backend.client


def runs(store: Any, result: AsyncResult) -> int:
    """Return how many times a task has started."""
    return int(store.llen(f"clusterkit:executions:{result.id}"))


def broadcast(operator: Celery, command: str, *nodes: str, **arguments: Any) -> dict[str, dict[str, str]]:
    """Broadcast a command to ``nodes`` (default: all); return node name -> reply."""
    nodes = nodes or tuple(POOLS)
    answers = operator.control.broadcast(
        command,
        arguments=arguments,
        reply=True,
        pattern=f"({'|'.join(nodes)})([.].)?@.*",
        matcher="pcre",
        limit=len(nodes),
        timeout=WAIT_TIMEOUT,
    )
    found = {
        name.partition("@")[0].partition(".")[0]: reply for each in answers for name, reply in each.items()
    }
    assert set(found) == set(nodes)
    return found


def wait_for_queues(operator: Celery, node: str, queues: set[str]) -> None:
    """Wait until a node consumes from exactly these queues."""

    def found() -> set[str]:
        answer: Any = broadcast(operator, "active_queues", node)[node]
        return {queue["name"] for queue in answer}

    eventually(lambda: found() == queues, what=f"{node} consumes {', '.join(sorted(queues))}")


def test_a_producer_inspects_every_pool(cluster: LocalCluster) -> None:
    web = client.connect(path=cluster_files.path_of(cluster.model, "web"), timeout=WAIT_TIMEOUT)
    for command in ("ping", "stats", "active", "reserved", "scheduled"):
        assert [reply for reply in broadcast(web, command).values() if "error" in reply] == []


def test_control_client_gets_replies_after_its_reply_queue_expired(operator: Celery) -> None:
    with operator.connection_for_write() as connection:
        mailbox = operator.control.mailbox(connection)
        for _ in range(5):
            assert len(mailbox.multi_call("ping", limit=len(POOLS), timeout=WAIT_TIMEOUT)) == len(POOLS)
            connection.default_channel.queue_delete(mailbox.reply_queue.name)  # as the broker does after 10 s


def test_misspelt_queue_is_refused_with_a_suggestion(operator: Celery) -> None:
    for command in ("add_consumer", "cancel_consumer"):
        for name, answer in broadcast(operator, command, queue="evenlet").items():
            assert "Did you mean 'eventlet'?" in answer["error"], name


def test_node_adds_and_cancels_a_consumer(operator: Celery) -> None:
    for name in POOLS:
        other = "gevent" if name != "gevent" else "default"
        assert "ok" in broadcast(operator, "add_consumer", name, queue=other)[name]
        wait_for_queues(operator, name, {name, other})
        assert "ok" in broadcast(operator, "cancel_consumer", name, queue=other)[name]
        wait_for_queues(operator, name, {name})


def celery_name(slot: str) -> str:
    return f"{slot.removeprefix('worker-')}@localhost"


def test_a_starting_node_ignores_earlier_commands_except_revokes(
    cluster: LocalCluster, operator: Celery
) -> None:
    slots = {node: cluster.running_slot(f"worker-{node}") for node in ("default", "gevent")}
    revoked = {node: uuid() for node in slots}
    # Stock Celery records no revoke in the result store, so only the node's control queue has it.
    stock = Celery(broker=operator.conf.broker_url, set_as_current=False)
    stock.conf.broker_transport_options = {"confirm_publish": True}
    with stock, cluster.without(*slots.values()):
        for node, slot in slots.items():
            stock.control.cancel_consumer(node, destination=[celery_name(slot)])
            stock.control.revoke(revoked[node], destination=[celery_name(slot)])

    def all_revoked() -> bool:
        answers = broadcast(operator, "revoked", *slots)
        return all(revoked[node] in answers[node] for node in slots)

    eventually(all_revoked, what="the nodes have handled the last of the earlier commands", cluster=cluster)
    for node in slots:
        assert operator.send_task("promises.app.echo", [1], queue=node).get(timeout=WAIT_TIMEOUT) == 1
    cluster.healthy()


def test_a_reconnecting_node_obeys_commands_that_were_sent_meanwhile(
    cluster: LocalCluster, operator: Celery
) -> None:
    """The pool `solo` has no heartbeat and no watchdog, so its process can be suspended for long."""
    slot = cluster.running_slot("worker-solo")
    process, control_queue = psutil.Process(cluster.pid_of(slot)), celery_name(slot) + PIDBOX
    with suspended([process]):
        broker = cluster.administrator()

        def connections() -> list[str]:
            return [
                consumer["channel_details"]["connection_name"]
                for consumer in broker.items("consumers", "queue", "channel_details")
                if consumer["queue"]["name"] == control_queue and consumer["channel_details"]
            ]

        for name in eventually(connections, what="the broker lists the node's connection", every=0.5):
            broker.request("DELETE", f"connections/{quote(name)}")
        with operator.connection_for_write() as connection:
            eventually(
                lambda: (
                    not connection.default_channel.queue_declare(control_queue, passive=True).consumer_count
                ),
                what="the node is disconnected",
            )
        operator.control.add_consumer("default", destination=[celery_name(slot)])
    wait_for_queues(operator, "solo", {"solo", "default"})
    broadcast(operator, "cancel_consumer", "solo", queue="default")
    wait_for_queues(operator, "solo", {"solo"})


@pytest.mark.parametrize("node", ["gevent", pytest.param("eventlet", marks=pytest.mark.long), "threads"])
def test_full_node_answers_commands_and_requeues_prefetched_tasks_on_shutdown(
    cluster: LocalCluster, operator: Celery, store: Any, node: str
) -> None:
    """The node has two slots, and receives two tasks from each of two queues."""
    gate, service = f"{node}-is-full", cluster.running_slot(f"worker-{node}")

    def count_tasks(what: str) -> int:
        return len(broadcast(operator, what, node)[node])

    def send(queue: str) -> list[AsyncResult]:
        return [operator.send_task("promises.app.hold", [gate], queue=queue) for _ in range(2)]

    with cluster.without(cluster.running_slot("worker-default")):
        broadcast(operator, "add_consumer", node, queue="default")
        wait_for_queues(operator, node, {node, "default"})
        running = send(node)
        try:
            eventually(lambda: count_tasks("active") == 2, what="both slots are at work")
            waiting = send("default")
            eventually(lambda: count_tasks("reserved") == 2, what="it has read both that came after them")
            os.kill(cluster.pid_of(service), signal.SIGTERM)
            eventually(lambda: cluster.waiting("default") == 2, what="they are back while the others run")
        finally:
            store.set(f"clusterkit:executions:{gate}", 1)
    assert [(result.get(timeout=WAIT_TIMEOUT), runs(store, result)) for result in running + waiting] == [
        ("finished", 1)
    ] * 4
    cluster.healthy()


def test_an_idle_node_starts_no_task_that_is_sent_after_sigterm(
    cluster: LocalCluster, operator: Celery, store: Any
) -> None:
    """The supervisor restarts each node, and the new process runs the task."""
    stopped, sent = {}, {}
    for node in ("default", "threads", "gevent", "solo"):
        main = psutil.Process(cluster.pid_of(f"worker-{node}"))
        stopped[node] = {main.pid, *(child.pid for child in main.children())}
        main.terminate()
        sent[node] = operator.send_task(PROBE, queue=node)
    for node, result in sent.items():
        assert result.get(timeout=WAIT_TIMEOUT)["pid"] not in stopped[node], node
    cluster.healthy()


@pytest.mark.gate
@pytest.mark.parametrize(
    "node",
    ["default", "gevent", *(pytest.param(pool, marks=pytest.mark.long) for pool in ("eventlet", "threads"))],
)
def test_full_node_requeues_tasks_of_its_other_queue_for_another_node(
    cluster: LocalCluster, operator: Celery, store: Any, node: str
) -> None:
    """The node has two slots. The `solo` node has one, and also consumes from the second queue."""
    log = cluster.home / "log" / f"{cluster.running_slot(f'worker-{node}')}.log"

    def hold(queue: str, gate: str) -> AsyncResult:
        result = operator.send_task("promises.app.hold", [f"{node}-{gate}"], queue=queue)
        eventually(lambda: runs(store, result), what=f"a task of {queue} runs")
        return result

    def end(gate: str) -> None:
        store.set(f"clusterkit:executions:{node}-{gate}", 1)

    def echoes() -> list[AsyncResult]:
        return [operator.send_task("promises.app.echo", [number], queue="solo") for number in range(2)]

    try:
        long = [hold(node, "own"), hold(node, "own"), hold("solo", "other")]
        broadcast(operator, "add_consumer", node, queue="solo")
        wait_for_queues(operator, node, {node, "solo"})
        short = echoes()
        eventually(
            lambda: "requeued to queue solo" in log.read_text(), what="it took them, and gave them back"
        )
        end("other")
        assert [result.get(timeout=WAIT_TIMEOUT) for result in short] == [0, 1]
        long.append(hold("solo", "again"))
        end("own")  # now only this node has a free slot
        assert [echo.get(timeout=WAIT_TIMEOUT) for echo in echoes()] == [0, 1]
    finally:
        for gate in ("own", "other", "again"):
            end(gate)
        broadcast(operator, "cancel_consumer", node, queue="solo")
    assert [(result.get(timeout=WAIT_TIMEOUT), runs(store, result)) for result in long] == [
        ("finished", 1)
    ] * 4
    wait_for_queues(operator, node, {node})


@pytest.mark.gate
@pytest.mark.parametrize("command", REFUSED)
def test_unsupported_command_is_refused_with_an_alternative(operator: Celery, command: str) -> None:
    for answer in broadcast(operator, command).values():
        assert " clusterkit " in answer["error"]


def test_time_limit_command_works_only_on_pools_that_support_it(app: Celery, operator: Celery) -> None:
    task = "promises.app.sleep_once"
    supported = {"default", "batches", "gevent"}
    answers = broadcast(operator, "time_limit", task_name=task, hard=3)
    assert {name for name, answer in answers.items() if "ok" in answer} == supported
    try:
        sent = [app.send_task(task, [WAIT_TIMEOUT], queue=name) for name in supported]
        for result in sent:
            with pytest.raises(TimeLimitExceeded):
                result.get(timeout=WAIT_TIMEOUT)
    finally:
        assert "ok" in broadcast(operator, "time_limit", "default", task_name=task)["default"]
        broadcast(operator, "time_limit", task_name=task)
    answers = broadcast(operator, "time_limit", "gevent", task_name="promises.app.sleep_onse", hard=3)
    assert f"Did you mean {task!r}?" in answers["gevent"]["error"]
