"""Autosizing, simulated against Celery's autoscaler, KEDA and fixed sizes."""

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

from clusterkit.runtime.worker.node.autosize import Bounds, Load, Sizer, share

if TYPE_CHECKING:
    from collections.abc import Iterator


class Rule(Protocol):
    """Chooses a worker's size once per second."""

    def size(self, size: int, load: Load) -> int:
        """Return the next size."""


class Fixed:
    """`concurrency: N`."""

    def size(self, size: int, load: Load) -> int:
        """Return the same size."""
        del load
        return size


class Autoscaler:
    """The rule of `celery worker --autoscale=20,1` (celery.worker.autoscale, 5.7).

    It runs one process per prefetched message, and prefetches up to its maximum size. It shrinks 30 s after
    it last grew.
    """

    def __init__(self, smallest: int, largest: int) -> None:
        self.smallest, self.largest, self.grown = smallest, largest, 0.0

    def size(self, size: int, load: Load) -> int:
        """Return the size for the prefetched messages."""
        held = min(load.busy + load.waiting, self.largest)
        if held > size:
            self.grown = load.at
            return held
        if held < size and load.at - self.grown > 30:
            return max(held, self.smallest)
        return size


class Keda:
    """KEDA's `QueueLength`: one single-process pod per ``length`` messages, including running ones.

    Uses the defaults of Kubernetes' Horizontal Pod Autoscaler: it polls every 15 s with a 10 % tolerance,
    grows by 4 pods or doubles, and shrinks to the highest need of the last 300 s. Pods start instantly here.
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
    """A simulation's result: each task's wait in seconds, and the worker's size in each second."""

    waits: list[float]
    sizes: list[int]

    @property
    def p95(self) -> float:
        """The 95th percentile of the waits, in seconds."""
        return sorted(self.waits)[int(len(self.waits) * 0.95)]

    @property
    def processes(self) -> float:
        """The mean number of processes."""
        return sum(self.sizes) / len(self.sizes)


def load(rates: list[tuple[int, float]], run_time: float) -> Iterator[tuple[float, float]]:
    """Yield random (arrival, duration) pairs for phases of ``(seconds, tasks per second)``."""
    chance, now, end = random.Random(1), 0.0, 0.0  # noqa: S311 - the same load each time
    for seconds, rate in rates:
        end += seconds
        while (now := now + chance.expovariate(rate)) < end:
            yield now, run_time * chance.uniform(0.5, 1.5)
        now = end


def simulate(rule: Rule, tasks: list[tuple[float, float]], size: int, seconds: int) -> Run:
    """Run ``tasks`` on a worker that starts at ``size`` and follows ``rule``. Busy processes stay."""
    coming, queue = deque(tasks), deque[tuple[float, float]]()
    running: list[tuple[float, float]] = []  # a heap: (finish time, duration)
    finished, ran, run = 0, 0.0, Run([], [])
    for second in range(seconds):
        age = median_low([second - end + took for end, took in running] or [0.0])
        size = rule.size(size, Load(second, len(running), len(queue), finished, ran, age))
        run.sizes.append(max(size, len(running)))
        now = float(second)
        while now < second + 1:
            while running and running[0][0] <= now:
                finished, ran = finished + 1, ran + heappop(running)[1]
            while coming and coming[0][0] <= now:
                queue.append(coming.popleft())
            while queue and len(running) < size:
                arrived, took = queue.popleft()
                heappush(running, (now + took, took))
                run.waits.append(now - arrived)
            now = min([second + 1.0, *(item[0][0] for item in (running, coming) if item)])
    assert not coming
    assert not queue
    return run


BOUNDS = Bounds(1, 20, 5.0)
#: A twentyfold peak, as (seconds, tasks per second).
PEAK = [(60, 0.8), (120, 16.0), (180, 0.8)]


def compare(rates: list[tuple[int, float]], run_time: float) -> tuple[Run, Run, Run]:
    """Simulate a load with autosizing, with Celery's autoscaler and with a fixed size."""
    tasks, seconds = list(load(rates, run_time)), int(sum(rate[0] for rate in rates) + 10 * run_time)
    return (
        simulate(Sizer(BOUNDS, 1), tasks, 1, seconds),
        simulate(Autoscaler(1, 20), tasks, 1, seconds),
        simulate(Fixed(), tasks, 20, seconds),
    )


def test_grows_for_a_peak_within_the_target_wait_and_shrinks_afterwards() -> None:
    own, _, fixed = compare(PEAK, run_time=1.0)
    assert own.p95 < BOUNDS.target_wait
    assert own.processes < fixed.processes * 0.6
    assert max(own.sizes) > 14
    assert own.sizes[-1] < 4


def test_stays_small_for_short_tasks_unlike_celerys_autoscaler() -> None:
    own, celerys, _ = compare([(60, 1.0), (60, 200.0), (60, 1.0)], run_time=0.01)
    assert own.p95 < BOUNDS.target_wait
    assert max(own.sizes) < 5
    assert max(celerys.sizes) == 20


@pytest.mark.parametrize("length", [1, 5])
def test_serves_a_peak_sooner_and_with_fewer_processes_than_keda(length: int) -> None:
    own, _, _ = compare(PEAK, run_time=1.0)
    kedas = simulate(Keda(20, length), list(load(PEAK, 1.0)), 1, len(own.sizes))
    assert own.p95 < BOUNDS.target_wait < kedas.p95
    assert own.processes < kedas.processes


def test_long_tasks_get_a_process_each() -> None:
    own, _, fixed = compare([(60, 0.1), (180, 1.0), (300, 0.1)], run_time=10.0)
    assert own.p95 < BOUNDS.target_wait
    assert own.processes < fixed.processes


def test_one_long_task_among_short_ones_adds_only_one_slot() -> None:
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


def test_grows_in_steps_up_to_the_hosts_capacity() -> None:
    sizer, sizes = Sizer(BOUNDS, 1), [1]
    for second in range(4):
        sizes.append(sizer.size(sizes[-1], Load(second, sizes[-1], 100, 10, 10.0), capacity=12))
    assert sizes == [1, 5, 10, 12, 12]
    assert sizer.need > 12


def test_shrinks_only_after_the_stabilization_window() -> None:
    sizer = Sizer(BOUNDS, 8)
    idle = [sizer.size(8, Load(second, 0, 0, 0, 0.0)) for second in range(int(BOUNDS.hold))]
    assert idle == [8] * (len(idle) - 1) + [1]


@pytest.mark.parametrize(("waiting", "nodes"), [(0, 3), (1, 3), (7, 3), (5, 1)])
def test_divides_the_backlog_evenly_among_nodes(waiting: int, nodes: int) -> None:
    parts = [share(waiting, nodes, turn) for turn in range(nodes)]
    assert sum(parts) == waiting
    assert max(parts) - min(parts) <= 1
