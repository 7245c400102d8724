"""A worker node that sizes itself, in a simulation beside Celery's autoscaler, KEDA and fixed sizes."""

from __future__ import annotations

import itertools
import math
import random
from collections import deque
from dataclasses import dataclass
from heapq import heappop, heappush
from statistics import median_low
from typing import TYPE_CHECKING, Protocol

import pytest

from clusterkit.runtime._worker.autosize import Bounds, Load, Sizer, share

if TYPE_CHECKING:
    from collections.abc import Iterator


class Rule(Protocol):
    """Says each second what size a node should have."""

    def size(self, size: int, load: Load) -> int:
        """Return it."""


class Fixed:
    """`concurrency: N`."""

    def size(self, size: int, load: Load) -> int:
        """Return the same size."""
        del load
        return size


class Autoscaler:
    """The rule of `celery worker --autoscale=20,1` (celery.worker.autoscale, 5.7).

    A process for each message that it holds, of which it takes as many as its largest size; fewer 30 s after
    it last got more.
    """

    def __init__(self, smallest: int, largest: int) -> None:
        self.smallest, self.largest, self.grown = smallest, largest, 0.0

    def size(self, size: int, load: Load) -> int:
        """Return the size for the messages that it holds."""
        held = min(load.busy + load.waiting, self.largest)
        if held > size:
            self.grown = load.at
            return held
        if held < size and load.at - self.grown > 30:
            return max(held, self.smallest)
        return size


class Keda:
    """KEDA's `QueueLength` with a pod of one process for ``length`` messages, those that run included.

    With the defaults of Kubernetes' Horizontal Pod Autoscaler: it looks every 15 s, lets a tenth too many or
    too few pass, goes up by 4 or to twice as many, and down to the most that it wanted in 300 s. Here a pod
    takes no time to start.
    """

    def __init__(self, largest: int, length: int) -> None:
        self.largest, self.length, self.wanted = largest, length, deque([1], maxlen=300 // 15)

    def size(self, size: int, load: Load) -> int:
        """Return the size for the queue's length."""
        if load.at % 15:
            return size
        pods = (load.busy + load.waiting) / self.length
        wanted = size if abs(pods / size - 1) <= 0.1 else max(math.ceil(pods), 1)
        self.wanted.append(wanted)
        return (
            min(wanted, size + max(size, 4), self.largest) if wanted > size else min(max(self.wanted), size)
        )


@dataclass
class Run:
    """What became of a load: seconds that each task waited, and the node's sizes, one a second."""

    waits: list[float]
    sizes: list[int]

    @property
    def p95(self) -> float:
        """Seconds within which 95 of 100 tasks began."""
        return sorted(self.waits)[int(len(self.waits) * 0.95)]

    @property
    def processes(self) -> float:
        """Processes that the node had, on average."""
        return sum(self.sizes) / len(self.sizes)


def load(rates: list[tuple[int, float]], run_time: float) -> Iterator[tuple[float, float]]:
    """Yield when each task arrives and how long it runs: so many a second for so many seconds, at random."""
    chance, now, end = random.Random(1), 0.0, 0.0  # noqa: S311 - the same load each time
    for seconds, rate in rates:
        end += seconds
        while (now := now + chance.expovariate(rate)) < end:
            yield now, run_time * chance.uniform(0.5, 1.5)
        now = end


def simulate(rule: Rule, tasks: list[tuple[float, float]], size: int, seconds: int) -> Run:
    """Run ``tasks`` at a node that begins with ``size`` and goes by ``rule``; a busy process stays."""
    coming, queue = deque(tasks), deque[tuple[float, float]]()
    running: list[tuple[float, float]] = []  # a heap: when each ends, how long it takes
    ended, ran, run = 0, 0.0, Run([], [])
    for second in range(seconds):
        age = median_low([second - end + took for end, took in running] or [0.0])
        size = rule.size(size, Load(second, len(running), len(queue), ended, ran, age))
        run.sizes.append(max(size, len(running)))
        now = float(second)
        while now < second + 1:
            while running and running[0][0] <= now:
                ended, ran = ended + 1, ran + heappop(running)[1]
            while coming and coming[0][0] <= now:
                queue.append(coming.popleft())
            while queue and len(running) < size:
                arrived, took = queue.popleft()
                heappush(running, (now + took, took))
                run.waits.append(now - arrived)
            now = min([second + 1.0, *(one[0][0] for one in (running, coming) if one)])
    assert not coming
    assert not queue
    return run


BOUNDS = Bounds(1, 20, 5.0)
#: Once, twenty times, once: seconds, and tasks a second.
PEAK = [(60, 0.8), (120, 16.0), (180, 0.8)]


def compare(rates: list[tuple[int, float]], run_time: float) -> tuple[Run, Run, Run]:
    """Return what becomes of a load with a node that sizes itself, Celery's autoscaler and a fixed size."""
    tasks, seconds = list(load(rates, run_time)), int(sum(one[0] for one in rates) + 10 * run_time)
    return (
        simulate(Sizer(BOUNDS, 1), tasks, 1, seconds),
        simulate(Autoscaler(1, 20), tasks, 1, seconds),
        simulate(Fixed(), tasks, 20, seconds),
    )


def test_a_peak_is_served_in_time_and_its_processes_go_again() -> None:
    own, _, fixed = compare(PEAK, run_time=1.0)
    assert own.p95 < BOUNDS.target_wait
    assert own.processes < fixed.processes * 0.6
    assert max(own.sizes) > 14
    assert own.sizes[-1] < 4


def test_many_short_tasks_need_no_more_processes_where_celerys_autoscaler_takes_all() -> None:
    own, celerys, _ = compare([(60, 1.0), (60, 200.0), (60, 1.0)], run_time=0.01)
    assert own.p95 < BOUNDS.target_wait
    assert max(own.sizes) < 5
    assert max(celerys.sizes) == 20


@pytest.mark.parametrize("length", [1, 5])
def test_with_kedas_defaults_a_peak_is_late_and_takes_more_processes(length: int) -> None:
    own, _, _ = compare(PEAK, run_time=1.0)
    kedas = simulate(Keda(20, length), list(load(PEAK, 1.0)), 1, len(own.sizes))
    assert own.p95 < BOUNDS.target_wait < kedas.p95
    assert own.processes < kedas.processes


def test_long_tasks_get_a_process_each() -> None:
    own, _, fixed = compare([(60, 0.1), (180, 1.0), (300, 0.1)], run_time=10.0)
    assert own.p95 < BOUNDS.target_wait
    assert own.processes < fixed.processes


def test_one_long_task_among_many_short_ones_takes_one_slot_more() -> None:
    short = list(load([(900, 20.0)], run_time=0.1))
    alone = simulate(Sizer(BOUNDS, 1), short, 1, 900)
    mixed = simulate(Sizer(BOUNDS, 1), sorted([*short, (100.0, 600.0)]), 1, 900)
    assert mixed.p95 < BOUNDS.target_wait
    assert max(mixed.sizes) <= max(alone.sizes) + 1
    assert mixed.processes < alone.processes + 1


def test_a_steady_load_changes_the_size_less_often_than_celerys_autoscaler() -> None:
    own, celerys, _ = compare([(600, 5.0)], run_time=1.0)
    changes = [sum(a != b for a, b in itertools.pairwise(run.sizes)) for run in (own, celerys)]
    assert changes[0] < changes[1] / 2


def test_a_node_grows_at_once_in_steps_and_no_further_than_its_host_has_room() -> None:
    sizer, sizes = Sizer(BOUNDS, 1), [1]
    for second in range(4):
        sizes.append(sizer.size(sizes[-1], Load(second, sizes[-1], 100, 10, 10.0), capacity=12))
    assert sizes == [1, 5, 10, 12, 12]
    assert sizer.need > 12


def test_a_node_that_had_a_size_keeps_it_until_it_has_needed_less_for_a_while() -> None:
    sizer = Sizer(BOUNDS, 8)
    idle = [sizer.size(8, Load(second, 0, 0, 0, 0.0)) for second in range(int(BOUNDS.hold))]
    assert idle == [8] * (len(idle) - 1) + [1]


@pytest.mark.parametrize(("waiting", "nodes"), [(0, 3), (1, 3), (7, 3), (5, 1)])
def test_several_nodes_share_what_waits(waiting: int, nodes: int) -> None:
    parts = [share(waiting, nodes, turn) for turn in range(nodes)]
    assert sum(parts) == waiting
    assert max(parts) - min(parts) <= 1
