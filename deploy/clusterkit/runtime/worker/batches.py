"""Several short tasks in one job of a prefork pool.

Celery sends a pool process one task, hears that it has begun, hears that it has ended, and sends the next
one: for a task that does nothing this is most of the work. Here the tasks that wait while all processes are
busy go together, as many as are expected to take no longer than ``SPAN``; one that comes while a process is
idle goes at once and alone, so nothing waits for company. What Celery does about a task stays as it is:
each has its own result, stored before its message is acknowledged, its own retries, errors and revokes. Only
the result store's answers are read when all of a batch have ended: none waits for the answer to another.

A batch has a semaphore with a token for each of its tasks, which its process takes before it begins one. When
one turns out long, the main process takes the other tokens, and their tasks run elsewhere. When a process
dies, those that had begun are treated as Celery treats a task whose process died (one whose success is stored
is done, another comes again); the others are run here.
"""

from __future__ import annotations

import math
import time
from collections import deque
from contextlib import nullcontext
from dataclasses import dataclass
from multiprocessing import get_context
from typing import TYPE_CHECKING, Any, Final

from billiard.einfo import ExceptionInfo
from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery import bootsteps, current_app
from celery.app.trace import fast_trace_task
from celery.utils.log import get_logger
from celery.worker.state import active_requests, task_ready

from clusterkit.runtime import results
from clusterkit.runtime.base import profiles
from clusterkit.runtime.worker import resize
from clusterkit.runtime.worker.request import exception_of

if TYPE_CHECKING:
    import logging
    from collections.abc import Iterable, Iterator
    from multiprocessing.synchronize import Semaphore

    from clusterkit.runtime.worker.ahead import Ahead

logger: logging.Logger = get_logger(__name__)

#: Seconds that the tasks of a batch take together, as far as can be told before; and after which a process
#: begins no other task of its batch. Between two batches it waits for about a millisecond: with 0.02 that was
#: after each task of 10 ms, too much at 90 % load (decision 66).
SPAN: Final = 0.05
#: Weight of the newest batch in how long a task of some name takes.
_WEIGHT: Final = 0.3

#: The tokens of batches, by slot: one for each task that has not begun. Pool processes are forked, and share
#: them.
_SLOTS: Final = 256
_tokens: Final[list[Semaphore]] = []

#: Whether a task ended as Celery expects (then what its tracer returned), or what went wrong.
Outcome = tuple[bool, Any]


def run(slot: int, jobs: list[tuple[Any, ...]]) -> tuple[float, list[Outcome]]:
    """Run ``jobs`` in a pool process; return the seconds it took, and the outcomes of those begun."""
    begin = time.monotonic()
    outcomes: list[Outcome] = []
    backend = current_app.backend
    with backend.answered_together() if isinstance(backend, results.Backend) else nullcontext():
        for job in jobs:
            if not _tokens[slot].acquire(block=False):
                break
            try:
                outcomes.append((True, fast_trace_task(*job)))
            except Exception:  # noqa: BLE001 - as billiard does: the worker's main process decides about it
                outcomes.append((False, ExceptionInfo()))
            if time.monotonic() - begin > SPAN:
                break
    return time.monotonic() - begin, outcomes


def _give_tokens(slot: int, number: int) -> None:
    """Let a process begin so many tasks."""
    _take_tokens(slot)  # of one that ended before it had begun all
    for _ in range(number):
        _tokens[slot].release()


def _take_tokens(slot: int) -> int:
    """Have no other task of a batch begin; return how many had not."""
    taken = 0
    while _tokens[slot].acquire(block=False):
        taken += 1
    return taken


@dataclass(eq=False)
class Batch:
    """Tasks that a pool process has, or is about to get."""

    slot: int
    requests: list[Any]
    since: float = math.inf
    """When the process took them, by the monotonic clock."""

    def take_back(self) -> list[Any]:
        """Have the process begin no other of the tasks, and take those out that it had not; return them."""
        begun = len(self.requests) - _take_tokens(self.slot)
        others = self.requests[begun:]
        del self.requests[begun:]
        return others


class Batches:
    """The tasks that a prefork worker's ``consumer`` has taken, on their way into its pool.

    ``most`` is how many tasks go together at most; ``ahead`` decides how many are taken, unless the inventory
    does. All is done in the main process's only thread, and made before the pool has processes.
    """

    def __init__(self, consumer: Any, most: int, ahead: Ahead | None = None) -> None:
        if not _tokens:
            _tokens.extend(get_context("fork").Semaphore(0) for _ in range(_SLOTS))
        self._consumer = consumer
        self._most = most
        self._most_wait = profiles.most_wait()
        self._ahead = ahead
        #: The requests that wait for a process, in their order.
        self.waiting: deque[Any] = ahead.waiting if ahead else deque()
        #: How many slots of the pool were asked for and not yet given.
        self._asked = 0
        #: Slots of tokens that no batch has. The one that was given back first is taken first: a process that
        #: is killed for its time limit may take one a moment longer.
        self._free = deque(range(_SLOTS))
        #: Task's name -> seconds one takes, as measured.
        self._seconds: dict[str, float] = {}
        #: By the number of its job in the pool.
        self._running: dict[Any, Batch] = {}
        #: When a process last got something to do, and whether `_watch` will be called.
        self._sent = time.monotonic()
        self._watches = False

    def take(self, request: Any) -> None:
        """Have ``request`` run as soon as a process is idle."""
        self.waiting.append(request)
        self._ask()
        if self.waiting:
            self._watch_soon()

    def forget(self) -> None:
        """Forget what waits: the connection that brought it is lost, and slots are counted anew."""
        self.waiting.clear()
        self._asked = 0

    def withdraw(self) -> None:
        """Have processes begin no other task of their batches: the broker gives them to others."""
        for batch in self._running.values():
            batch.take_back()

    def requests(self) -> Iterator[Any]:
        """Yield the tasks that wait for a process, and those that have one."""
        yield from self.waiting
        for batch in self._running.values():
            yield from batch.requests

    def of(self, job: Any) -> list[Any]:
        """Return the tasks that the pool's ``job`` consists of; none if it is no batch."""
        return self._running[job].requests if job in self._running else []

    def _ask(self) -> None:
        slots = self._consumer.controller.semaphore
        while self._asked < min(len(self.waiting), slots.initial_value):
            self._asked += 1
            slots.acquire(self._begin)

    def _begin(self) -> None:
        """Send the next batch; the pool has a free slot."""
        self._asked = max(self._asked - 1, 0)
        if not self._free:
            self._reclaim()
        batch = self._next_batch()
        if not batch:
            self._consumer.controller.semaphore.release()
        else:
            self._sent = time.monotonic()
            if self._goes_alone(batch[0]):
                self._consumer.controller._process_task(batch[0])  # noqa: SLF001 - what Celery would have called
            else:
                self._send(batch)
        self._ask()

    def _reclaim(self) -> None:
        """Take back the slots of batches that the pool forgot, as it does when a connection is lost."""
        for job in self._running.keys() - self._consumer.pool._pool._cache.keys():  # noqa: SLF001
            self._free.append(self._running.pop(job).slot)

    def _next_batch(self) -> list[Any]:
        """Take from those that wait what goes into the pool together."""
        batch: list[Any] = []
        # No more than its share: the processes that are busy now may be idle long before this one is.
        share = math.ceil(len(self.waiting) / max(self._consumer.controller.semaphore.initial_value, 1))
        most = min(self._most, share)
        seconds, limit = 0.0, None
        while self.waiting and len(batch) < max(most, 1):
            request = self.waiting[0]
            seconds += self._seconds.get(request.type, math.inf)
            if batch and (seconds > SPAN or self._goes_alone(request) or self._limit_of(request) != limit):
                break
            self.waiting.popleft()
            if request.revoked():
                continue
            batch.append(request)
            limit = self._limit_of(request)
            if self._goes_alone(request):
                break
        return batch

    def _goes_alone(self, request: Any) -> bool:
        """Whether ``request`` has limits that count from its begin, is acknowledged then, or is not run now.

        All go alone while no slot is free, which takes more processes than there are slots.
        """
        pool = self._consumer.pool._pool  # noqa: SLF001 - billiard's, below Celery's
        if getattr(request, "goes_alone", False):  # `rates` publishes it again
            return True
        limited = any(request.time_limits) or request.task.soft_time_limit or pool.soft_timeout
        return bool(limited or not request.task.acks_late or not self._free)

    def _limit_of(self, request: Any) -> float | None:
        limit: float | None = request.task.time_limit or self._consumer.pool._pool.timeout  # noqa: SLF001
        return limit

    def _send(self, requests: list[Any]) -> None:
        job: Any = None
        batch, begin = Batch(self._free.popleft(), requests), time.monotonic()
        _give_tokens(batch.slot, len(requests))
        limit = self._limit_of(requests[0])

        def accepted(pid: int, time_accepted: float) -> None:
            batch.since = time.monotonic()
            for request in requests:
                self._consumer.guard.logged(request.on_accepted)(pid, time_accepted)
            if len(requests) > 1:
                self._watch_soon()

        def over() -> None:
            if self._running.pop(job, None):
                self._free.append(batch.slot)
            if not self.waiting:  # the broker may be to send more, and a process would wait for the timer
                resize.fit_prefetch(self._consumer)

        def ended(result: tuple[float, list[Outcome]]) -> None:
            over()
            self._ended(requests, *result)

        def died(why: ExceptionInfo) -> None:
            begun = len(requests) - _take_tokens(batch.slot)
            over()
            logger.warning(
                "%d of %d tasks in a process had begun when it ended after %.3f s: %r",
                begun,
                len(requests),
                time.monotonic() - begin,
                exception_of(why),
            )
            self._died(requests, begun, why)

        result = self._consumer.pool.apply_async(
            run,
            args=(
                batch.slot,
                [
                    (
                        each.type,
                        each.id,
                        each.request_dict,
                        each._payload,  # noqa: SLF001 - decoded: the process need not do it again
                        None,
                        None,
                    )
                    for each in requests
                ],
            ),
            accept_callback=accepted,
            callback=ended,
            error_callback=died,
            # No task begins after SPAN, so that the last one has its whole limit.
            timeout=limit and limit + SPAN,
            correlation_id=requests[0].id,
        )
        if result is None:  # the pool is closed, and the messages go back with the connection
            self._free.append(batch.slot)
        else:
            job = result._job  # noqa: SLF001
            self._running[job] = batch

    def _watch_soon(self) -> None:
        if not self._watches:
            self._watches = True
            self._consumer.timer.call_after(self._most_wait, self._watch)

    def _watch(self) -> None:
        """Have nothing wait for longer than a moment behind tasks that turned out long."""
        self._watches = False
        latest = time.monotonic() - self._most_wait
        # As they are now: while the worker stops, this is called by a thread beside the one that ends them.
        for batch in [each for each in tuple(self._running.values()) if each.since < latest]:
            if others := batch.take_back():
                self._again(others)
        if self.waiting and self._sent < latest and self._ahead:
            # Not here: the hub keeps what a timer raises to itself, and a channel that the broker closes
            # meanwhile would stay without consumers. And what processes reported by now is read before.
            self._consumer.call_soon(self._give_back)
        if self.waiting or any(len(batch.requests) > 1 for batch in tuple(self._running.values())):
            self._watch_soon()

    def _give_back(self) -> None:
        if self.waiting and self._sent < time.monotonic() - self._most_wait and self._ahead:
            self._ahead.give_back()

    def _ended(self, batch: list[Any], seconds: float, outcomes: list[Outcome]) -> None:
        if self._ahead:
            self._ahead.ran(len(outcomes), seconds)
        for request in batch[: len(outcomes)]:
            before = self._seconds.get(request.type)
            now = seconds / len(outcomes)
            self._seconds[request.type] = now if before is None else before + _WEIGHT * (now - before)
        for request, (traced, outcome) in zip(batch, outcomes, strict=False):
            self._tell(request, outcome, traced=traced)
        self._again(batch[len(outcomes) :])

    def _died(self, batch: list[Any], begun: int, why: ExceptionInfo) -> None:
        """Treat the first ``begun`` as lost; all when none had begun, so that no crash repeats for ever."""
        begun = begun or len(batch)
        over_limit = isinstance(exception_of(why), TimeLimitExceeded)
        for number, request in enumerate(batch[:begun], 1):
            if over_limit and number == begun:
                self._tell(request, why, traced=False)
                request.on_timeout(False, self._limit_of(request))  # noqa: FBT003 - Celery's signature
            else:
                self._tell(request, _lost(why), traced=False)
        self._again(batch[begun:])

    def _tell(self, request: Any, outcome: Any, *, traced: bool) -> None:
        """Let ``request`` do what Celery does at its end; trouble with one keeps no other from it."""
        if not _is_over(request):
            end = request.on_success if traced else request.on_failure
            self._consumer.guard.kept(request, end)(outcome)

    def _again(self, requests: Iterable[Any]) -> None:
        """Have ``requests`` wait again: their process has not begun them."""
        for request in reversed([each for each in requests if not _is_over(each)]):
            active_requests.discard(request)
            request.time_start = request.worker_pid = None
            if self._consumer.blueprint.state != bootsteps.RUN:
                request.reject(requeue=True)
                task_ready(request)
            else:
                self.waiting.appendleft(request)
        self._ask()


def _is_over(request: Any) -> bool:
    """Whether ``request`` was revoked, or cancelled for its message is delivered again."""
    return bool(request.acknowledged or request._already_cancelled or request._already_revoked)  # noqa: SLF001


def _lost(why: ExceptionInfo) -> ExceptionInfo:
    """Return ``why`` as the loss of a process, whatever ended it: the task itself was not meant."""
    if isinstance(exception_of(why), WorkerLostError):
        return why
    try:
        raise WorkerLostError(f"the process was ended: {exception_of(why)!r}")  # noqa: TRY301 - for its traceback
    except WorkerLostError:
        return ExceptionInfo()
