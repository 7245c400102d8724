"""Tasks that wait for a free greenlet, on Celery's pools for gevent and eventlet."""

from __future__ import annotations

import importlib
from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest
from celery.concurrency import get_implementation

from clusterkit.runtime.compat.worker import green_pools
from clusterkit.runtime.compat.worker.green_pools import Greenlets
from clusterkit.runtime.worker.execute.slots import Slots
from clusterkit.runtime.worker.invocation import Invocation

pytestmark = pytest.mark.filterwarnings(r"ignore:\s*Eventlet is deprecated", "ignore:Celery module with")


class Node:
    """A pool of two greenlets, whose tasks all finish when `gate` is set."""

    def __init__(self, name: str) -> None:
        self.library: Any = importlib.import_module(name)
        self.pool = get_implementation(name)(limit=2)
        if name == "gevent":
            Greenlets(self.pool)
        self.waiting: deque[Invocation] = deque()
        boundary = SimpleNamespace(process=self._process, connection_errors=())
        self.slots = Slots(SimpleNamespace(pool=self.pool, boundary=boundary, waiting=self.waiting))
        self.pool.start()
        self.gate = False
        self.started: list[int] = []
        self.finished: list[int] = []

    def submit(self, tasks: int) -> None:
        for number in range(tasks):
            self.slots.submit(number)
        self.until(lambda: len(self.started) == 2)

    def until(self, condition: Any) -> None:
        with self.library.Timeout(60):
            while not condition():
                self.library.sleep(0.001)

    def _process(self, number: int) -> None:
        self.pool.apply_async(self._task, (number,), {}, callback=self.finished.append, accept_callback=None)

    def _task(self, number: int) -> int:
        self.started.append(number)
        while not self.gate:
            self.library.sleep(0)
        return number


@pytest.fixture(params=["gevent", "eventlet"])
def node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Node:
    if request.param == "eventlet":
        with monkeypatch.context() as patch:  # its import would make every later fork of this process warn
            patch.setattr("os.register_at_fork", lambda **_: None)
            importlib.import_module("eventlet")
    made = Node(request.param)
    monkeypatch.setattr("time.sleep", made.library.sleep)  # as in a real worker
    return made


def test_excess_tasks_wait_and_start_in_order(node: Node) -> None:
    node.submit(6)
    assert [invocation.request for invocation in node.waiting] == [2, 3, 4, 5]
    node.gate = True
    node.until(lambda: len(node.finished) == 6)
    assert node.started == [0, 1, 2, 3, 4, 5]


def test_growing_the_pool_starts_waiting_tasks(node: Node) -> None:
    node.submit(4)
    green_pools.resize(node.pool, 3)
    node.until(lambda: len(node.started) == 3)
    assert node.slots.withdraw() == [3]
    node.gate = True
    node.until(lambda: len(node.finished) == 3)


def test_a_full_pool_stops_when_its_last_tasks_finish_simultaneously(node: Node) -> None:
    node.submit(4)
    assert node.slots.withdraw() == [2, 3]
    node.gate = True
    with node.library.Timeout(60):
        node.pool.stop()
    assert (node.started, sorted(node.finished)) == ([0, 1], [0, 1])
