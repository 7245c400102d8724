"""The load and host capacity that autosizing measures."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import amqp
import pytest
from amqp import serialization, spec

from clusterkit.runtime.util import memory
from clusterkit.runtime.worker.node import workload
from clusterkit.runtime.worker.node.queue_depth import QueueDepths
from clusterkit.runtime.worker.node.workload import Host, measure


def open_channel(write: Any = lambda *_: None) -> amqp.Channel:
    """Return a py-amqp channel that passes each outgoing frame to ``write``."""
    connection = amqp.Connection()
    connection.frame_writer = write
    return amqp.Channel(connection, 1)


def reply(channel: amqp.Channel, queue: str, ready: int, consumers: int) -> None:
    """Deliver the broker's queue.declare-ok."""
    payload = serialization.dumps("BBsll", (*spec.Queue.DeclareOk, queue, ready, consumers))
    channel.dispatch_method(spec.Queue.DeclareOk, payload, None)


def worker(channel: Any, *peers: str) -> Any:
    """Return a worker with one queue and four slots, three of them busy."""
    node = SimpleNamespace(
        hostname="cpu.b@h1",
        unparsed=list,
        connection_errors=(OSError,),
        controller=SimpleNamespace(semaphore=SimpleNamespace(initial_value=4, value=1)),
        pool=SimpleNamespace(uses_semaphore=True),
        reporter=SimpleNamespace(peers=set(peers)),
        task_consumer=SimpleNamespace(channel=channel, queues=[SimpleNamespace(name="cpu")]),
    )
    node.depths = QueueDepths(node)
    return node


def test_counts_the_queue_length_once_the_broker_has_replied() -> None:
    queried: list[Any] = []
    channel = open_channel(lambda *frame: queried.append(serialization.loads("Bs", frame[3], 0)[0][1]))
    node = worker(channel)
    assert (measure(node).busy, measure(node).waiting) == (3, 0)
    reply(channel, "cpu", 12, 1)
    assert measure(node).waiting == 12
    assert queried == ["cpu"] * 3


def test_ignores_the_backlog_of_a_cancelled_queue() -> None:
    channel = open_channel()
    node = worker(channel)
    measure(node)
    reply(channel, "cpu", 12, 1)
    node.task_consumer.queues.clear()
    assert measure(node).waiting == 0


def test_counts_only_this_workers_share_of_the_backlog() -> None:
    channel = open_channel()
    node = worker(channel, "cpu@h1", "cpu@h2", "cpu@h3")
    measure(node)
    reply(channel, "cpu", 12, 3)
    assert measure(node).waiting == 4


def test_ignores_connection_errors_when_querying_queue_lengths() -> None:
    def send(*_: Any) -> None:
        raise BrokenPipeError

    assert measure(worker(open_channel(send))).waiting == 0


@pytest.mark.parametrize(
    ("share", "free", "capacity"),
    [(1.0, 10, 2), (0.1, 100, 20), (0.1, 10, 12)],
    ids=["cores", "waits", "memory"],
)
def test_host_capacity_is_limited_by_cores_and_memory(
    monkeypatch: pytest.MonkeyPatch, share: float, free: int, capacity: int
) -> None:
    """Four busy processes on two cores."""
    now = 0.0
    monkeypatch.setattr(workload, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(workload, "_cpu_demand", lambda _: now * share)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    monkeypatch.setattr(memory, "resident", lambda _: 1000)
    monkeypatch.setattr(memory, "available", lambda: free * 1000)
    host = Host()
    for second in range(20):
        now = float(second)
        found = host.capacity(4, [1, 2, 3, 4], 4)
    assert found == pytest.approx(capacity, rel=0.01)


def test_reads_cpu_demand_and_memory_from_the_real_host() -> None:
    assert workload._cpu_demand(os.getpid()) > 0
    assert memory.available() > memory.resident(os.getpid()) > 0
