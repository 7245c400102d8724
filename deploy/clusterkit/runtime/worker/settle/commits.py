"""Stores the successes that pool processes have handed over, in groups, and only then settles their messages.

A pool process that stores its own result waits for several flushes of the store's disk. Here, one thread of
the main process stores all waiting results in one transaction, waits for the replicas, and publishes them.
The next group is whatever has arrived meanwhile, so no timer delays a result.

Until then the message is unacknowledged, so a crash repeats the task but loses no result. A result that is
late makes its task count as running, as if its process still waited for the store: it is listed, revoked,
cancelled, and requeued at its hard time limit or the stop timeout like any other. Meanwhile the pool
processes store their own results, so they wait too.

A pool process can request a commit and wait for it (`write_behind.flush`). The main process then collects the
finished tasks of all batches. Once they are stored, the thread puts the time of collection in shared memory.

Skipping only the wait for replicas would gain little, because the store flushes before each reply.
"""

from __future__ import annotations

import contextlib
import os
import queue
import threading
import time
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol

from billiard.einfo import ExceptionInfo
from celery import bootsteps
from celery.exceptions import Reject
from celery.utils.log import get_logger

from clusterkit.runtime.compat.worker import prefork
from clusterkit.runtime.compat.worker.request import was_cancelled
from clusterkit.runtime.core.config.profiles import FIXED_VARIABLE
from clusterkit.runtime.core.store import write_behind
from clusterkit.runtime.core.store.backend import Backend
from clusterkit.runtime.core.store.connection import without_retries
from clusterkit.runtime.util import forks
from clusterkit.runtime.worker.protocols import Connected, PoolOwner, Settling
from clusterkit.runtime.worker.records import Outcome, Start

if TYPE_CHECKING:
    from clusterkit.runtime.worker.invocation import Invocation

logger = get_logger(__name__)

#: Seconds after which a result is late. `server_waits` counts a request as a wait from the same time on.
LATE: Final = 0.5
#: The size at which a group takes no further results, because its transaction blocks the store.
_FULL_GROUP: Final = 256
#: Seconds between checks while the main thread waits for a commit.
_POLL_INTERVAL: Final = 0.001


@dataclass(eq=False, slots=True)
class Success:
    """A task that has returned, and whose message is not settled. Times are on the monotonic clock."""

    invocation: Invocation
    start: Start
    ended: float
    outcome: Outcome
    lines: list[str]
    """Its unwritten log lines."""
    write: write_behind.Write
    since: float = field(default_factory=time.monotonic)
    """When the main process received it."""
    is_stored: bool = False

    @property
    def is_abandoned(self) -> bool:
        """Whether the message has returned to its queue, and this write could replace a later run's state."""
        request = self.invocation.request
        if request is None or time.monotonic() - self.ended < LATE:
            return False
        return bool(was_cancelled(request) or (request.acknowledged and not request.is_orphan))


class _Consumer(Connected, PoolOwner, Settling, Protocol): ...


class Batches(Protocol):
    """The source of the successes. None of these methods is called in the thread that stores them."""

    def collect(self) -> None:
        """Add the successes of the running batches, without stopping them."""

    def settle_stored(self, successes: list[Success]) -> None:
        """Settle the successes that are stored, and those whose outcome has become a requeue."""

    def show(self, success: Success) -> None:
        """Give a success that is late a ``Request`` that counts as running."""


class Commits:
    """Stores the successes of ``batches``, from a thread that starts at the first one.

    Create this object before the pool forks.
    """

    def __init__(self, consumer: _Consumer, batches: Batches) -> None:
        self._consumer, self._batches = consumer, batches
        #: A finished commit wakes the loop through this pipe too, as `call_soon` cannot before kombu 5.7.
        self._backlog = write_behind.backlog = write_behind.Backlog()
        self._is_started = False
        #: The successes that are not settled, oldest first.
        self.pending: dict[Success, None] = {}
        #: The number of results stored so far.
        self.count = 0
        # No lock guards these, because a cold shutdown's signal handler can interrupt any method.
        self._unstored: queue.SimpleQueue[tuple[list[Success], float]] = queue.SimpleQueue()
        self._done: deque[list[Success]] = deque()
        #: During a shutdown, another thread fires the timers.
        self._settling = threading.RLock()
        self._working = threading.RLock()
        consumer.timer.call_repeatedly(LATE, self._watch)

    @property
    def is_late(self) -> bool:
        """Whether a result has waited for the store for longer than `LATE`."""
        return bool(self.pending) and time.monotonic() - next(iter(self.pending)).since > LATE

    def add(self, successes: list[Success]) -> None:
        """Store the results of ``successes``, and then settle their messages."""
        for success in successes:
            if (request := success.invocation.request) is not None:
                request.has_returned = True
            self.pending[success] = None
        self._enqueue(successes)
        if self._consumer.blueprint.state != bootsteps.RUN:  # the event loop has stopped
            self.synchronize()
        else:
            self.listen()

    def listen(self) -> None:
        """Make the event loop read the pipe. A lost connection removes its readers."""
        if (pipe := self._backlog.pipe[0]) not in self._consumer.hub.readers:
            self._consumer.hub.add_reader(pipe, self._on_readable)

    def _enqueue(self, successes: list[Success], collected_at: float = 0.0) -> None:
        self._unstored.put((successes, collected_at))
        if not self._is_started:
            self._is_started = True
            forks.wait_for(self._working)
            backend = Backend(app=self._consumer.app)  # connections that no child uses
            threading.Thread(target=self._run, args=(backend,), name="commits", daemon=True).start()

    def synchronize(self) -> None:
        """Settle the pending successes, or make them count as running if the store is late."""
        deadline = min((success.since for success in tuple(self.pending)), default=0) + LATE
        self._collect()
        while self.pending and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL)
            self._collect()
        with self._settling:
            for success in tuple(self.pending):
                self._batches.show(success)

    def answer_requests(self) -> None:
        """Start the commit that pool processes wait for, if any. Call this while the event loop cannot."""
        try:
            is_requested = write_behind.REQUEST in os.read(self._backlog.pipe[0], 65_536)
        except BlockingIOError:
            is_requested = False
        if is_requested:
            now = time.monotonic()
            self._batches.collect()
            self._enqueue([], now)

    def _on_readable(self) -> None:
        self.answer_requests()
        self._collect()

    def _collect(self) -> None:
        with self._settling:
            while self._done:
                group = self._done.popleft()
                for success in group:
                    del self.pending[success]
                    if success.is_stored:
                        self.count += 1
                    else:
                        success.outcome, success.lines = Outcome(_requeue(), has_raised=True), []
                self._batches.settle_stored(group)

    def _watch(self) -> None:
        """Make the tasks with late results count as running, and requeue them at their hard time limit."""
        self._on_readable()  # during a shutdown, the event loop does not
        now = time.monotonic()
        default_limit = getattr(prefork.inner(self._consumer.pool), "timeout", None)
        with self._settling:
            for success in [each for each in tuple(self.pending) if now - each.since > LATE]:
                self._batches.show(success)
                request = success.invocation.request
                limit = success.invocation.task.time_limit or default_limit
                is_held = request is not None and not (request.acknowledged or was_cancelled(request))
                if is_held and limit and now - success.start.time > limit:
                    self._consumer.settle(request, request.on_timeout, False, limit)  # noqa: FBT003 - not soft

    def _run(self, backend: Backend) -> None:
        while True:
            successes, collected_at = self._unstored.get()
            group = [*successes]
            while len(group) < _FULL_GROUP and not self._unstored.empty():
                successes, later = self._unstored.get()
                group, collected_at = group + successes, max(collected_at, later)
            while group:
                group = self._commit(backend, group)
            if collected_at:
                self._backlog.stored_until[0] = collected_at

    def _commit(self, backend: Backend, group: list[Success]) -> list[Success]:
        """Store ``group`` in one transaction, then its first unstored success alone. Return the rest."""
        wanted = [success for success in group if not success.is_abandoned]
        try:
            with self._working:
                confirmed = backend.try_group([success.write for success in wanted])
        except Exception:  # `_commit_alone` deals with the cause
            logger.exception("cannot store %d results together", len(wanted))
        else:
            for success, is_stored in zip(wanted, confirmed, strict=True):
                success.is_stored = is_stored
        left = [success for success in wanted if not success.is_stored]
        unfinished = set(left)
        self._report([success for success in group if success not in unfinished])
        if left:
            self._commit_alone(backend, left[0])
            self._report(left[:1])
        return left[1:]

    def _commit_alone(self, backend: Backend, success: Success) -> None:
        """Store one success as a pool process would: connect, follow a failover, and wait for the store."""

        def attempt() -> None:
            if not success.is_abandoned:
                with self._working, without_retries():
                    success.is_stored = backend.store_handed_over(success.write)

        try:
            backend.ensure(attempt, ())
        except Exception:
            task_id = success.write.key.removeprefix(backend.task_keyprefix).decode()
            logger.exception(
                "Task %s[%s] is requeued: the result store failed", success.invocation.name, task_id
            )

    def _report(self, successes: list[Success]) -> None:
        if successes:
            self._done.append(successes)
            with contextlib.suppress(BlockingIOError):  # a full pipe wakes the loop anyway
                os.write(self._backlog.pipe[1], b"\0")


def for_node(consumer: _Consumer, batches: Batches) -> Commits | None:
    """Return the `Commits` of a node, or None if its pool processes always store their own results.

    They do if a queue's delivery limit is low, because a crash could then dead-letter finished tasks.
    """
    is_cluster_store = type(consumer.app.backend) is Backend
    return Commits(consumer, batches) if is_cluster_store and FIXED_VARIABLE not in os.environ else None


def _requeue() -> ExceptionInfo:
    try:
        raise Reject("the result was not stored", requeue=True)  # noqa: TRY301 - for its traceback
    except Reject:
        return ExceptionInfo()
