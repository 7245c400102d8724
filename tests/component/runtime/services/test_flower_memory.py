"""Flower's memory under steady traffic. Installing the pages changes the process, so a child does it."""

from __future__ import annotations

import subprocess
import sys

COUNT_LIVE_TASKS = """
import collections, weakref
from celery.events.state import Task
from clusterkit.runtime.services.flower import install

install()
kept = collections.deque(maxlen=10_000)
live = weakref.WeakSet()
for number in range(200_000):
    kept.append(Task(str(number)))
    live.add(kept[-1])
print(len(live))
"""


def test_frees_the_tasks_that_it_has_forgotten() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", COUNT_LIVE_TASKS])) < 40_000
