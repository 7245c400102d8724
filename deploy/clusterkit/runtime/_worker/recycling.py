"""The main process of a prefork node replaces its pool processes itself: it says why, and counts.

Those of billiard 4 leave on their own, after `max_tasks_per_child` tasks or above `max_memory_per_child`.
Nobody hears why, and until they are gone the next task is written to them: it waits for the new process
while another one is idle (celery #9588). And of memory they judge the most that they ever had.
"""

from __future__ import annotations

import math
import os
import weakref
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from billiard.pool import RUN
from celery import bootsteps
from celery.concurrency.asynpool import AsynPool
from celery.utils.log import get_logger

from clusterkit.runtime._util.memory import resident
from clusterkit.runtime._worker.resize import end

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable

logger: logging.Logger = get_logger(__name__)

#: Under this name `inspect stats` has how many processes were replaced since the node's start, by reason:
#: `tasks`, `memory`, or `died`, whoever ended them (a time limit, a revoke, the kernel, the task).
STATS: Final = "clusterkit_replaced"
_KIB: Final = 1024
#: Seconds between two looks whether a process that is ending has ended.
_LOOK: Final = 0.1


@dataclass
class Limits:
    """When a pool process is due for replacement; a batch checks this between its tasks."""

    tasks: float = math.inf
    """Tasks that the process may still start."""
    memory: int | None = None
    """`max_memory_per_child` in KiB."""

    def reached(self) -> bool:
        """Return whether this process must not start another task."""
        return self.tasks <= 0 or bool(self.memory and resident(os.getpid()) > self.memory)


#: Set before the pool forks, so each process counts down its own copy.
limits: Final = Limits()


def _counted(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    limits.tasks -= 1
    return function(*args, **kwargs)


class ReplacementStep(bootsteps.StartStopStep):
    """The step of a consumer's start that gives the node its pool, and tells `inspect stats` what it did."""

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        if consumer.pool.uses_semaphore:  # prefork, which has no processes yet
            consumer.pool.Pool = Pool

    def info(self, consumer: Any) -> dict[str, Any]:
        """Return what `inspect stats` says of it; Celery's part no longer knows the limit."""
        pool = getattr(consumer.pool, "_pool", None)
        if not isinstance(pool, Pool):
            return {}
        limit = pool.most_tasks or "N/A"
        return {STATS: dict(pool.replaced), "pool": {**consumer.pool.info, "max-tasks-per-child": limit}}


class Pool(AsynPool):
    """Celery's pool of processes; ``max_memory_per_child`` is in KiB."""

    def __init__(
        self,
        *args: Any,
        maxtasksperchild: int | None = None,
        max_memory_per_child: int | None = None,
        **options: Any,
    ) -> None:
        self.most_tasks, self._most_memory = maxtasksperchild, max_memory_per_child
        self.replaced: Counter[str] = Counter(tasks=0, memory=0, died=0)
        self._done: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        limits.tasks, limits.memory = maxtasksperchild or math.inf, max_memory_per_child
        super().__init__(*args, **options)

    def apply_async(self, func: Callable[..., Any], args: Any = (), *more: Any, **options: Any) -> Any:
        """Submit a job, which counts as one task of the process that runs it."""
        if self.most_tasks:
            func, args = _counted, (func, *args)
        return super().apply_async(func, args, *more, **options)

    def on_job_ready(self, job: Any, i: Any, obj: Any, inqW_fd: int) -> None:  # noqa: N803 - billiard's names
        """Replace a process that has reached a limit, before it can be given another task."""
        super().on_job_ready(job, i, obj, inqW_fd)
        # billiard frees the job's slot before it calls the job's callback. A batch must return its unstarted
        # tasks before that, or later tasks would overtake them.
        conclude = getattr(self._cache.get(job), "conclude", None)
        tasks = conclude() if conclude else 1
        process = self._fileno_to_inq.get(inqW_fd)
        if process is None or inqW_fd not in self._all_inqueues or self._state != RUN:
            return
        done = self._done[process] = self._done.get(process, 0) + tasks
        memory = resident(process.pid) if self._most_memory else 0
        if self._most_memory and memory > self._most_memory:
            logger.warning(
                "pool process %d is replaced after %d tasks: it has %d MiB of memory, more than the %d MiB of"
                " max_memory_per_child",
                process.pid,
                done,
                memory // _KIB,
                self._most_memory // _KIB,
            )
            self._replace(process, "memory")
        elif self.most_tasks and done >= self.most_tasks:
            logger.info("pool process %d is replaced after %d tasks: max_tasks_per_child", process.pid, done)
            self._replace(process, "tasks")

    def _replace(self, process: Any, why: str) -> None:
        self.replaced[why] += 1
        end(self, process)

    def _event_process_exit(self, hub: Any, proc: Any) -> None:
        """Replace a process that is ending as soon as it has ended.

        Its files are closed a moment before, and that is what Celery 5.7 hears of. When it then finds the
        process still there, it looks again after 5 s: a slot is missing until then.
        """
        super()._event_process_exit(hub, proc)
        if self._state == RUN and proc in self._pool:
            hub.call_later(_LOOK, self._event_process_exit, hub, proc)

    def _join_exited_workers(self, shutdown: bool = False) -> Any:  # noqa: FBT001, FBT002 - billiard's signature
        before = tuple(self._pool)
        try:
            return super()._join_exited_workers(shutdown)
        finally:
            if self._state == RUN:
                gone = set(before) - set(self._pool)
                # Those that were told to end are counted already, or were too many.
                self.replaced["died"] += sum(not process._controlled_termination for process in gone)  # noqa: SLF001
