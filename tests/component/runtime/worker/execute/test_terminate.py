"""Terminating a task on a real prefork pool affects no other task of its batch or its process."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

import psutil
import pytest
from celery.worker import state

from clusterkit.runtime.compat.worker import prefork
from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.worker.execute import batch_job
from tests.support.fakes import steppedworker
from tests.support.fakes.steppedworker import TASKS, Start, Worker, step


def stubborn(folder: str, name: str, action: str) -> None:
    """Like `step`, but the action "block" survives an interruption."""
    with contextlib.suppress(BaseException):
        return step(folder, name, action)
    Path(folder, "caught").touch()
    while not Path(folder, f"release-{name}").exists():
        time.sleep(0.002)
    return None


@pytest.fixture(params=["prefork", "unbatched"])
def worker(request: pytest.FixtureRequest, start_worker: Start, monkeypatch: pytest.MonkeyPatch) -> Worker:
    """A worker with one process, which has run `a`, is running `b`, and has yet to run `c`."""
    monkeypatch.setattr(batch_job, "SPAN", 100.0)
    monkeypatch.setattr(steppedworker, "step", stubborn)
    started = start_worker(request.param)
    started.record_events()
    if started.batches:
        started.batches._seconds = dict.fromkeys(TASKS.keys() - {"gate"}, 0.001)
    assert started.batch("a b c", b="block") == (["a", "b", "c"] if started.batches else ["a"])
    started.until(lambda: "b" in started.runs)
    started.consumer.synchronize()
    started.until(lambda: state.requests["b"].time_start)
    return started


def outcomes(worker: Worker) -> list[list[State]]:
    assert worker.settled("a b c") == ["ack"] * 3
    assert worker.runs == ["gate", "a", "b", "c"]
    return [[attempt.state for attempt in worker.attempts(name)] for name in "abc"]


def test_killing_a_terminated_task_affects_no_other(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefork, "KILL_AFTER", 0.2, raising=False)
    request = state.requests["b"]
    request.terminate(worker.pool)
    assert (worker.attempts("b"), request in state.active_requests) == ([], True)
    worker.settled("b")
    assert not psutil.pid_exists(request.worker_pid)
    assert outcomes(worker) == [[State.SUCCESS], [State.REVOKED], [State.SUCCESS]]


def test_a_terminated_process_gets_no_further_task(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefork, "KILL_AFTER", 3_600, raising=False)
    request = state.requests["b"]
    request.terminate(worker.pool)
    worker.until((worker.folder / "caught").exists)
    worker.release("b")
    assert outcomes(worker) == [[State.SUCCESS]] * 3
    assert request.worker_pid not in prefork.process_ids(worker.pool)


def test_a_task_that_survives_the_loss_of_its_message_is_killed(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would run beside its redelivery."""
    monkeypatch.setattr(prefork, "KILL_AFTER", 0.2, raising=False)
    state.requests["b"].cancel(worker.pool)
    assert (worker.settled("c"), worker.fate("b")) == (["ack"], None)


def test_the_other_processes_work_while_a_terminated_one_has_its_grace(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefork, "KILL_AFTER", 3_600)
    monkeypatch.setattr(steppedworker, "step", stubborn)
    worker = start_worker("unbatched", 2)
    worker.occupy()
    worker.until(lambda: state.requests["gate"].time_start)
    state.requests["gate"].terminate(worker.pool)
    worker.send("a b")
    assert (worker.settled("a b"), worker.fate("gate")) == (["ack", "ack"], None)
