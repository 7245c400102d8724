"""A sampling profiler that shows where a worker node of the kit spends its CPU time.

The timer counts the process's CPU time (``ITIMER_PROF``): system calls count, and waiting does not. A
tracing profiler would overstate the cost of small functions.
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from types import FrameType

#: Names the directory in which each process has a file; without it nothing is sampled.
DIRECTORY: Final = "BENCH_SAMPLES"
#: Seconds of processor time between two samples, and between two writes of the file.
_TICK, _WRITE = 0.002, 0.02
#: Each step, and how the files or functions that do it end. The innermost frame that is named decides.
STEPS: Final = {
    "read": ("read_messages", "_drain_events", "_properties"),
    "check": ("validation.py",),
    "request": ("on_task_received", "on_accepted", "on_success", "settle_unparsed", "parse", "execute"),
    "pool": ("batches.py", "green_pools.py", "slots.py", "asynpool.py", "pool.py"),
    "tracer": ("fast_trace_task",),
    "task": ("benchwork/kit.py",),
    "result": ("_store/backend.py", "_store/chords.py", "backends/base.py"),
    "events": ("dispatcher.py", "events.py", "send_event"),
    "log": ("task_log.py", "logging/__init__.py"),
    "acks": ("defer_ack", "_ignore_connection_errors", "_frames", "track"),
    "loop": (),
}


def step(frame: FrameType | None) -> str:
    """Return the step that ``frame`` belongs to."""
    while frame:
        for name, suffixes in STEPS.items():
            if frame.f_code.co_name in suffixes or frame.f_code.co_filename.endswith(suffixes):
                return name
        frame = frame.f_back
    return "loop"


def start(**_: Any) -> None:
    """Sample this process from now on."""
    file = Path(os.environ[DIRECTORY]) / f"{os.getpid()}.json"
    seconds = dict.fromkeys(STEPS, 0.0)
    sampled = written = time.process_time()

    def sample(_: int, frame: FrameType | None) -> None:
        nonlocal sampled, written
        now = time.process_time()
        seconds[step(frame)] += now - sampled
        if now - written > _WRITE:
            written = now
            file.with_suffix(".part").write_text(json.dumps(seconds), encoding="utf-8")
            file.with_suffix(".part").rename(file)
        sampled = time.process_time()  # the sampling itself does not count
        signal.setitimer(signal.ITIMER_PROF, _TICK)

    signal.signal(signal.SIGPROF, sample)
    signal.setitimer(signal.ITIMER_PROF, _TICK)


def read(directory: Path, process: int | None = None) -> Counter[str]:
    """Return the seconds of each step so far, of one ``process`` or of all."""
    total: Counter[str] = Counter()
    for file in directory.glob(f"{process or '*'}.json"):
        total.update(json.loads(file.read_text(encoding="utf-8")))
    return total
