"""What a worker's main process asks of the garbage collector; each in a Python of its own."""

from __future__ import annotations

import subprocess
import sys

from clusterkit.runtime._worker.gc_tuning import THRESHOLD

BEGIN = """
import gc, os, weakref
import clusterkit.runtime._worker.consumer
from celery import signals
def start_worker(): signals.celeryd_after_setup.send("node")
"""


def printed(code: str) -> list[str]:
    return subprocess.check_output([sys.executable, "-c", BEGIN + code], text=True).split()


def test_what_was_imported_is_not_looked_at_again_and_later_cycles_are_collected() -> None:
    code = """
class Cycle: pass
start_worker()
print(any(each is Cycle for each in gc.get_objects()))
cycle = Cycle(); cycle.itself = cycle; left = weakref.ref(cycle); del cycle
kept = [[] for _ in range(100_000)]
print(left())
"""
    assert printed(code) == ["False", "None"]


def test_a_process_of_the_pool_has_the_threshold_of_python() -> None:
    code = """
print(gc.get_threshold()[0], flush=True)
start_worker()
if os.fork(): os.wait()
print(gc.get_threshold()[0])
"""
    usual, in_the_pool, in_the_main_process = printed(code)
    assert (in_the_pool, in_the_main_process) == (usual, str(THRESHOLD))


def test_a_threshold_of_the_app_stays() -> None:
    assert printed("gc.set_threshold(100); start_worker(); print(gc.get_threshold()[0])") == ["100"]
