"""Batches of tasks: what goes together, and what becomes of each task when its process dies."""

from __future__ import annotations

import os
import pickle
from types import SimpleNamespace
from typing import Any

import pytest
from billiard.einfo import ExceptionInfo
from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery import bootsteps
from celery.exceptions import Reject
from kombu.asynchronous.semaphore import LaxBoundedSemaphore

from clusterkit.runtime._config.profiles import MOST_WAIT, WAIT_VARIABLE
from clusterkit.runtime._worker import batches
from clusterkit.runtime._worker.batches import Batches, Progress
from clusterkit.runtime._worker.error_boundary import Guard
from clusterkit.runtime._worker.request import exception_of

SUCCESS = (0, "", 0.001)


class Pool:
    """A pool that keeps its jobs until the test ends them."""

    def __init__(self) -> None:
        self.jobs: list[SimpleNamespace] = []
        self._pool = SimpleNamespace(timeout=60, soft_timeout=None, _cache={})
        self.uses_semaphore, self.is_green = True, False
        self.closed = False

    def apply_async(self, target: Any, args: Any, kwargs: Any, **options: Any) -> Any:
        if self.closed:
            return None
        job = SimpleNamespace(_job=len(self.jobs), slot=args[0], ids=[each[1] for each in args[1]], **options)
        self.jobs.append(job)
        self._pool._cache[job._job] = job
        return job


def task(**more: Any) -> SimpleNamespace:
    """A task without limits of its own, acknowledged late."""
    return SimpleNamespace(**{"soft_time_limit": None, "time_limit": None, "acks_late": True, **more})


class Request:
    """What a batch asks of a task, and what it was told."""

    def __init__(self, id: str, name: str = "short", **more: Any) -> None:  # noqa: A002 - Celery's name
        self.id, self.name, self.type = id, name, name
        self.request_dict: dict[str, Any] = {}
        self._payload: Any = ((), {}, None)
        self.task = task()
        self.time_limits = (None, None)
        self.acknowledged = self._already_cancelled = self._already_revoked = False
        self.is_revoked = False
        self.told: list[Any] = []
        self.message = self._terminate_on_ack = None
        self.time_start: float | None = None
        self.delivery_info = {"redelivered": False}
        self.__dict__.update(more)

    def revoked(self) -> bool:
        return self.is_revoked

    def on_accepted(self, pid: int, when: float) -> None:
        self.time_start = when
        self.told.append("accepted")

    def on_success(self, outcome: Any) -> None:
        self.told.append(outcome)
        self.acknowledged = True

    def on_failure(self, why: ExceptionInfo) -> None:
        self.told.append(type(exception_of(why)))
        self.acknowledged = True

    def on_timeout(self, soft: bool, limit: float) -> None:
        self.told.append(("timeout", soft, limit))

    def reject(self, requeue: bool) -> None:
        self.acknowledged = True
        self.told.append("given back" if requeue else "rejected")


class Worker:
    """The consumer of a worker with ``processes``, with all short tasks known to take a millisecond."""

    def __init__(self, processes: int = 1, most: int = 8) -> None:
        self.pool = Pool()
        self.alone: list[str] = []
        self.controller = SimpleNamespace(
            semaphore=LaxBoundedSemaphore(processes),
            _process_task=lambda request: self.alone.append(request.id),
        )
        self.blueprint = SimpleNamespace(state=bootsteps.RUN)
        self.connection_errors, self.channel_errors = (OSError,), ()
        self.timers: list[Any] = []
        self.timer = SimpleNamespace(
            call_after=lambda _, function: self.timers.append(function), call_repeatedly=lambda *_: None
        )
        self.soon: list[Any] = []
        self.call_soon = self.soon.append
        self.task_consumer = None
        self.requeues = SimpleNamespace(record=lambda _: None)
        self.on_task_request = None
        self.noted: list[str] = []
        notes: Any = SimpleNamespace(write=lambda message, why: self.noted.append(type(why).__name__))
        self.guard = Guard(self, notes)
        self.batches = Batches(self, most)
        self.batches._seconds = {"short": 0.001, "long": 5.0}

    def take(self, *requests: Request) -> None:
        for request in requests:
            self.batches.take(request)

    def a_moment_later(self) -> None:
        """Have the batches look whether anything waits for long."""
        for batch in self.batches._running.values():
            batch.since -= 2 * MOST_WAIT
        timers, self.timers = self.timers, []
        for function in timers:
            function()

    def next_slot(self) -> None:
        self.controller.semaphore.release()

    def batch_of(self, *requests: Request) -> SimpleNamespace:
        """Have ``requests`` wait for the one process, and go into it together."""
        self.take(Request("first"), *requests)
        self.next_slot()
        return self.pool.jobs[-1]


def error(exception: Exception) -> ExceptionInfo:
    try:
        raise exception
    except Exception:  # noqa: BLE001 - whatever it was
        return ExceptionInfo()


def advance(job: SimpleNamespace, finished: int) -> bool:
    """Finish the first tasks of ``job`` as its process would; return whether the next one may start."""
    progress = batches._progress[job.slot]
    return all(progress.advance((1, 0.0, 0.0, (True, SUCCESS)), first=not n) for n in range(finished))


def done(job: SimpleNamespace) -> None:
    if job.slot is not None:
        advance(job, len(job.ids) - 1)
    job.callback((0.001, (True, SUCCESS)))


def test_a_task_goes_at_once_and_alone_while_a_process_is_idle() -> None:
    worker = Worker(processes=2)
    worker.take(Request("a"), Request("b"))
    assert [job.ids for job in worker.pool.jobs] == [["a"], ["b"]]


def test_how_long_tasks_take_is_learnt_from_the_first() -> None:
    worker = Worker()
    worker.take(*(Request(each, name="new") for each in "abcd"))
    assert worker.pool.jobs[-1].ids == ["a"]
    done(worker.pool.jobs[-1])
    worker.next_slot()
    assert worker.pool.jobs[-1].ids == ["b", "c", "d"]


def test_tasks_that_waited_go_together() -> None:
    worker = Worker()
    assert worker.batch_of(*(Request(each) for each in "abc")).ids == ["a", "b", "c"]


def test_a_process_leaves_the_busy_ones_their_share() -> None:
    worker = Worker(processes=2)
    assert worker.batch_of(Request("second"), *(Request(each) for each in "abcd")).ids == ["a", "b"]


def test_tasks_of_ten_milliseconds_go_together_too() -> None:
    worker = Worker()
    worker.batches._seconds["short"] = 0.0105
    assert worker.batch_of(*(Request(each) for each in "abcdef")).ids == ["a", "b", "c", "d"]


def test_no_more_go_together_than_the_profile_says() -> None:
    worker = Worker(most=2)
    assert worker.batch_of(*(Request(each) for each in "abc")).ids == ["a", "b"]


@pytest.mark.parametrize(
    "other",
    [
        Request("other", name="long"),
        Request("other", name="never seen"),
        Request("other", time_limits=(5, None)),
        Request("other", task=task(soft_time_limit=5)),
        Request("other", task=task(time_limit=5)),
        Request("other", task=task(acks_late=False)),
        Request("other", delivery_info={"redelivered": True}),
        Request("other", _terminate_on_ack=(None, 15)),
    ],
    ids=[
        "long",
        "unknown",
        "own limit",
        "soft limit",
        "other limit",
        "early ack",
        "redelivered",
        "terminated",
    ],
)
def test_a_task_that_is_different_goes_with_nobody(other: Request) -> None:
    worker = Worker()
    assert worker.batch_of(Request("a"), Request("b"), other, Request("c")).ids == ["a", "b"]
    worker.next_slot()
    assert worker.alone == ["other"] or worker.pool.jobs[-1].ids == ["other"]


def test_what_is_acknowledged_when_it_begins_is_never_acknowledged_for_others() -> None:
    """In a batch all would be at once; those that their process does not come to would be gone."""
    worker = Worker()
    early = [Request(each, task=task(acks_late=False)) for each in "abc"]
    worker.take(Request("first"), *early)
    for _ in early:
        worker.next_slot()
    assert worker.alone == ["a", "b", "c"]
    assert [job.ids for job in worker.pool.jobs] == [["first"]]


def test_a_revoked_task_is_left_out() -> None:
    worker = Worker()
    assert worker.batch_of(Request("a"), Request("b", is_revoked=True), Request("c")).ids == ["a", "c"]


def test_each_task_is_told_its_own_outcome() -> None:
    worker, a, b = Worker(), Request("a"), Request("b")
    job = worker.batch_of(a, b)
    advance(job, 1)
    job.callback((0.002, (False, error(ValueError()))))
    assert (a.told, b.told) == (["accepted", SUCCESS], ["accepted", ValueError])


def test_what_its_process_did_not_begin_for_want_of_time_waits_again_in_front() -> None:
    worker, a, b = Worker(), Request("a"), Request("b")
    job = worker.batch_of(a, b)
    worker.take(Request("c"))
    job.callback((1.0, (True, SUCCESS)))
    worker.next_slot()
    assert worker.pool.jobs[-1].ids == ["b"]  # tasks of its name are now taken for long ones


def test_a_long_task_delays_neither_earlier_nor_later_tasks_of_its_batch() -> None:
    worker, requests = Worker(), [Request(each) for each in "abcd"]
    job = worker.batch_of(*requests)
    job.accept_callback(1, 0.0)
    advance(job, 1)
    worker.a_moment_later()
    assert [request.told for request in requests] == [["accepted", SUCCESS], ["accepted"], [], []]
    assert not advance(job, 1), "the first process starts no further task"
    worker.next_slot()  # of another process
    assert worker.pool.jobs[-1].ids == ["c", "d"]


def test_no_batch_is_in_progress_during_a_control_command() -> None:
    worker = Worker(processes=2)
    first = worker.batch_of(Request("second"), *(Request(each) for each in "abcdefgh"))
    worker.batches.waiting.clear()
    worker.next_slot()  # the other process is idle
    worker.batches.synchronize()
    assert (first.ids, worker.pool.jobs[-1].ids) == (["a", "b", "c", "d"], ["b", "c"])
    assert not advance(worker.pool.jobs[-1], 1)


def test_the_timer_leaves_batches_alone_during_shutdown() -> None:
    """Celery fires timers from another thread then."""
    worker, requests = Worker(), [Request(each) for each in "ab"]
    job = worker.batch_of(*requests)
    job.accept_callback(1, 0.0)
    worker.blueprint.state = bootsteps.CLOSE
    worker.a_moment_later()
    assert [request.told for request in requests] == [["accepted"], []]


def test_unstarted_tasks_are_dropped_when_the_connection_is_lost() -> None:
    worker, requests = Worker(), [Request(each) for each in "abc"]
    job = worker.batch_of(*requests)
    worker.batches.withdraw()
    assert not advance(job, 1)
    job.callback((0.001, (True, SUCCESS)))
    worker.next_slot()
    assert worker.pool.jobs[-1] is job
    assert [request.told for request in requests] == [[SUCCESS], [], []]


def test_what_waits_at_the_node_goes_back_by_the_loop_which_hears_of_a_closed_channel() -> None:
    """The hub logs what a timer raises; the node would consume no more."""
    worker, given = Worker(), list[str]()
    worker.batches._ahead = SimpleNamespace(give_back=lambda: given.append("all"))  # type: ignore[assignment]
    worker.take(Request("long", name="long"), Request("a"))
    worker.batches._sent -= 2 * MOST_WAIT
    worker.a_moment_later()
    assert not given
    for function in worker.soon:
        function()
    assert given == ["all"]


def test_nothing_goes_back_before_the_time_that_the_node_was_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(WAIT_VARIABLE, "3600")
    worker = Worker()
    worker.batches._ahead = SimpleNamespace()  # type: ignore[assignment]
    worker.take(Request("long", name="long"), Request("a"))
    worker.batches._sent -= 2 * MOST_WAIT
    worker.a_moment_later()
    assert not worker.soon


def test_nothing_goes_back_when_a_process_had_ended_its_task_and_the_node_was_late_to_hear() -> None:
    worker, given = Worker(), list[str]()
    worker.batches._ahead = SimpleNamespace(give_back=lambda: given.append("all"), ran=lambda *_: None)  # type: ignore[assignment]
    worker.take(Request("first"), Request("long", name="long"), Request("a"))
    worker.batches._sent -= 2 * MOST_WAIT
    worker.a_moment_later()
    worker.next_slot()
    for function in worker.soon:
        function()
    assert not given


def test_only_the_running_task_is_lost_with_its_process() -> None:
    worker, requests = Worker(), [Request(each) for each in "abcd"]
    job = worker.batch_of(*requests)
    advance(job, 1)
    job.error_callback(error(WorkerLostError()))
    worker.next_slot()
    assert [each.told for each in requests] == [["accepted", SUCCESS], ["accepted", WorkerLostError], [], []]
    assert worker.pool.jobs[-1].ids == ["c", "d"]


def test_the_first_task_is_lost_if_its_process_dies_at_once() -> None:
    """Some message must be charged a delivery, or a crash would repeat for ever."""
    worker, requests = Worker(), [Request(each) for each in "ab"]
    worker.batch_of(*requests).error_callback(error(WorkerLostError()))
    assert [request.told for request in requests] == [[WorkerLostError], []]


def test_only_the_running_task_exceeds_the_time_limit() -> None:
    worker, requests = Worker(), [Request(each) for each in "abc"]
    job = worker.batch_of(*requests)
    advance(job, 1)
    job.error_callback(error(TimeLimitExceeded(60)))
    job.timeout_callback(soft=False, timeout=job.timeout)
    assert requests[0].told == ["accepted", SUCCESS]
    assert requests[1].told == ["accepted", TimeLimitExceeded, ("timeout", False, 60)]
    assert requests[2].told == []
    assert job.timeout == 60 + batches.SPAN


@pytest.mark.parametrize("end", [done, lambda job: job.error_callback(error(WorkerLostError()))])
def test_a_batch_frees_its_shared_memory_once_however_it_ends(end: Any) -> None:
    worker = Worker()
    job = worker.batch_of(Request("a"), Request("b"))
    assert job.slot not in worker.batches._free
    end(job)
    end(job)
    assert sorted(worker.batches._free) == list(range(batches._MAX_BATCHES))


def test_a_stopped_batch_keeps_its_shared_memory_until_the_pool_forgets_its_job() -> None:
    """Its process still writes a record when the running task finishes."""
    worker = Worker()
    job = worker.batch_of(Request("a"), Request("b"))
    worker.batches.synchronize()
    assert job.slot not in worker.batches._free
    worker.batches._free.clear()
    worker.pool._pool._cache.clear()
    worker.next_slot()
    assert list(worker.batches._free) == [job.slot]


def test_a_closed_pool_keeps_no_shared_memory() -> None:
    worker = Worker()
    worker.take(Request("first"), Request("a"), Request("b"))
    worker.pool.closed = True
    worker.next_slot()
    assert len(worker.batches._free) == batches._MAX_BATCHES


def test_tasks_are_sent_one_by_one_while_all_shared_memory_is_in_use() -> None:
    worker = Worker()
    worker.batches._free.clear()
    assert worker.batch_of(Request("a"), Request("b")).ids == ["a"]


def test_a_terminated_task_is_not_settled_again() -> None:
    worker, a, b = Worker(), Request("a"), Request("b")
    job = worker.batch_of(a, b)
    advance(job, 1)
    worker.batches.synchronize()
    b._already_revoked = True
    job.error_callback(error(RuntimeError("terminated")))
    assert (a.told, b.told) == (["accepted", SUCCESS], ["accepted"])


def test_a_worker_that_stops_gives_back_what_its_process_did_not_begin() -> None:
    worker, a, b = Worker(), Request("a"), Request("b")
    job = worker.batch_of(a, b)
    worker.blueprint.state = bootsteps.CLOSE
    job.callback((1.0, (True, SUCCESS)))
    assert b.told == ["given back"]


def test_trouble_with_the_end_of_one_task_is_its_own_and_settles_it() -> None:
    worker, a, b = Worker(), Request("a"), Request("b")
    a.on_success = lambda _: 1 / 0  # type: ignore[assignment, method-assign]
    done(worker.batch_of(a, b))
    assert b.told == ["accepted", SUCCESS]
    assert (a.told, worker.noted) == (["accepted", "rejected"], ["ZeroDivisionError"])


def test_a_pool_process_runs_no_task_after_its_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "fast_trace_task", lambda name, *_: (0, name, 0.0))
    job = Worker().batch_of(Request("a"), Request("b"), Request("c"))
    monkeypatch.setattr(batches, "SPAN", -1.0)
    assert batches.run(job.slot, [("a",), ("b",), ("c",)])[1] == (True, (0, "a", 0.0))
    assert batches._progress[job.slot].stop() == []


def test_an_outcome_that_is_too_large_to_record_ends_the_batch() -> None:
    progress = Progress()
    progress.open(3)
    assert not progress.advance((1, 0.0, 0.0, (True, "x" * batches._JOURNAL_SIZE)), first=True)
    assert progress.stop() == []


class KeywordError(Exception):
    """Can be pickled, but not unpickled."""

    def __init__(self, *, status: int) -> None:
        super().__init__(status)


def test_an_exception_that_cannot_be_unpickled_keeps_its_meaning(monkeypatch: pytest.MonkeyPatch) -> None:
    rejected = (1, error(Reject(KeywordError(status=503), requeue=True)), None)
    monkeypatch.setattr(batches, "fast_trace_task", lambda *_: rejected)
    job = Worker().batch_of(Request("a"), Request("b"))
    monkeypatch.setattr(batches, "SPAN", 3_600)
    _, last = pickle.loads(pickle.dumps(batches.run(job.slot, [("a",), ("b",)])))  # noqa: S301
    ((*_, first),) = batches._progress[job.slot].stop()
    for _, (_, info, _) in (first, last):
        reject: Any = exception_of(info)
        assert (type(reject), reject.reason, reject.requeue) == (Reject, "KeywordError(503)", True)


def test_records_survive_the_process_that_wrote_them() -> None:
    progress, records = Progress(), [(1, 0.0, 0.0, (True, number)) for number in range(2)]
    progress.open(4)
    if not (pid := os.fork()):
        for record in records:
            progress.advance(record, first=record is records[0])
        os._exit(1)
    os.waitpid(pid, 0)
    assert progress.stop() == records
