"""Run several short tasks in one job of the prefork pool.

Celery sends a pool process one task at a time and waits for two replies, and that overhead dominates a short
task. While all processes are busy, this module collects the waiting tasks into batches. A batch is sized to
run for about 50 ms. A task that finds an idle process is sent at once. `batch_job` is the process's side.

The main process can stop a batch at any time, so that users do not notice batching. Before a pool process
starts the next task, it records the previous outcome in shared memory (`runs.Progress`) and takes a token
from a semaphore. To stop a batch, the main process takes the remaining tokens, reports the finished tasks,
marks the running task as active and queues the rest again. The job is then an ordinary Celery job with one
task. A batch is stopped when a task runs long, before every control command, and when the job finishes, its
process dies, the connection is lost or the worker shuts down.

A task waits and runs as an `Invocation`, whose ``Request`` the fast path builds only on demand. While other
tasks wait, its `Record` may include its unstored result, which `settle.commits` then stores.

Batches change only the schedule, to one that stock Celery could have with more processes. Each process runs
its tasks in the order of their arrival, and a process that becomes idle takes the oldest unstarted task. So a
task that waits for an earlier one cannot block it.

With a flag instead of tokens, a task could be both started and reassigned. If a process stored its results
after its batch, it would wait for the disk, and a long task would delay them. A broker connection in each
pool process is no faster, and a task could block its heartbeats.
"""

from __future__ import annotations

import functools
import math
import time
from collections import Counter, deque
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Protocol

from celery import bootsteps
from celery.utils.log import get_logger

from clusterkit.runtime.compat.amqp.prefetch import TaskConsumer
from clusterkit.runtime.compat.worker import prefork, task_log
from clusterkit.runtime.compat.worker.request import (
    terminates_on_start,
    was_cancelled,
    was_revoked,
)
from clusterkit.runtime.core.config import profiles
from clusterkit.runtime.worker import records
from clusterkit.runtime.worker.execute import batch_job, fast_path, runs
from clusterkit.runtime.worker.invocation import Invocation
from clusterkit.runtime.worker.node import resize
from clusterkit.runtime.worker.protocols import Settling
from clusterkit.runtime.worker.records import Outcome, ParsedJob, Record, Start
from clusterkit.runtime.worker.settle import commits, requeue

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from clusterkit.runtime.compat.amqp.wire import Delivery
    from clusterkit.runtime.worker.execute.batch_job import Aggregate
    from clusterkit.runtime.worker.execute.error_boundary import ErrorBoundary
    from clusterkit.runtime.worker.execute.fast_path import FastPath, Totals
    from clusterkit.runtime.worker.node.adaptive_prefetch import Sample

logger = get_logger(__name__)

#: A task takes the fast path if the busy pool would finish one every so many seconds, or more often. At lower
#: rates the main process has time to parse the messages while tasks run, which starts them sooner: with two
#: processes and tasks of 10 ms, the pool's capacity was 2.5 % higher.
FAST_PATH_INTERVAL = 0.002
#: Weight of the newest measurement in a task's expected duration.
_WEIGHT: Final = 0.3
#: Batches that can run at once. Further processes get one task at a time.
_MAX_BATCHES: Final = 256
#: Seconds that a task may wait before its arrival is logged and reported to Flower.
_MAX_UNREPORTED: Final = 0.5


def _job_of(invocation: Invocation) -> tuple[Any, ...]:
    if invocation.delivery:
        return fast_path.job_of(invocation.delivery)
    request = invocation.request
    # As in Celery, the process decodes the body again: the app may have changed the request's arguments.
    body = request.body, request.content_type, request.content_encoding
    return ParsedJob(request.type, request.id, request.request_dict, *body)


@dataclass(eq=False)
class Batch:
    """A group of tasks that is sent to one prefork process as a single job."""

    slot: int | None
    """Index of its `Progress`, which the process writes to until the job finishes; None for a single task."""
    unfinished: list[Invocation]
    """The tasks that are not known to have finished, in order."""
    finished: list[Invocation] = field(default_factory=list)
    """The tasks that have finished and are not settled yet. Their records are in the `Progress`."""
    settled: list[str] = field(default_factory=list)
    """The names of the settled tasks."""
    since: float = math.inf
    """When a process accepted the job, on the monotonic clock."""
    start: Start | None = None
    """The start of the `current` task, once it has started."""

    @property
    def current(self) -> Invocation:
        """The earliest task that is not known to have finished."""
        return self.unfinished[0]

    @property
    def hides_running_task(self) -> bool:
        """Whether `celery.worker.state` may fail to show which task of this batch is running.

        That happens if the batch has several tasks, or if the main process has not decoded its only message.
        """
        return len(self.unfinished) > 1 or bool(self.current.delivery)


class _Consumer(requeue.Backlog, Settling, Protocol):
    boundary: ErrorBoundary
    fast_path: FastPath
    event_dispatcher: Any
    settle_unparsed: Callable[[list[Delivery], Totals], bool]

    def is_stopping(self) -> bool: ...


class Batches:
    """Sends prefetched tasks to the prefork pool, up to ``max_size`` tasks per pool job, to cut overhead.

    The run times of finished tasks are added to ``sample``. ``on_stall`` is called when tasks are waiting,
    but none was sent to the pool for longer than the `max_wait` setting.

    Create this object before the pool forks, and use it only in the main thread.
    """

    def __init__(
        self,
        consumer: _Consumer,
        max_size: int,
        sample: Sample | None = None,
        on_stall: Callable[[], None] | None = None,
    ) -> None:
        if not batch_job.progress:
            batch_job.progress.extend(runs.Progress() for _ in range(_MAX_BATCHES))
        self._consumer, self._waiting = consumer, consumer.waiting
        self._max_size, self._max_wait = max_size, profiles.max_wait()
        self._sample, self._on_stall = sample, on_stall
        #: Slots of the pool that were requested and not granted yet.
        self._requested = 0
        #: Unused indexes into `batch_job.progress`. A failed job's index is reused last: a process that
        #: exceeded its time limit is killed only after its job has finished.
        self._free = deque(range(_MAX_BATCHES))
        #: Task name -> expected duration in seconds.
        self._seconds: dict[str, float] = {}
        #: Job id -> batch.
        self._running: dict[Any, Batch] = {}
        #: When the last job was sent, and whether a call of `_watch` is scheduled.
        self._sent = time.monotonic()
        self._watching = False
        self.commits = commits.for_node(consumer, self)

    def short_task(self, name: str) -> Any:
        """Return the Celery task ``name`` if it is short and can use the fast path, otherwise None.

        On the fast path, the worker's main process saves CPU time by passing a message to a pool process
        without decoding it. Whether a task is short is judged by the duration of its earlier runs.
        """
        is_running = self._consumer.blueprint.state == bootsteps.RUN and not self._consumer.is_stopping()
        longest = min(batch_job.SPAN, FAST_PATH_INTERVAL * self._consumer.controller.concurrency)
        is_short = self._seconds.get(name, math.inf) <= longest
        return self._consumer.fast_path[name] if is_running and is_short else None

    def submit(self, request: Any) -> None:
        """Run the task of ``request`` as soon as a pool process is idle."""
        self._enqueue([Invocation(request)])

    def submit_unparsed(self, *deliveries: Delivery) -> None:
        """Run the tasks of ``deliveries`` on the fast path, as soon as a pool process is idle."""
        self._enqueue([Invocation(None, delivery) for delivery in deliveries])

    def _enqueue(self, invocations: list[Invocation]) -> None:
        self._waiting.extend(invocations)
        self._request_slots()
        if self._waiting:
            self._watch_soon()

    def synchronize(self) -> None:
        """End each batch at its current task, so that `celery.worker.state` shows which tasks are running."""
        # Returning unstarted tasks can start a new batch in an idle process.
        while unsettled := [each for each in self._running.values() if each.finished or each.unfinished[1:]]:
            for batch in unsettled:
                self._put_back(self._stop(batch))
        for batch in tuple(self._running.values()):
            self._parse_running(batch)
        if self.commits:
            self.commits.synchronize()
        self.parse_waiting()

    def collect(self) -> None:
        """Settle the finished tasks of the running batches, or store their results. The batches go on."""
        for batch in tuple(self._running.values()):
            if batch.slot is None or not batch.unfinished[1:]:
                continue
            if count := batch_job.progress[batch.slot].collect():
                batch.finished, batch.unfinished = batch.unfinished[:count], batch.unfinished[count:]
                self._report_finished(batch)

    def parse_waiting(self) -> None:
        """Build the ``Request`` of each waiting task, or pass its message to Celery's usual handler."""
        parsed, declined = self._parse_all(self._waiting)
        self._waiting.clear()
        self._waiting.extend(parsed)
        for delivery in declined:
            delivery.dispatch()

    def _parse_all(self, unstarted: Iterable[Invocation]) -> tuple[list[Invocation], list[Delivery]]:
        """Build the requests of ``unstarted``. Return the tasks that have one, and the others' messages."""
        invocations = tuple(unstarted)
        parsed = [invocation for invocation in invocations if self._parse(invocation) is not None]
        return parsed, [invocation.delivery for invocation in invocations if invocation.delivery]

    def _parse(self, invocation: Invocation) -> Any:
        """Return the request of ``invocation``, or None if its message needs Celery's usual handler."""
        return invocation.parse(self._consumer.fast_path.request_of)

    def _parse_running(self, batch: Batch) -> None:
        self._start(self._parse(batch.current), batch.start)

    def withdraw(self) -> None:
        """Forget the prefetched tasks that have not started, including those already sent to a pool process.

        Running tasks continue. The forgotten tasks were not acknowledged, so the broker will redeliver them.
        """
        for batch in tuple(self._running.values()):
            self._waiting.extend(self._stop(batch))
            self._parse_running(batch)
        self._parse_all(self._waiting)  # a warm shutdown requeues the reserved requests
        self._waiting.clear()
        if self.commits:
            self.commits.synchronize()
        self._requested = 0

    def invocations(self) -> Iterator[Invocation]:
        """Yield each task that is not settled."""
        yield from self._waiting
        if self.commits:
            yield from (success.invocation for success in tuple(self.commits.pending))
        for batch in self._running.values():
            yield from batch.unfinished

    def invocations_of(self, job: int) -> list[Invocation]:
        """Return the unfinished tasks of the batch with the pool job id ``job``, or [] for an unknown id."""
        return self._running[job].unfinished if job in self._running else []

    def _request_slots(self) -> None:
        slots = self._consumer.controller.semaphore
        while self._requested < min(len(self._waiting), slots.initial_value):
            self._requested += 1
            slots.acquire(self._send_next)

    def _send_next(self) -> None:
        self._requested = max(self._requested - 1, 0)
        if not self._free:  # the pool forgets unaccepted jobs when the connection is lost
            for job in self._running.keys() - prefork.jobs(self._consumer.pool).keys():
                self._release(self._running.pop(job))
        if not (batch := self._next_batch()):
            self._consumer.controller.semaphore.release()
        else:
            self._sent = time.monotonic()
            if (request := batch[0].request) is not None and self._needs_own_job(request):
                self._consumer.boundary.process(request)
            else:
                self._send(batch)
        self._request_slots()

    def _hands_over(self, invocations: list[Invocation]) -> bool | None:
        """Return whether the main process stores the successes of a job, or None if it never does.

        That saves time only if the pool process has another task to run meanwhile.
        """
        # With one process, an app can assume that a result is stored once the next task has started.
        if not self.commits or self._consumer.controller.semaphore.initial_value == 1:
            return None
        self.commits.listen()
        return bool(self._waiting or invocations[1:]) and not self.commits.is_late

    def _next_batch(self) -> list[Invocation]:
        batch: list[Invocation] = []
        # No more than a fair share: the busy processes may become idle long before this one does.
        share = math.ceil(len(self._waiting) / max(self._consumer.controller.semaphore.initial_value, 1))
        size = max(min(self._max_size, share), 1) if self._free else 1
        waiting, default_limit = self._waiting, prefork.inner(self._consumer.pool).timeout
        seconds, expected, task, limit, batch_limit = 0.0, 0.0, None, None, None
        while waiting and len(batch) < size:
            invocation = waiting[0]
            if invocation.task is not task:
                task = invocation.task
                expected = self._seconds.get(invocation.name, math.inf)
                limit = task.time_limit or default_limit
            seconds += expected
            request = invocation.request
            is_parsed = request is not None
            # A redelivered task may have crashed a whole node, and would interrupt its whole batch again.
            alone = is_parsed and (request.delivery_info["redelivered"] or self._needs_own_job(request))
            if batch and (alone or seconds > batch_job.SPAN or limit != batch_limit):
                break
            waiting.popleft()
            if is_parsed and request.revoked():
                continue
            batch.append(invocation)
            batch_limit = limit
            if alone:
                break
        return batch

    def _needs_own_job(self, request: Any) -> bool:
        return bool(
            getattr(request, "awaits_admission", False)  # a custom Strategy may build any request
            or any(request.time_limits)
            or request.task.soft_time_limit
            or prefork.inner(self._consumer.pool).soft_timeout
            or not request.task.acks_late
            or terminates_on_start(request)
        )

    def _send(self, invocations: list[Invocation]) -> None:
        job: Any = None
        batch = Batch(self._free.popleft() if len(invocations) > 1 else None, invocations)
        limit = batch.current.task.time_limit or prefork.inner(self._consumer.pool).timeout
        if batch.slot is not None:
            batch_job.progress[batch.slot].open(len(invocations))

        def accepted(pid: int, time_accepted: float) -> None:
            batch.since = time.monotonic()
            batch.start = batch.start or Start(pid, time_accepted)
            self._start(batch.current.request, batch.start)
            if batch.hides_running_task:
                self._watch_soon()

        def conclude() -> int:
            # Settle later, in `finish`, when the next batch is queued: this order measured faster.
            self._put_back(self._cut(batch))
            return len(batch.settled) + len(batch.finished) + 1

        def finish(outcome: Outcome, last: Record | None = None, aggregate: Aggregate | None = None) -> None:
            self._put_back(self._stop(batch, aggregate))
            self._running.pop(job, None)
            self._release(batch, at_once=not outcome.has_raised)
            if last:
                self._finish([batch.current], [last])
            else:
                self._settle(batch.current, batch.start, outcome)
            self._fit_prefetch()

        def returned(result: batch_job.Result) -> None:
            finish(result.last.outcome, result.last, result.aggregate)
            self._record_duration([*batch.settled, batch.current.name], result.duration, result.store_wait)

        shared = None
        if deliveries := [invocation.delivery for invocation in invocations if invocation.delivery]:
            accept, events = self._consumer.task_consumer.accept, self._consumer.event_dispatcher
            shared = fast_path.shared_state(accept, events, deliveries, len(invocations))
        result = self._consumer.boundary.apply_unguarded(
            batch_job.run,
            args=(batch.slot, [*map(_job_of, invocations)], shared, self._hands_over(invocations)),
            accept_callback=accepted,
            callback=returned,
            error_callback=lambda error: finish(Outcome(error, has_raised=True)),
            timeout_callback=functools.partial(self._timed_out, batch, limit),
            # No task starts after SPAN, so the last one gets its full time limit.
            timeout=limit + batch_job.SPAN if limit and len(invocations) > 1 else limit,
            correlation_id=invocations[0].id,
        )
        if result is None:  # the pool is closed; the broker requeues the messages when the connection closes
            self._release(batch)
        else:
            job = prefork.track_job(result, conclude)
            self._running[job] = batch
            prefork.write_jobs(self._consumer.pool, self._consumer.hub)

    def _timed_out(self, batch: Batch, limit: float, *, soft: bool, **_: Any) -> None:
        self._put_back(self._stop(batch))
        self._parse_running(batch)
        if not batch.hides_running_task:
            request = batch.current.request
            self._notify(request, request.on_timeout, soft, limit)

    def _release(self, batch: Batch, *, at_once: bool = False) -> None:
        if batch.slot is not None:
            (self._free.appendleft if at_once else self._free.append)(batch.slot)
            batch.slot = None

    def _cut(self, batch: Batch) -> list[Invocation]:
        """End ``batch`` at its running task, and return the tasks that have not started."""
        if batch.slot is None or len(batch.unfinished) == 1:
            return []
        # Shorten it first: a cold shutdown's signal handler can re-enter here, and tokens are counted once.
        invocations, batch.unfinished = batch.unfinished, batch.unfinished[:1]
        count = batch_job.progress[batch.slot].stop()
        batch.finished = invocations[:count]
        batch.unfinished = [invocations[count]]
        return invocations[count + 1 :]

    def _stop(self, batch: Batch, aggregate: Aggregate | None = None) -> list[Invocation]:
        """Do what `_cut` does, and also settle the finished tasks."""
        unstarted = self._cut(batch)
        self._report_finished(batch, aggregate)
        return unstarted

    def _report_finished(self, batch: Batch, aggregate: Aggregate | None = None) -> None:
        finished, batch.finished = batch.finished, []
        if not finished or batch.slot is None:
            return
        is_whole = not batch.settled  # otherwise the aggregate includes tasks that are settled already
        batch.settled += [invocation.name for invocation in finished]
        if aggregate and is_whole and self._settle_unparsed(finished, aggregate.totals):
            task_log.write([aggregate.lines])
            batch.start = aggregate.next_start
        else:
            journal = batch_job.progress[batch.slot].records(len(finished))
            reported = [records.unpacked(*values) for values in journal]
            self._finish(finished, reported)
            batch.start = Start(reported[-1].pid, reported[-1].ended)
        self._start(batch.current.request, batch.start)

    def _finish(self, invocations: list[Invocation], reported: list[Record]) -> None:
        """Settle the finished ``invocations``, except those whose results must be stored first."""
        task_log.write([line for record in reported if not record.write for line in record.lines])
        unstored = []
        for invocation, record in zip(invocations, reported, strict=True):
            start, outcome, write = Start(record.pid, record.started), record.outcome, record.write
            if write:
                success = commits.Success(invocation, start, record.ended, outcome, record.lines, write)
                unstored.append(success)
            else:
                self._settle(invocation, start, outcome)
        if unstored and self.commits:
            self.commits.add(unstored)

    def settle_stored(self, successes: list[commits.Success]) -> None:
        """Settle the messages of ``successes`` after their commit."""
        task_log.write([line for success in successes for line in success.lines])
        unparsed = {
            success.invocation: success.outcome.summary
            for success in successes
            if success.invocation.delivery and success.outcome.summary
        }
        is_bulk = unparsed and self._settle_unparsed(unparsed, fast_path.total([*unparsed.values()]))
        for success in successes:
            if not (is_bulk and success.invocation in unparsed):
                self._settle(success.invocation, success.start, success.outcome)
        if self._consumer.blueprint.state == bootsteps.RUN:
            self._fit_prefetch()
        if self._sample:
            self._sample.add_wait(time.monotonic() - successes[-1].since)

    def show(self, success: commits.Success) -> None:
        """Make the task of a late ``success`` count as running."""
        if (request := self._parse(success.invocation)) is not None:
            request.has_returned = True
            self._start(request, success.start)

    def _fit_prefetch(self) -> None:
        tasks = self._consumer.task_consumer
        if not self._waiting and isinstance(tasks, TaskConsumer) and not tasks.fits:
            resize.update_prefetch_soon(self._consumer)  # or the process would idle until the timer fires

    def _start(self, request: Any, start: Start | None) -> None:
        """Report the start of a task, once, if it has started and has a ``request``."""
        if start and request is not None and request.time_start is None:
            try:
                request.on_accepted(start.pid, start.time)
            except Exception:
                logger.exception("cannot report the start of task %s[%s]", request.name, request.id)

    def _settle_unparsed(self, invocations: Collection[Invocation], totals: Totals) -> bool:
        """Acknowledge successes in bulk. Return False, and do nothing, if each needs its request."""
        deliveries = [invocation.delivery for invocation in invocations if invocation.delivery]
        return len(deliveries) == len(invocations) and self._consumer.settle_unparsed(deliveries, totals)

    def _settle(self, invocation: Invocation, start: Start | None, outcome: Outcome) -> None:
        """Report a task's outcome, and acknowledge or reject its message."""
        value, summary = outcome.value, outcome.summary
        if summary:
            if invocation.delivery and self._settle_unparsed([invocation], fast_path.total([summary])):
                return
            value = runs.unpacked(*value)
        # Without a value, the pool process has declined the message.
        request = invocation.request if value is None else self._parse(invocation)
        if invocation.delivery:
            invocation.delivery.dispatch()
        elif value is None:
            requeue.requeue(self._consumer, [request])
        else:
            self._start(request, start)
            # Skip a task that was terminated, or cancelled because the broker redelivers its message.
            is_settled = request.acknowledged and not request.is_orphan
            if not (is_settled or was_cancelled(request) or was_revoked(request)):
                self._notify(request, request.on_failure if outcome.has_raised else request.on_success, value)

    def _notify(self, request: Any, callback: Callable[..., Any], *args: Any) -> None:
        try:
            self._consumer.settle(request, callback, *args)
        except self._consumer.boundary.connection_errors as error:  # the read loop sees it too
            logger.warning("cannot settle task %s[%s]: %r", request.name, request.id, error)

    def _put_back(self, unstarted: list[Invocation]) -> None:
        """Queue the tasks of a stopped batch again in their original order, or requeue them at a stop."""
        if self._consumer.blueprint.state != bootsteps.RUN:
            parsed, _ = self._parse_all(unstarted)
            requeue.requeue(self._consumer, [invocation.request for invocation in parsed])
        elif unstarted:
            last, unstarted = unstarted[-1].delivery_tag, [*unstarted]
            while self._waiting and self._waiting[0].delivery_tag < last:  # from another batch
                unstarted.append(self._waiting.popleft())
            self._waiting.extendleft(sorted(unstarted, key=attrgetter("delivery_tag"), reverse=True))
            self._request_slots()
            self._watch_soon()

    def _record_duration(self, names: list[str], seconds: float, waited: float) -> None:
        if self._sample:
            self._sample.add_wait(waited)
            self._sample.add(len(names), seconds)
        mean = seconds / len(names)
        for name, count in Counter(names).items():
            self._seconds[name] = mean + (1 - _WEIGHT) ** count * (self._seconds.get(name, mean) - mean)

    def _watch_soon(self) -> None:
        if not self._watching:
            self._watching = True
            self._consumer.timer.call_after(self._max_wait, self._watch)

    def _watch(self) -> None:
        """Stop each batch that has run for too long, so that other processes can run its remaining tasks."""
        self._watching = False
        if self._consumer.blueprint.state != bootsteps.RUN:  # during shutdown another thread fires timers
            return
        latest = time.monotonic() - self._max_wait
        for batch in [each for each in self._running.values() if each.since < latest]:
            self._put_back(self._stop(batch))
            self._parse_running(batch)
        oldest = next((each.delivery.arrived for each in self._waiting if each.delivery), math.inf)
        if oldest < time.monotonic() - _MAX_UNREPORTED:
            self.parse_waiting()
        if self._waiting and self._sent < latest and self._on_stall:
            # In the loop, not in this timer: the hub swallows a timer's errors, so a channel that the broker
            # closes meanwhile would stay without consumers. The loop also reads pending results first.
            self._consumer.call_soon(self._report_stall)
        if self._waiting or any(batch.hides_running_task for batch in self._running.values()):
            self._watch_soon()

    def _report_stall(self) -> None:
        if self._waiting and self._sent < time.monotonic() - self._max_wait and self._on_stall:
            self._on_stall()
