"""What a node that sizes itself sees of its work, and what its host has room for."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import pytest
from amqp import spec

from clusterkit.runtime._util import memory
from clusterkit.runtime._worker import workload
from clusterkit.runtime._worker.queue_depth import QueueDepths
from clusterkit.runtime._worker.workload import Host, measure


def worker(channel: Any, *peers: str) -> Any:
    """Return a worker with four slots, of which three are taken, and a queue."""
    node = SimpleNamespace(
        hostname="cpu.b@h1",
        connection_errors=(OSError,),
        controller=SimpleNamespace(semaphore=SimpleNamespace(initial_value=4, value=1)),
        pool=SimpleNamespace(uses_semaphore=True),
        reporter=SimpleNamespace(peers=set(peers)),
        task_consumer=SimpleNamespace(channel=channel, queues=[SimpleNamespace(name="cpu")]),
    )
    node.depths = QueueDepths(node)
    return node


def test_what_the_broker_says_of_its_queues_counts_when_it_has_come() -> None:
    asked: list[Any] = []
    channel = SimpleNamespace(
        _callbacks={}, send_method=lambda method, _, question: asked.append(question[1])
    )
    node = worker(channel)
    assert (measure(node).busy, measure(node).waiting) == (3, 0)
    channel._callbacks[spec.Queue.DeclareOk]("cpu", 12, 1)
    assert measure(node).waiting == 12
    assert asked == ["cpu"] * 3


def test_what_waits_in_a_queue_that_it_consumes_no_more_is_not_its_work() -> None:
    channel = SimpleNamespace(_callbacks={}, send_method=lambda *_: None)
    node = worker(channel)
    measure(node)
    channel._callbacks[spec.Queue.DeclareOk]("cpu", 12, 1)
    node.task_consumer.queues.clear()
    assert measure(node).waiting == 0


def test_a_node_takes_care_of_its_part_of_what_waits() -> None:
    channel = SimpleNamespace(_callbacks={}, send_method=lambda *_: None)
    node = worker(channel, "cpu@h1", "cpu@h2", "cpu@h3")
    measure(node)
    channel._callbacks[spec.Queue.DeclareOk]("cpu", 12, 3)
    assert measure(node).waiting == 4


def test_a_broker_that_is_gone_is_asked_in_vain() -> None:
    def send(*_: Any) -> None:
        raise BrokenPipeError

    assert measure(worker(SimpleNamespace(_callbacks={}, send_method=send))).waiting == 0


@pytest.mark.parametrize(
    ("share", "free", "most"), [(1.0, 10, 2), (0.1, 100, 20), (0.1, 10, 12)], ids=["cores", "waits", "memory"]
)
def test_a_host_has_room_for_what_its_cores_can_run_and_its_memory_can_hold(
    monkeypatch: pytest.MonkeyPatch, share: float, free: int, most: int
) -> None:
    """Four processes are at work, on two cores."""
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
    assert found == pytest.approx(most, rel=0.01)


def test_the_hosts_own_figures_can_be_read() -> None:
    assert workload._cpu_demand(os.getpid()) > 0
    assert memory.available() > memory.resident(os.getpid()) > 0
