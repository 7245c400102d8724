"""What a worker node of the kit spends its processor time on: a look at the stack at each tick of it.

The clock is the process's own (``ITIMER_PROF``), so waiting does not count and calls to the system do. A
profiler that traces calls would make small functions look dear.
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
#: Seconds of processor time between two looks, and between two writes of the file.
_TICK, _WRITE = 0.002, 0.02
#: Each step, and how the files or functions that do it end. The innermost frame that is named decides.
STEPS: Final = {
    "read": ("read_messages", "_drain_events"),
    "check": ("validation.py",),
    "request": ("on_task_received", "on_accepted", "on_success"),
    "pool": ("batches.py", "green_pools.py", "slots.py", "asynpool.py", "pool.py"),
    "tracer": ("fast_trace_task",),
    "task": ("benchwork/kit.py",),
    "result": ("_store/backend.py", "_store/chords.py", "backends/base.py"),
    "events": ("dispatcher.py", "events.py", "send_event"),
    "log": ("task_log.py", "logging/__init__.py"),
    "acks": ("_defer_ack", "_ignore_connection_errors", "_frames", "track"),
    "loop": (),
}


def step(frame: FrameType | None) -> str:
    """Return the step that ``frame`` belongs to."""
    while frame:
        for name, ends in STEPS.items():
            if frame.f_code.co_name in ends or frame.f_code.co_filename.endswith(ends):
                return name
        frame = frame.f_back
    return "loop"


def begin(**_: Any) -> None:
    """Sample this process from now on."""
    file = Path(os.environ[DIRECTORY]) / f"{os.getpid()}.json"
    seconds = dict.fromkeys(STEPS, 0.0)
    looked = written = time.process_time()

    def look(_: int, frame: FrameType | None) -> None:
        nonlocal looked, written
        now = time.process_time()
        seconds[step(frame)] += now - looked
        if now - written > _WRITE:
            written = now
            file.with_suffix(".part").write_text(json.dumps(seconds), encoding="utf-8")
            file.with_suffix(".part").rename(file)
        looked = time.process_time()  # the look itself does not count
        signal.setitimer(signal.ITIMER_PROF, _TICK)

    signal.signal(signal.SIGPROF, look)
    signal.setitimer(signal.ITIMER_PROF, _TICK)


def read(directory: Path, process: int | None = None) -> Counter[str]:
    """Return the seconds of each step so far, of one ``process`` or of all."""
    total: Counter[str] = Counter()
    for file in directory.glob(f"{process or '*'}.json"):
        total.update(json.loads(file.read_text(encoding="utf-8")))
    return total
