"""Measures the duration, CPU time and memory growth of runs, by task name (docs/decisions/0020).

Each pool process adds to its own row of a table in shared memory, and the reporter sums the rows. The figures
therefore need no place in the replies of the pool, and they outlive a replaced process.
"""

from __future__ import annotations

import contextlib
import gc
import mmap
import os
import resource
import threading
import time
from typing import TYPE_CHECKING, Any, Final

from celery import signals
from celery.concurrency import solo, thread
from celery.exceptions import SoftTimeLimitExceeded
from celery.utils.log import current_process_index

from clusterkit.runtime._profiling import heap
from clusterkit.runtime._util.memory import resident
from clusterkit.runtime.contract.counters import GROWTH_NOISE, PEAK_NOISE, Cost

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

#: Rows of the table: more processes than any pool has. A row takes memory only once it is used.
_ROWS: Final = 1_024
#: The cells of one task in a row.
_RUNS, _SECONDS, _CPU, _SAMPLES, _GROWTH, _PEAK, _CELLS = range(7)
#: A process samples the memory growth of these runs of each task. The first run imports and connects.
_EARLY_RUNS: Final = (2, 4, 8)
#: Runs of any task before a process's first sample. The second allocates 32 KiB even in an empty task.
_WARM_UP: Final = 2
#: Later samples take at most this share of a process's time.
_SHARE: Final = 0.001
#: CPU seconds of a sample after which a process takes no more, because they would delay tasks noticeably.
_TOO_SLOW: Final = 0.2


def _process_time() -> float:
    """Return the CPU seconds of this process, and of the subprocesses that it has waited for."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


class Meter:
    """The costs of a worker node's tasks. It measures nothing until `prepare` is called."""

    def __init__(self) -> None:
        #: Task name -> the task, and the position of its first cell in a row.
        self._tasks: dict[str, tuple[Any, int]] = {}
        self._cells: Any = None
        #: For each row, 1 if a process has used it.
        self._used: Any = None
        self._is_alone = self._has_threads = self._may_sample = False
        #: Task name -> when this process samples it next, on the monotonic clock.
        self._due: dict[str, float] = {}
        #: Task name -> the bytes by which its previous sample grew this process's heap.
        self._previous: dict[str, int] = {}
        #: The largest resident size in bytes that this process has had after a run, and its page faults.
        self._peak = self._faults = 0
        self._runs = 0
        self._lock = threading.Lock()

    def prepare(self, tasks: Mapping[str, Any], pool: Any) -> None:
        """Create the table for ``tasks``, by name. Call this before ``pool`` forks."""
        self._tasks = {name: (task, number * _CELLS) for number, (name, task) in enumerate(tasks.items())}
        self._cells = memoryview(mmap.mmap(-1, _ROWS * len(tasks) * _CELLS * 8)).cast("d")
        self._used = mmap.mmap(-1, _ROWS)
        self._is_alone = pool.uses_semaphore or isinstance(pool, solo.TaskPool)
        self._has_threads = isinstance(pool, thread.TaskPool)

    def allow_samples(self, **_: Any) -> None:
        """Sample memory from now on, if the pool runs one task at a time in each process."""
        self._may_sample = True

    def _clock(self, task: Any) -> Callable[[], float] | None:
        """Return the clock of the CPU time of ``task``, or None if other tasks would advance it too."""
        if self._is_alone:
            return _process_time
        return time.thread_time if self._has_threads and not hasattr(task, "clusterkit_awaits") else None

    def wrap(self, task: Any, run: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap ``run``, Celery's function that executes ``task`` in this process, to record its cost."""
        row = current_process_index(base=0) or 0
        if task.name not in self._tasks or row >= _ROWS:
            return run
        self._used[row] = 1
        name, cells, lock, clock = task.name, self._cells, self._lock, self._clock(task) or float
        first, runs = row * len(self._tasks) * _CELLS + self._tasks[name][1], 0
        raised = recorded = 0  # bytes of this process's peak

        def timed(*call: Any) -> Any:
            started, cpu = time.monotonic(), clock()
            try:
                return run(*call)
            finally:
                cpu, seconds = clock() - cpu, time.monotonic() - started
                with lock:
                    cells[first + _RUNS] += 1
                    cells[first + _SECONDS] += seconds
                    cells[first + _CPU] += cpu

        def sampled(*call: Any) -> Any:
            nonlocal runs, raised, recorded
            runs += 1
            self._runs += 1
            is_due = runs in _EARLY_RUNS or (runs > 1 and time.monotonic() > self._due.get(name, 0))
            is_due &= self._may_sample and self._runs > _WARM_UP
            try:
                return self._sample(name, first, timed, call) if is_due else timed(*call)
            finally:
                raised += self._raise_peak()
                if raised >= PEAK_NOISE:
                    cells[first + _PEAK] += raised - recorded
                    recorded = raised

        return sampled if self._is_alone else timed

    def _raise_peak(self) -> int:
        """Return the bytes by which the resident size exceeds that after all earlier runs; 0 after the first.

        The kernel's peak includes memory that a run has freed, so one large run would hide a later leak.
        """
        usage = resource.getrusage(resource.RUSAGE_SELF)
        if (faults := usage.ru_minflt + usage.ru_majflt) == self._faults:
            return 0  # a process grows only by page faults, and reading its size takes 9 µs
        before, self._faults = self._peak, faults
        self._peak = max(before, resident(os.getpid()) * 1_024)
        return before and self._peak - before

    def _sample(self, name: str, first: int, run: Callable[..., Any], call: tuple[Any, ...]) -> Any:
        """Return ``run(*call)``, and record by how much a success has grown the heap."""
        started = time.process_time()
        before, spent = heap.in_use(), time.process_time() - started
        self._pause(name, spent)
        outcome = run(*call)
        if before is None or outcome.info:  # an exception still holds memory
            return outcome
        with contextlib.suppress(SoftTimeLimitExceeded):  # the task has ended in time
            outcome = outcome._replace(
                retval=None
            )  # it is no growth, and Celery uses only its text from here
            started = time.process_time()
            if (after := heap.in_use()) is not None:
                self._record(name, first, after - before)
            self._pause(name, spent + time.process_time() - started)
        return outcome

    def _record(self, name: str, first: int, growth: int) -> None:
        """Record the smaller of ``growth`` and the previous sample. A leak repeats, unlike a lazy import."""
        if name in self._previous:
            self._cells[first + _SAMPLES] += 1
            self._cells[first + _GROWTH] += min(growth, self._previous[name])
        self._previous[name] = growth

    def _pause(self, name: str, spent: float) -> None:
        self._due[name] = time.monotonic() + spent / _SHARE * max(len(self._due), 1)
        self._may_sample = spent < _TOO_SLOW

    def read(self) -> dict[str, Cost] | None:
        """Return the costs of the tasks that have run in any process, or None if nothing is measured."""
        if self._cells is None:
            return None
        width = len(self._tasks) * _CELLS
        cells = self._cells[: (self._used.rfind(b"\1") + 1) * width]
        costs: dict[str, Cost] = {}
        for name, (task, first) in self._tasks.items():
            if runs := int(sum(cells[first + _RUNS :: width])):
                seconds, cpu, samples, growth, peak = (
                    sum(cells[first + cell :: width]) for cell in (_SECONDS, _CPU, _SAMPLES, _GROWTH, _PEAK)
                )
                costs[name] = Cost(
                    runs=runs,
                    seconds=seconds,
                    cpu=cpu if self._clock(task) else None,
                    samples=int(samples),
                    growth=int(growth) if growth >= GROWTH_NOISE * samples else 0,
                    peak=int(peak) if self._is_alone else None,
                )
        return costs


def _freeze_imports(**_: Any) -> None:
    """Exempt the imported modules from garbage collection. Each sample and fork would scan them for 90 ms."""
    gc.collect()
    gc.freeze()


meter: Final = Meter()
# `celery worker` sends it after importing the app and before forking. A worker embedded in tests does not.
signals.celeryd_after_setup.connect(_freeze_imports)
signals.celeryd_after_setup.connect(meter.allow_samples, weak=False)
