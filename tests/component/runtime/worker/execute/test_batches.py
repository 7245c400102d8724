"""Batching on a real prefork pool without a broker: which tasks share a job, and how each is settled."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import sys
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import pytest
from celery import bootsteps
from celery.exceptions import Reject
from celery.worker import state

from clusterkit.runtime.compat.worker import prefork
from clusterkit.runtime.core.config.profiles import WAIT_VARIABLE
from clusterkit.runtime.core.store import rejections
from clusterkit.runtime.masking import masker
from clusterkit.runtime.worker.execute import batch_job, batches, revokes, runs
from clusterkit.runtime.worker.execute.runs import Progress
from tests.support.fakes.steppedworker import TASKS, Start, Worker
from tests.support.harness import eventually


@pytest.fixture
def start(start_worker: Start, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Start a worker. By default no time span expires, so a busy machine cannot change the batches."""

    def start(processes: int = 1, span: float = 100.0, max_wait: float = 3_600) -> Worker:
        monkeypatch.setenv(WAIT_VARIABLE, str(max_wait))
        monkeypatch.setattr(batch_job, "SPAN", span)
        worker = start_worker("prefork", processes)
        worker.batches._seconds = dict.fromkeys(TASKS.keys() - {"new", "gate"}, 0.001) | {"long": 1_000.0}
        return worker

    return start


def test_sends_a_task_at_once_while_a_process_is_idle(start: Start) -> None:
    worker = start(processes=2)
    worker.send("a b")
    assert worker.jobs == [["a"], ["b"]]


def test_learns_the_duration_from_the_first_task(start: Start) -> None:
    worker = start()
    worker.send("a", "new")
    assert worker.settled("a") == ["ack"]
    assert worker.batch("b c d", "new") == ["b", "c", "d"]


def test_batches_waiting_tasks(start: Start) -> None:
    assert start().batch("a b c") == ["a", "b", "c"]


def test_leaves_busy_processes_their_share(start: Start) -> None:
    worker = start(processes=2)
    worker.occupy("second")
    assert worker.batch("a b c d") == ["a", "b"]


def test_batches_tasks_of_ten_milliseconds(start: Start) -> None:
    worker = start(span=batch_job.SPAN)
    worker.batches._seconds["short"] = 0.0105
    assert worker.batch("a b c d e f") == ["a", "b", "c", "d"]


@pytest.mark.parametrize(("processes", "is_fast"), [(1, False), (2, True)])
def test_takes_the_fast_path_only_if_the_pool_can_exceed_500_tasks_per_second(
    start: Start, processes: int, is_fast: bool
) -> None:
    worker = start(processes)
    worker.batches._seconds["short"] = 0.003
    worker.consumer.qos_global = False
    assert bool(worker.batches.short_task("short")) is is_fast


def test_a_control_command_can_take_a_task_off_the_fast_path(start: Start) -> None:
    worker = start()
    worker.consumer.qos_global = False
    task = worker.batches.short_task("short")
    worker.consumer.synchronize()
    task.soft_time_limit = 5
    assert worker.batches.short_task("short") is None


def test_a_job_starts_before_the_event_loop_runs_again(start: Start) -> None:
    worker = start()
    worker.send("a")
    worker.settled("a")  # the process is up
    worker.send("b")
    eventually(lambda: "b" in worker.runs, what="the task has started")


def test_respects_the_maximum_batch_size(start: Start) -> None:
    worker = start()
    worker.batches._max_size = 2
    assert worker.batch("a b c") == ["a", "b"]


@pytest.mark.parametrize(
    "kind", ["long", "new", "own limit", "soft limit", "limited", "early ack", "redelivered", "terminated"]
)
def test_runs_a_task_with_special_needs_alone(start: Start, kind: str) -> None:
    worker = start()
    worker.occupy()
    worker.send("a b")
    worker.send("other", kind if kind in TASKS else "short", again=kind == "redelivered", other=kind)
    worker.send("c")
    if kind == "terminated":
        state.requests["other"].terminate(worker.pool, "TERM")
    assert worker.next_job() == ["a", "b"]
    worker.until(lambda: worker.jobs[2:])
    assert worker.jobs[2] == ["other"]


def test_never_batches_tasks_that_are_acknowledged_early(start: Start) -> None:
    """All would be acknowledged at once, and those that the process does not reach would be lost."""
    worker = start()
    worker.batch("a b c", "early ack")
    assert worker.settled("a b c") == ["ack"] * 3
    assert worker.jobs == [["gate"], ["a"], ["b"], ["c"]]


def test_leaves_out_a_revoked_task(start: Start) -> None:
    worker = start()
    worker.occupy()
    worker.send("a b c")
    state.requests["b"].is_revoked = True
    assert worker.next_job() == ["a", "c"]


def test_settles_each_task_by_its_own_outcome(start: Start) -> None:
    worker = start()
    assert worker.batch("a b", b="reject") == ["a", "b"]
    assert worker.settled("a b") == ["ack", "dead"]


def test_tasks_not_started_within_the_span_go_first_in_the_next_job(start: Start) -> None:
    worker = start(span=0.05)
    assert worker.batch("a b", a="block") == ["a", "b"]
    worker.send("c")
    worker.until(lambda: "a" in worker.runs)
    worker.run_for(0.2)
    assert worker.next_job(after="a") == ["b", "c"]
    assert worker.batches._seconds["short"] > 0.05, "the task now counts as long"
    worker.settled("a b c")
    assert worker.runs == ["gate", "a", "b", "c"]


def test_a_long_task_delays_neither_earlier_nor_later_tasks_of_its_batch(start: Start) -> None:
    worker = start(max_wait=1)
    assert worker.batch("a b c d", b="block") == ["a", "b", "c", "d"]
    assert worker.settled("a") == ["ack"]
    assert ([each.id for each in state.active_requests], worker.waiting) == (["b"], ["c", "d"])
    assert worker.next_job(after="b") == ["c", "d"]
    worker.settled("b c d")
    assert worker.runs == ["gate", "a", "b", "c", "d"]


def test_no_batch_is_in_progress_during_a_control_command(start: Start) -> None:
    worker = start(processes=2)
    worker.occupy("second")
    assert worker.batch("a b c d e f g h", a="block", b="block") == ["a", "b", "c", "d"]
    worker.consumer.waiting.clear()
    worker.release("second")
    worker.settled("second")
    worker.consumer.synchronize()
    assert (worker.jobs[-1], worker.waiting) == (["b", "c"], ["c", "d"])


def test_the_timer_leaves_batches_alone_during_shutdown(start: Start) -> None:
    """Celery fires timers from another thread then."""
    worker = start(max_wait=0.02)
    assert worker.batch("a b", a="block") == ["a", "b"]
    worker.consumer.blueprint.state = bootsteps.CLOSE
    worker.until(lambda: state.requests["a"] in state.active_requests)
    worker.run_for(0.2)
    assert (worker.fate("a"), worker.fate("b"), worker.waiting) == (None, None, [])


def test_drops_unstarted_tasks_when_the_connection_is_lost(start: Start) -> None:
    worker = start()
    worker.batch("a b c", a="block")
    worker.consumer.withdraw()
    worker.release("a")
    assert worker.settled("a") == ["ack"]
    assert (worker.jobs[2:], worker.runs) == ([], ["gate", "a"])
    assert (worker.fate("b"), worker.fate("c")) == (None, None)


def stalled(worker: Worker) -> list[str]:
    """Queue a task behind a blocked one, and return the list in which stalls are recorded."""
    stalls: list[str] = []
    worker.occupy()
    worker.batches._on_stall = lambda: stalls.append("stall")
    worker.send("a")
    return stalls


def test_reports_a_stall_from_the_event_loop_not_from_a_timer(start: Start) -> None:
    """The hub swallows a timer's errors, so the worker would miss a closed channel and stop consuming."""
    worker = start(max_wait=0.02)
    stalls = stalled(worker)
    time.sleep(0.05)
    worker.hub.fire_timers()
    assert not stalls
    worker.until(lambda: stalls)


def test_reports_no_stall_before_max_wait(start: Start) -> None:
    worker = start()
    stalls = stalled(worker)
    worker.run_for(0.3)
    assert not stalls


def test_reports_no_stall_if_a_task_has_started_since_the_timer_fired(start: Start) -> None:
    worker, soon = start(max_wait=0.5), list[Any]()
    stalls = stalled(worker)
    worker.send("b", "long")
    worker.consumer.call_soon = soon.append
    worker.until(lambda: soon)
    assert (worker.next_job(), worker.waiting) == (["a"], ["b"])
    soon[0]()
    assert not stalls


def test_only_the_running_task_is_lost_with_its_process(start: Start) -> None:
    worker = start()
    assert worker.batch("a b c d", b="die") == ["a", "b", "c", "d"]
    assert worker.settled("a b c d") == ["ack", "requeue", "ack", "ack"]
    assert (worker.jobs[-1], worker.runs) == (["c", "d"], ["gate", "a", "b", "c", "d"])


def test_the_first_task_is_lost_if_its_process_dies_at_once(start: Start) -> None:
    """Some message must be charged a delivery, or a crash would repeat forever."""
    worker = start()
    assert worker.batch("a b", a="die") == ["a", "b"]
    assert worker.settled("a b") == ["requeue", "ack"]


def test_only_the_running_task_exceeds_the_time_limit(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    worker, started = start(span=1.0), time.monotonic()
    assert worker.batch("a b c", "limited", b="block") == ["a", "b", "c"]
    assert worker.settled("a b") == ["ack", "ack"]
    assert time.monotonic() - started > 2 + 1.0, "the last task to start gets its full limit"
    assert "Hard time limit (2s) exceeded for limited[b]" in caplog.text
    assert "limited[c]" not in caplog.text


@pytest.mark.parametrize("action", ["", "die"])
def test_frees_shared_memory_once_however_a_batch_finishes(start: Start, action: str) -> None:
    worker = start()
    worker.batch("a b", b=action)
    assert len(worker.batches._free) == batches._MAX_BATCHES - 1
    worker.settled("a b")
    assert sorted(worker.batches._free) == list(range(batches._MAX_BATCHES))


def test_a_stopped_batch_keeps_its_shared_memory_until_the_pool_forgets_its_job(start: Start) -> None:
    """Its process still writes a record when the running task finishes."""
    worker = start(processes=2)
    worker.occupy("second")
    assert worker.batch("a b c", a="block") == ["a", "b"]
    worker.consumer.synchronize()
    assert 0 not in worker.batches._free
    worker.batches._free.clear()
    worker.consumer.waiting.pop()
    for job in prefork.jobs(worker.pool).values():
        if job.correlation_id == "a":
            job.discard()
    worker.next_job(after="second")
    assert list(worker.batches._free) == [0]


def test_a_closed_pool_keeps_no_shared_memory(start: Start) -> None:
    worker = start()
    worker.pool.close()
    worker.consumer.controller.semaphore.acquire(int)
    worker.send("a b")
    worker.consumer.controller.semaphore.release()
    assert worker.jobs == [["a", "b"]]
    assert len(worker.batches._free) == batches._MAX_BATCHES


def test_sends_tasks_one_by_one_while_all_shared_memory_is_in_use(start: Start) -> None:
    worker = start()
    worker.batches._free.clear()
    assert worker.batch("a b") == ["a"]


def test_a_terminated_task_is_not_settled_again(start: Start) -> None:
    worker = start()
    worker.batch("a b", b="block")
    worker.until(lambda: "b" in worker.runs)
    worker.consumer.synchronize()
    state.requests["b"].terminate(worker.pool, "KILL")
    worker.send("c")
    assert worker.settled("a b c") == ["ack"] * 3  # `Channel` fails if a message is settled twice


def test_a_stopping_worker_requeues_the_unstarted_tasks_of_a_batch(start: Start) -> None:
    worker = start()
    worker.batch("a b", a="block")
    worker.consumer.blueprint.state = bootsteps.CLOSE
    worker.consumer.synchronize()
    assert worker.settled("b") == ["requeue"]


def test_an_error_while_settling_one_task_affects_no_other(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, recorded = start(), list[type]()
    monkeypatch.setattr(rejections.Recorder, "write", lambda _, __, error: recorded.append(type(error)))
    worker.batch("a b")
    state.requests["a"].on_success = lambda _: 1 / 0
    assert (worker.settled("a b"), recorded) == (["dead", "ack"], [ZeroDivisionError])


def test_an_exception_that_cannot_be_unpickled_keeps_its_meaning(start: Start) -> None:
    worker = start()
    assert worker.batch("a b", a="unpicklable", b="unpicklable") == ["a", "b"]
    assert worker.settled("a b") == ["requeue", "requeue"]
    reasons = []
    worker.send("c", c="unpicklable")
    state.requests["c"].on_success = lambda outcome: reasons.append(outcome[1].exception.exc)
    worker.until(lambda: reasons)
    assert (type(reasons[0]), reasons[0].reason) == (Reject, "KeywordError(503)")


def test_the_main_process_gets_the_frames_of_a_failure_only_if_a_signal_needs_them(start: Start) -> None:
    worker, infos = start(), list[Any]()
    assert worker.batch("a b", a="fail", b="reject") == ["a", "b"]
    for name in "ab":
        state.requests[name].on_success = lambda outcome: infos.append(outcome[1])
    worker.until(lambda: len(infos) == 2)
    failed, rejected = infos
    assert (failed.tb, failed.traceback.splitlines()[-1]) == (None, "LookupError: no row")
    assert traceback.extract_tb(rejected.tb)[-1].name == "step"


@contextlib.contextmanager
def runtime_modules() -> Iterator[set[str]]:
    """Collect the names of the runtime modules whose code runs in this block."""
    names: set[str] = set()
    crossed: set[str] = set()
    gc.disable()  # an earlier test's `AsyncResult` calls the backend when it is collected
    sys.setprofile(lambda frame, *_: names.add(frame.f_globals.get("__name__", "")))
    try:
        yield crossed
    finally:
        sys.setprofile(None)
        gc.enable()
    crossed |= {name.rpartition(".")[2] for name in names if name.startswith("clusterkit.runtime")}


MESSAGE_PATH = {"wire", "lifecycle", "validation", "deferral", "task_log", "batches", "prefork", "counters"}
#: The modules that measure a run, end its delivery and describe its attempt.
MESSAGE_PATH |= {"runs", "ending", "attempts", "task_counters"}
#: Those that find the secrets in its arguments.
MESSAGE_PATH |= {"masker", "parameters", "secret_patterns"}
#: Those that only define the task's holder and its records.
MESSAGE_PATH |= {"invocation", "records"}


def test_a_parsed_message_crosses_at_most_eighteen_runtime_modules(start: Start) -> None:
    worker = start()
    worker.batch("a b")
    worker.settled("a b")
    worker.hub.timer.clear()  # periodic checks are not on a message's path
    with runtime_modules() as crossed:
        worker.send("c d e")
        worker.settled("c d e")
    assert crossed <= MESSAGE_PATH | {"request"}


def test_a_message_on_the_fast_path_crosses_only_nine_more_modules(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From the socket to the acknowledgement, in both processes. A timer publishes the events later."""
    monkeypatch.setattr(batches, "FAST_PATH_INTERVAL", 100.0)
    monkeypatch.setattr(revokes, "marks", bytearray(revokes.MARKS) + b"\1")  # the revoked ids are loaded
    worker = start()
    consumer, jobs = worker.consumer, list[Any]()
    monkeypatch.setattr(consumer.timer, "call_after", lambda *_: None)
    worker.hub.timer.clear()
    with worker.fast_path() as deliver:
        deliver("a")
        worker.until(lambda: consumer.fast_path_count == 1)
        apply = consumer.boundary.apply_unguarded

        def record(*target: Any, **job: Any) -> Any:
            jobs.append(job["args"])
            return apply(*target, **job)

        consumer.boundary.apply_unguarded = record
        with runtime_modules() as crossed:
            deliver("b c d")
            worker.until(lambda: consumer.fast_path_count == 4)
            batch_job.run(None, jobs[0][1], jobs[0][2])  # what the pool process did
    assert len(json.loads(f"[{','.join(consumer.event_dispatcher.task_events)}]")) == 4 * 3
    # This process has the wrappers of a main process. A pool process crosses `subprocesses`, not `watchdog`.
    assert crossed - MESSAGE_PATH == {
        "batch_job",
        "retries",
        "log_lines",
        "write_behind",
        "fast_path",
        "tracer",
        "soft_limit",
        "wrappers",
        "watchdog",
    }


def test_the_fast_path_reports_one_measured_attempt_for_each_task(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "FAST_PATH_INTERVAL", 100.0)
    worker = start()
    monkeypatch.setattr(worker.consumer, "flush_events", lambda: None)
    with worker.fast_path() as deliver:
        deliver("a member1 b periodic")
        worker.until(lambda: worker.consumer.fast_path_count == 3)
    (plain,), (member,) = worker.attempts("b"), worker.attempts("member1")
    assert (plain.state, plain.links, member.links) == ("SUCCESS", (), (("group", "group", "", 0, 0),))
    assert None not in (plain.started, plain.runtime, plain.cpu, plain.memory)
    assert "periodic" not in worker.runs  # left to the main process, which records its outcome


def test_the_fast_path_masks_each_result_with_the_secrets_of_its_own_arguments(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "FAST_PATH_INTERVAL", 100.0)
    worker = start()
    monkeypatch.setattr(worker.consumer, "flush_events", lambda: None)
    with worker.fast_path() as deliver:
        deliver("a login1 b login2 login3")
        worker.until(lambda: worker.consumer.fast_path_count == 5)
    events = json.loads(f"[{','.join(worker.consumer.event_dispatcher.task_events)}]")
    results = {event["uuid"]: event["result"] for event in events if event["type"] == "task-succeeded"}
    assert results == dict.fromkeys("ab", "None") | {f"login{n}": f"'{masker.MASK}'" for n in (1, 2, 3)}


def test_an_outcome_that_is_too_large_to_record_stops_the_batch() -> None:
    progress = Progress()
    progress.open(3)
    assert not progress.advance((1, 0.0, 0.0, (True, "x" * runs.JOURNAL_SIZE, None), []))
    assert progress.stop() == 0


def test_a_batch_goes_on_after_its_outcomes_were_collected() -> None:
    progress = Progress()
    progress.open(5)
    for names in ("ab", "c"):
        if not (pid := os.fork()):  # it has its own position in the journal, which is where this one has read
            os._exit(not all(progress.advance((name,)) for name in names))
        assert os.waitpid(pid, 0)[1] == 0
        count = progress.collect() if names == "ab" else progress.stop()
        assert progress.records(count) == [(name,) for name in names]
    assert not progress.advance(("d",))


def test_a_stop_waits_for_the_task_that_a_process_has_reserved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "_LONGEST_RESERVATION", 3_600)
    progress = Progress()
    progress.open(3)
    assert progress.reserve()
    with ThreadPoolExecutor() as main:
        stopped = main.submit(progress.stop)
        assert wait([stopped], timeout=0.1).not_done
        assert progress.advance(("a",))
        progress.release()
        assert stopped.result() == 1
    assert not progress.reserve()


def test_tasks_that_two_batches_return_keep_their_order(start: Start) -> None:
    """Otherwise, tasks that wait for an earlier one could take every process."""
    worker = start()
    worker.occupy()
    worker.send("a b c d e")
    a, b, c, d = (worker.consumer.waiting.popleft() for _ in range(4))
    worker.batches._put_back([a, b])
    worker.batches._put_back([c, d])
    assert worker.next_job() == ["a", "b", "c", "d", "e"]


def test_records_survive_the_process_that_wrote_them() -> None:
    progress, records = Progress(), [(1, 0.0, 0.0, (True, number, None), ["line"]) for number in range(2)]
    progress.open(4)
    if not (pid := os.fork()):
        for record in records:
            progress.advance(record)
        os._exit(1)
    os.waitpid(pid, 0)
    assert progress.records(progress.stop()) == records
