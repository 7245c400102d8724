"""Resizes a running worker's pool and prefetch count to match the JSON file ``$CLUSTERKIT_NODE_FILE``.

The deployment writes ``{"concurrency": N}``, or autoscaling bounds, to the file. The worker reads the file
every second. Celery 5.7.0's ``pool_grow`` and ``pool_shrink`` are not usable: shrinking can kill a process
that was just sent a task, a busy pool refuses to shrink, ``inspect stats`` keeps the old size, and on quorum
queues the new prefetch count never reaches the broker.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

from celery import Celery, bootsteps
from celery.utils.log import get_logger
from celery.worker import WorkController

from clusterkit.runtime.compat.amqp import wire
from clusterkit.runtime.compat.amqp.prefetch import TaskConsumer
from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.worker import green_pools, prefork
from clusterkit.runtime.compat.worker.consumer import slot_waiters
from clusterkit.runtime.contract.replies import Sizing, Stats
from clusterkit.runtime.core.config.profiles import GPUS_VARIABLE
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.worker.node.autosize import Bounds, Sizer
from clusterkit.runtime.worker.node.workload import Host, Observed, Process, measure
from clusterkit.runtime.worker.protocols import Prefetching, is_consuming
from clusterkit.runtime.worker.settle.requeue import unacknowledged_by_tag

logger = get_logger(__name__)

#: The environment variable with the absolute path of the node file.
NODE_FILE_VARIABLE: Final = "CLUSTERKIT_NODE_FILE"
#: Seconds between reads of the file, and between attempts to retire idle processes.
INTERVAL: Final = 1.0
#: Processes started at once. Forking blocks the main process, and billiard treats more than 100 starts per
#: second as a crash loop.
_MAX_STARTS: Final = 16
#: The prefetch count is a 16-bit field in AMQP 0-9-1.
MAX_PREFETCH: Final = 65_535


def attach(app: Celery) -> None:
    """Make the workers of ``app`` take their concurrency from the file ``$CLUSTERKIT_NODE_FILE``.

    Raises:
        BadInputError: the file is missing or invalid.
    """
    size = read(Path(os.environ[NODE_FILE_VARIABLE]))
    apps.hold(app, worker_concurrency=size.min if isinstance(size, Bounds) else size)
    app.steps["worker"].add(ResizeStep)


def read(path: Path) -> int | Bounds:
    """Return the concurrency, or the autosizing bounds, from the JSON file at ``path``.

    Raises:
        BadInputError: the file is missing or invalid.
    """
    next_step = "run clusterkit up to rewrite the file"
    try:
        concurrency = json.loads(path.read_text(encoding="utf-8"))["concurrency"]
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise BadInputError(
            f"cannot read the worker's concurrency from {path}: {error!r}", next_step=next_step
        ) from error
    if isinstance(concurrency, dict):
        return Bounds(**concurrency)
    if isinstance(concurrency, bool) or not isinstance(concurrency, int) or concurrency < 1:
        raise BadInputError(
            f"{path}: concurrency must be a whole number of at least 1, not {concurrency!r}",
            next_step=next_step,
        )
    return concurrency


class ResizeStep(bootsteps.StartStopStep):
    """Bootstep that keeps the pool at the size given in the file ``$CLUSTERKIT_NODE_FILE``."""

    # After the pool, so that the timer does not exist while the pool forks.
    requires = ("celery.worker.components:Pool", "celery.worker.components:Timer")

    def __init__(self, worker: WorkController, **kwargs: Any) -> None:
        super().__init__(worker, **kwargs)
        self._path = Path(os.environ[NODE_FILE_VARIABLE])
        self._problem = ""
        self._configured = read(self._path)
        #: The pool's target size, and the size that autosizing chose. They differ in a dry run.
        self._wanted = self._chosen = 0
        self._since = time.time()
        self._sizer: Sizer | None = None
        self._pool: _Prefork | _Green
        self._timer: Any = None

    def start(self, worker: WorkController) -> None:
        """Start checking the concurrency in ``$CLUSTERKIT_NODE_FILE`` every second."""
        self._pool = _Green(worker.pool) if worker.pool.is_green else _Prefork(worker.pool, worker.semaphore)
        self._wanted = worker.concurrency
        self._timer = worker.timer.call_repeatedly(INTERVAL, self._poll, (worker,))

    def stop(self, _worker: WorkController) -> None:
        """Stop checking the concurrency in ``$CLUSTERKIT_NODE_FILE``."""
        if self._timer:
            self._timer.cancel()

    def _poll(self, worker: WorkController) -> None:
        consumer = worker.consumer
        if not consumer or consumer.blueprint.state != bootsteps.RUN:
            return
        wanted = self._read()
        if isinstance(wanted, Bounds):
            wanted = self._autosize(consumer, wanted)
        elif self._sizer:
            self._sizer = consumer.reporter.sizing = None
        if wanted != self._wanted:
            why = f": {self._sizer.why}" if self._sizer and not self._sizer.bounds.dry_run else ""
            logger.info("pool: from %d to %d tasks at once%s", self._wanted, wanted, why)
            self._since = time.time()
            worker.concurrency = self._wanted = wanted
            set_prefetch_target(consumer, wanted, consumer.prefetch_multiplier)
        self._pool.resize(wanted)

    def _autosize(self, consumer: Observed, bounds: Bounds) -> int:
        if self._sizer is None or self._sizer.bounds != bounds:
            self._sizer, self._chosen = Sizer(bounds, self._wanted), self._wanted
        sizer, before, capacity = self._sizer, self._chosen, self._pool.capacity(self._wanted)
        self._chosen = sizer.size(before, measure(consumer), capacity)
        consumer.reporter.sizing = {"need": sizer.need, "since": self._since}
        if not bounds.dry_run:
            return self._chosen
        if self._chosen != before:
            logger.info("pool: would go from %d to %d tasks at once: %s", before, self._chosen, sizer.why)
            self._since = time.time()
        return bounds.max

    def info(self, _worker: WorkController) -> Stats:
        """Return the autosizing bounds, and the chosen size with its reason, for ``inspect stats``."""
        if self._sizer is None:
            return {}
        sizer, bounds = self._sizer, self._sizer.bounds
        state = Sizing(min=bounds.min, max=bounds.max, target_wait=bounds.target_wait, dry_run=bounds.dry_run)
        state |= Sizing(size=self._chosen, need=sizer.need, why=sizer.why, since=self._since)
        return {"clusterkit_sizing": state}

    def _read(self) -> int | Bounds:
        try:
            self._configured, problem = read(self._path), ""
        except BadInputError as error:
            problem = str(error)
        if problem and problem != self._problem:
            logger.warning("the pool keeps its size: %s", problem)
        self._problem = problem
        return self._configured


def set_prefetch_target(consumer: Prefetching, concurrency: int, multiplier: int) -> None:
    """Store ``concurrency * multiplier`` as the consumer's desired prefetch count.

    This does not contact the broker. Call `update_prefetch` to apply the new count.
    """
    consumer.prefetch_multiplier = multiplier
    consumer.initial_prefetch_count = min(concurrency * multiplier, MAX_PREFETCH)
    if isinstance(consumer.task_consumer, TaskConsumer):  # not on a stock cluster (`core.builtin.stock`)
        consumer.task_consumer.fits = False


def update_prefetch_soon(consumer: Prefetching) -> None:
    """Schedule `update_prefetch` in the consumer's event loop, if the prefetch count needs to change."""
    if isinstance(consumer.task_consumer, TaskConsumer) and not consumer.task_consumer.fits:
        consumer.call_soon(update_prefetch, consumer)


def update_prefetch(consumer: Prefetching, leaving: Collection[Any] = ()) -> None:
    """Send the worker's new prefetch count to the broker.

    ``leaving`` lists the requests that the caller is about to requeue. They are left out when counting the
    unacknowledged messages that the worker holds.
    """
    if not is_consuming(consumer):
        return  # the next connection starts with the new count
    consumer.qos.value = consumer.initial_prefetch_count
    if consumer.qos_global:
        return  # classic queues: Celery's loop sends it
    consumer.task_consumer.fit(consumer.initial_prefetch_count, unacknowledged_by_tag(consumer, leaving))
    if consumer.hub:
        consumer.call_soon(wire.read_messages, consumer.connection.connection, consumer.hub)


class _Green:
    """Resizes a gevent or eventlet pool. Running tasks finish even if the pool shrinks."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self.capacity = Process().capacity

    def resize(self, wanted: int) -> None:
        green_pools.resize(self._pool, wanted)


class _Prefork:
    """Resizes a prefork pool and its ``semaphore``. A busy process is removed only when its task is done."""

    def __init__(self, pool: Any, semaphore: Any) -> None:
        self._pool, self._slots, self._host = pool, semaphore, Host()

    def capacity(self, size: int) -> float:
        busy = self._slots.initial_value - self._slots.value
        return self._host.capacity(size, prefork.process_ids(self._pool), busy)

    def resize(self, wanted: int) -> None:
        self._pool.limit = wanted  # for `inspect stats`
        slots, waiters = self._slots, slot_waiters(self._slots)
        leaving = sum(1 for callback, *_ in waiters if callback == self._remove_slot)
        while slots.initial_value < wanted:
            slots.initial_value += 1
            slots.release()
        while slots.initial_value - leaving > wanted:
            if slots.value > 0:
                slots.value -= 1
                slots.initial_value -= 1
            else:  # remove a busy slot when its task finishes, before another task gets it
                waiters.appendleft((self._remove_slot, (), {}))
                leaving += 1
        # A process's index selects its GPU, so stopping any idle process could leave a GPU unused.
        prefork.resize(self._pool, wanted, _MAX_STARTS, by_index=GPUS_VARIABLE in os.environ)

    def _remove_slot(self) -> None:
        self._slots.initial_value -= 1
