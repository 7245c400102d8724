"""Garbage collector settings of a worker's main process. Each test runs its own interpreter."""

from __future__ import annotations

import subprocess
import sys

PRELUDE = """
import gc, os, weakref
import clusterkit.runtime.worker.consumer
from celery import signals
def start_worker(): signals.celeryd_after_setup.send("node")
"""


def printed(code: str) -> list[str]:
    return subprocess.check_output([sys.executable, "-c", PRELUDE + code], text=True).split()


def test_freezes_imported_objects_and_collects_later_cycles() -> None:
    code = """
class Cycle: pass
start_worker()
print(any(each is Cycle for each in gc.get_objects()))
cycle = Cycle(); cycle.itself = cycle; left = weakref.ref(cycle); del cycle
kept = [[] for _ in range(100_000)]
print(left())
"""
    assert printed(code) == ["False", "None"]


def test_a_worker_lets_no_more_garbage_pile_up_than_python_does() -> None:
    """Such as the database connections of a task's helper threads, which only the collector closes."""
    code = """
class Cycle: pass
threshold, alive, most = gc.get_threshold()[0], weakref.WeakSet(), 0
start_worker()
for _ in range(20_000):
    cycle = Cycle(); cycle.itself = cycle; alive.add(cycle); most = max(most, len(alive))
print(most, threshold)
"""
    most, threshold = map(int, printed(code))
    assert most <= 2 * threshold
