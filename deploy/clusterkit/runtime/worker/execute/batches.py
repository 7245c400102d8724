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

A task waits and runs either as Celery's ``Request`` or as an unparsed `Delivery` (see `fast_path`). While
other tasks wait, its record may include its unstored result, which `settle.commits` then stores.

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
from typing import TYPE_CHECKING, Any, Final, Protocol

from celery import bootsteps
from celery.utils.log import get_logger

from clusterkit.runtime.compat.amqp.prefetch import TaskConsumer
from clusterkit.runtime.compat.amqp.wire import Delivery
from clusterkit.runtime.compat.worker import prefork, task_log
from clusterkit.runtime.compat.worker.request import (
    terminates_on_start,
    was_cancelled,
    was_revoked,
)
from clusterkit.runtime.core.config import profiles
from clusterkit.runtime.worker.execute import batch_job, fast_path, runs
from clusterkit.runtime.worker.node import resize
from clusterkit.runtime.worker.protocols import Settling
from clusterkit.runtime.worker.settle import commits, requeue

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from clusterkit.runtime.worker.execute.batch_job import Digest, Outcome, Record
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


def _job_of(request: Any) -> tuple[Any, ...]:
    if type(request) is Delivery:
        return fast_path.job_of(request)
    # As in Celery, the process decodes the body again: the app may have changed the request's arguments.
    body = request.body, request.content_type, request.content_encoding
    return request.type, request.id, request.request_dict, *body


def _arrival(request: Any) -> int:
    return int((request if type(request) is Delivery else request.message).delivery_tag)


@dataclass(eq=False)
class Batch:
    """A group of tasks that is sent to one prefork process as a single job."""

    slot: int | None
    """Index of its `Progress`, which the process writes to until the job finishes; None for a single task."""
    requests: list[Any]
    """The tasks that are not known to have finished, in order."""
    finished: list[Any] = field(default_factory=list)
    """The tasks that have finished and are not settled yet. Their records are in the `Progress`."""
    settled: list[str] = field(default_factory=list)
    """The names of the settled tasks."""
    since: float = math.inf
    """When a process accepted the job, on the monotonic clock."""
    start: tuple[int, float] | None = None
    """The process id and the start time of the first of ``requests``, once that task has started."""

    @property
    def is_opaque(self) -> bool:
        """Whether `celery.worker.state` may fail to show which task of this batch is running.

        That happens if the batch has several tasks, or if the main process has not decoded its only message.
        """
        return len(self.requests) > 1 or type(self.requests[0]) is Delivery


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
        #: Unused indexes into `batch_job.progress`. That of a failed job is reused last: a process that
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

    def submit(self, *requests: Any) -> None:
        """Run each task (a ``Request`` or an unparsed message) as soon as a pool process is idle."""
        self._waiting.extend(requests)
        self._request_slots()
        if self._waiting:
            self._watch_soon()

    def synchronize(self) -> None:
        """End each batch at its current task, so that `celery.worker.state` shows which tasks are running."""
        # Returning unstarted tasks can start a new batch in an idle process.
        while unsettled := [each for each in self._running.values() if each.finished or each.requests[1:]]:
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
            if batch.slot is None or not batch.requests[1:]:
                continue
            if count := batch_job.progress[batch.slot].collect():
                batch.finished, batch.requests = batch.requests[:count], batch.requests[count:]
                self._report_finished(batch)

    def parse_waiting(self) -> None:
        """Parse each raw message (`Delivery`) that waits for a pool process into a Celery ``Request``."""
        requests, declined = self._parse(self._waiting)
        self._waiting.clear()
        self._waiting.extend(requests)
        for delivery in declined:
            delivery.dispatch()

    def _parse(self, unstarted: Iterable[Any]) -> tuple[list[Any], list[Delivery]]:
        """Convert the undecoded messages among the tasks ``unstarted`` into Celery ``Request`` objects.

        Return (all requests, the messages that could not be converted and need Celery's usual handler).
        """
        requests = [self._parsed(each) for each in tuple(unstarted)]
        declined = [each for each in requests if type(each) is Delivery]
        return [each for each in requests if type(each) is not Delivery], declined

    def _parsed(self, request: Any) -> Any:
        if type(request) is Delivery:
            return self._consumer.fast_path.request_of(request) or request
        return request

    def _parse_running(self, batch: Batch) -> None:
        batch.requests[0] = self._parsed(batch.requests[0])
        self._start(batch.requests[0], batch.start)

    def withdraw(self) -> None:
        """Forget the prefetched tasks that have not started, including those already sent to a pool process.

        Running tasks continue. The forgotten tasks were not acknowledged, so the broker will redeliver them.
        """
        for batch in tuple(self._running.values()):
            self._waiting.extend(self._stop(batch))
            self._parse_running(batch)
        self._parse(self._waiting)  # a warm shutdown requeues the reserved requests
        self._waiting.clear()
        if self.commits:
            self.commits.synchronize()
        self._requested = 0

    def requests(self) -> Iterator[Any]:
        """Yield each task that is not settled, as a `Request` or a raw `Delivery`."""
        yield from self._waiting
        if self.commits:
            yield from (success.request for success in tuple(self.commits.pending))
        for batch in self._running.values():
            yield from batch.requests

    def requests_of(self, job: int) -> list[Any]:
        """Return the unfinished tasks of the batch with the pool job id ``job``, or [] for an unknown id."""
        return self._running[job].requests if job in self._running else []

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
            if type(batch[0]) is not Delivery and self._needs_own_job(batch[0]):
                self._consumer.boundary.process(batch[0])
            else:
                self._send(batch)
        self._request_slots()

    def _hands_over(self, requests: list[Any]) -> bool | None:
        """Return whether to offer to store the successes of a job, which gains only if a task follows."""
        # With one process, a program can rely on the order, and learn by any means that a later task runs.
        if not self.commits or self._consumer.controller.semaphore.initial_value == 1:
            return None
        self.commits.listen()
        return bool(self._waiting or requests[1:]) and not self.commits.is_late

    def _next_batch(self) -> list[Any]:
        batch: list[Any] = []
        # No more than a fair share: the busy processes may become idle long before this one does.
        share = math.ceil(len(self._waiting) / max(self._consumer.controller.semaphore.initial_value, 1))
        size = max(min(self._max_size, share), 1) if self._free else 1
        waiting, default_limit = self._waiting, prefork.inner(self._consumer.pool).timeout
        seconds, expected, task, limit, batch_limit = 0.0, 0.0, None, None, None
        while waiting and len(batch) < size:
            request = waiting[0]
            if request.task is not task:
                task = request.task
                expected, limit = self._seconds.get(request.type, math.inf), task.time_limit or default_limit
            seconds += expected
            is_parsed = type(request) is not Delivery
            # A redelivered task may have crashed a whole node, and would take its batch along again.
            alone = is_parsed and (request.delivery_info["redelivered"] or self._needs_own_job(request))
            if batch and (alone or seconds > batch_job.SPAN or limit != batch_limit):
                break
            waiting.popleft()
            if is_parsed and request.revoked():
                continue
            batch.append(request)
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

    def _send(self, requests: list[Any]) -> None:
        job: Any = None
        batch = Batch(self._free.popleft() if len(requests) > 1 else None, requests)
        limit = requests[0].task.time_limit or prefork.inner(self._consumer.pool).timeout
        if batch.slot is not None:
            batch_job.progress[batch.slot].open(len(requests))

        def accepted(pid: int, time_accepted: float) -> None:
            batch.since = time.monotonic()
            batch.start = batch.start or (pid, time_accepted)
            self._start(batch.requests[0], batch.start)
            if batch.is_opaque:
                self._watch_soon()

        def conclude() -> int:
            # Settle later, in `finish`, when the next batch is queued: this order measured faster.
            self._put_back(self._cut(batch))
            return len(batch.settled) + len(batch.finished) + 1

        def finish(outcome: Outcome, record: Record | None = None, digest: Digest | None = None) -> None:
            self._put_back(self._stop(batch, digest))
            self._running.pop(job, None)
            self._release(batch, at_once=outcome[0])
            if record:
                self._finish(batch.requests[:1], [record])
            else:
                self._settle(batch.requests[0], batch.start, outcome)
            self._fit_prefetch()

        def returned(result: tuple[float, float, Record, Digest | None]) -> None:
            seconds, waited, record, digest = result
            finish(record[3], record, digest)
            self._record_duration([*batch.settled, batch.requests[0].type], seconds, waited)

        shared = None
        if Delivery in map(type, requests):
            accept, events = self._consumer.task_consumer.accept, self._consumer.event_dispatcher
            shared = fast_path.shared_state(accept, events, requests)
        result = self._consumer.boundary.apply_unguarded(
            batch_job.run,
            args=(batch.slot, [_job_of(each) for each in requests], shared, self._hands_over(requests)),
            accept_callback=accepted,
            callback=returned,
            error_callback=lambda why: finish((False, why, None)),
            timeout_callback=functools.partial(self._timed_out, batch, limit),
            # No task starts after SPAN, so the last one gets its full time limit.
            timeout=limit + batch_job.SPAN if limit and len(requests) > 1 else limit,
            correlation_id=requests[0].id,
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
        if not batch.is_opaque:
            self._notify(batch.requests[0], batch.requests[0].on_timeout, soft, limit)

    def _release(self, batch: Batch, *, at_once: bool = False) -> None:
        if batch.slot is not None:
            (self._free.appendleft if at_once else self._free.append)(batch.slot)
            batch.slot = None

    def _cut(self, batch: Batch) -> list[Any]:
        if batch.slot is None or len(batch.requests) == 1:
            return []
        # Shorten it first: a cold shutdown's signal handler can re-enter here, and tokens are counted once.
        requests, batch.requests = batch.requests, batch.requests[:1]
        count = batch_job.progress[batch.slot].stop()
        batch.finished = requests[:count]
        batch.requests = [requests[count]]
        return requests[count + 1 :]

    def _stop(self, batch: Batch, digest: Digest | None = None) -> list[Any]:
        unstarted = self._cut(batch)
        self._report_finished(batch, digest)
        return unstarted

    def _report_finished(self, batch: Batch, digest: Digest | None = None) -> None:
        finished, batch.finished = batch.finished, []
        if not finished or batch.slot is None:
            return
        is_whole = not batch.settled  # the digest covers the whole batch
        batch.settled += [request.type for request in finished]
        if digest and is_whole and self._consumer.settle_unparsed(finished, digest[0]):
            task_log.write([digest[1]])
            batch.start = digest[2:]
        else:
            records = batch_job.progress[batch.slot].records(len(finished))
            self._finish(finished, records)
            batch.start = records[-1][0], records[-1][2]
        self._start(batch.requests[0], batch.start)

    def _finish(self, requests: list[Any], records: list[Record]) -> None:
        """Settle the finished ``requests``, except those whose results must be stored first."""
        task_log.write([line for record in records if not record[5] for line in record[4]])
        unstored = []
        for request, (pid, started, ended, outcome, lines, write) in zip(requests, records, strict=True):
            if write:
                unstored.append(commits.Success(request, (pid, started), ended, outcome, lines, write))
            else:
                self._settle(request, (pid, started), outcome)
        if unstored and self.commits:
            self.commits.add(unstored)

    def settle_stored(self, successes: list[commits.Success]) -> None:
        """Settle the messages of ``successes`` after their commit."""
        task_log.write([line for success in successes for line in success.lines])
        plain = {each.request: each.outcome[2] for each in successes if type(each.request) is Delivery}
        plain = {delivery: summary for delivery, summary in plain.items() if summary}
        is_bulk = plain and self._consumer.settle_unparsed([*plain], fast_path.total([*plain.values()]))
        for success in successes:
            if not (is_bulk and success.request in plain):
                self._settle(success.request, success.start, success.outcome)
        if self._consumer.blueprint.state == bootsteps.RUN:
            self._fit_prefetch()
        if self._sample:
            self._sample.add_wait(time.monotonic() - successes[-1].since)

    def show(self, success: commits.Success) -> None:
        """Make the task of a late ``success`` count as running."""
        request = success.request = self._parsed(success.request)
        if type(request) is not Delivery:
            request.has_returned = True
            self._start(request, success.start)

    def _fit_prefetch(self) -> None:
        tasks = self._consumer.task_consumer
        if not self._waiting and isinstance(tasks, TaskConsumer) and not tasks.fits:
            resize.update_prefetch_soon(self._consumer)  # or the process would idle until the timer fires

    def _start(self, request: Any, start: tuple[int, float] | None) -> None:
        if start and type(request) is not Delivery and request.time_start is None:
            try:
                request.on_accepted(*start)
            except Exception:
                logger.exception("cannot report the start of task %s[%s]", request.name, request.id)

    def _settle(self, request: Any, start: tuple[int, float] | None, outcome: Outcome) -> None:
        """Report a task's outcome, and acknowledge or reject its message."""
        returned, value, summary = outcome
        if (
            summary
            and type(request) is Delivery
            and self._consumer.settle_unparsed([request], fast_path.total([summary]))
        ):
            return
        value = runs.unpacked(*value) if summary else value
        if value is not None:  # otherwise the pool process has declined the message
            request = self._parsed(request)
        if type(request) is Delivery:
            request.dispatch()
        elif value is None:
            requeue.requeue(self._consumer, [request])
        else:
            self._start(request, start)
            # Otherwise it was terminated, or cancelled because the broker redelivers its message.
            is_settled = request.acknowledged and not request.is_orphan
            if not (is_settled or was_cancelled(request) or was_revoked(request)):
                self._notify(request, request.on_success if returned else request.on_failure, value)

    def _notify(self, request: Any, callback: Callable[..., Any], *args: Any) -> None:
        try:
            self._consumer.settle(request, callback, *args)
        except self._consumer.boundary.connection_errors as error:  # the read loop sees it too
            logger.warning("cannot settle task %s[%s]: %r", request.name, request.id, error)

    def _put_back(self, requests: list[Any]) -> None:
        if self._consumer.blueprint.state != bootsteps.RUN:
            requeue.requeue(self._consumer, self._parse(requests)[0])
        elif requests:
            last, requests = _arrival(requests[-1]), [*requests]
            while self._waiting and _arrival(self._waiting[0]) < last:  # from another batch
                requests.append(self._waiting.popleft())
            self._waiting.extendleft(sorted(requests, key=_arrival, reverse=True))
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
        oldest = next((each.arrived for each in self._waiting if type(each) is Delivery), math.inf)
        if oldest < time.monotonic() - _MAX_UNREPORTED:
            self.parse_waiting()
        if self._waiting and self._sent < latest and self._on_stall:
            # In the loop, not in this timer: the hub swallows a timer's errors, so a channel that the broker
            # closes meanwhile would stay without consumers. The loop also reads pending results first.
            self._consumer.call_soon(self._report_stall)
        if self._waiting or any(batch.is_opaque for batch in self._running.values()):
            self._watch_soon()

    def _report_stall(self) -> None:
        if self._waiting and self._sent < time.monotonic() - self._max_wait and self._on_stall:
            self._on_stall()
