"""Tasks that wait for a free greenlet, on Celery's pools for gevent and eventlet."""

from __future__ import annotations

import importlib
from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest
from celery.concurrency import get_implementation

from clusterkit.runtime._compat.green_pools import Greenlets
from clusterkit.runtime._worker.slots import Slots

pytestmark = pytest.mark.filterwarnings(r"ignore:\s*Eventlet is deprecated", "ignore:Celery module with")


class Node:
    """A pool of two greenlets, whose tasks all end at the moment when `gate` is set."""

    def __init__(self, name: str) -> None:
        self.library: Any = importlib.import_module(name)
        self.pool = get_implementation(name)(limit=2)
        if name == "gevent":
            Greenlets(self.pool)
        self.waiting: deque[int] = deque()
        boundary = SimpleNamespace(process=self._give, connection_errors=())
        self.slots = Slots(SimpleNamespace(pool=self.pool, boundary=boundary, waiting=self.waiting))
        self.pool.start()
        self.gate = False
        self.begun: list[int] = []
        self.ended: list[int] = []

    def take(self, tasks: int) -> None:
        for number in range(tasks):
            self.slots.submit(number)
        self.until(lambda: len(self.begun) == 2)

    def until(self, so: Any) -> None:
        with self.library.Timeout(60):
            while not so():
                self.library.sleep(0.001)

    def _give(self, number: int) -> None:
        self.pool.apply_async(self._task, (number,), {}, callback=self.ended.append, accept_callback=None)

    def _task(self, number: int) -> int:
        self.begun.append(number)
        while not self.gate:
            self.library.sleep(0)
        return number


@pytest.fixture(params=["gevent", "eventlet"])
def node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Node:
    made = Node(request.param)
    monkeypatch.setattr("time.sleep", made.library.sleep)  # such a worker has it so
    return made


def test_tasks_beyond_the_slots_wait_and_begin_in_their_order(node: Node) -> None:
    node.take(6)
    assert list(node.waiting) == [2, 3, 4, 5]
    node.gate = True
    node.until(lambda: len(node.ended) == 6)
    assert node.begun == [0, 1, 2, 3, 4, 5]


def test_a_pool_that_grows_begins_what_waits(node: Node) -> None:
    node.take(4)
    node.pool.grow(1)
    node.until(lambda: len(node.begun) == 3)
    assert node.slots.withdraw() == [3]
    node.gate = True
    node.until(lambda: len(node.ended) == 3)


def test_a_full_pool_stops_when_its_last_tasks_end_at_the_same_moment(node: Node) -> None:
    node.take(4)
    assert node.slots.withdraw() == [2, 3]
    node.gate = True
    with node.library.Timeout(60):
        node.pool.stop()
    assert (node.begun, sorted(node.ended)) == ([0, 1], [0, 1])
