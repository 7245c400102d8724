"""When rate-limited tasks start, and how their redeliveries are counted."""

from __future__ import annotations

import heapq
import itertools
import math
import time
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.runtime.contract.headers import DELIVERIES
from clusterkit.runtime.worker.admit.rates import Rate, Rates, Schedule
from tests.support.fakes import steppedworker
from tests.support.fakes.steppedworker import Start, Worker
from tests.support.inputs.malformed_messages import Fuzzed

START = 1_000_000_000.0


def start_times(
    schedule: Schedule, times: list[float], per_second: float, turn: float | None = None
) -> list[float]:
    """Return the start times of tasks that arrive at ``times`` and return at their reserved times."""
    found: list[float] = []
    arrivals = [(at, number, turn) for number, at in enumerate(times)]
    heapq.heapify(arrivals)
    while arrivals:
        now, number, turn = heapq.heappop(arrivals)
        runs, at = schedule.reserve(now, per_second, turn=turn, hold=0, until=math.inf)
        if runs:
            found.append(at)
        else:
            heapq.heappush(arrivals, (at, number, at))
    return found


@pytest.mark.parametrize("per_second", [1 / 60, 1, 1.5, 10, 200])
def test_a_backlog_starts_at_the_rate_limit_and_never_faster(per_second: float) -> None:
    found = start_times(Schedule(), [START + number / 1_000 for number in range(200)], per_second)
    assert len(found) == 200
    burst = min(max(int(per_second), 1), 50)
    assert min(late - early for early, late in zip(found, found[burst:], strict=False)) >= (
        burst / per_second - 1e-6
    )
    assert found[-1] <= START + 1.02 * 200 / per_second + 3


def test_an_overdue_backlog_still_respects_the_rate_limit() -> None:
    """After an outage, the start times that another worker reserved have all passed."""
    found = start_times(Schedule(), [START] * 100, 1, turn=START - 60)
    assert len(found) == 100
    assert min(late - early for early, late in itertools.pairwise(found)) >= 1 - 1e-6


def test_unused_reservations_do_not_delay_later_tasks() -> None:
    schedule = Schedule()
    for _ in range(1_000):  # these tasks are then revoked
        schedule.reserve(START, 1, turn=None, hold=0, until=math.inf)
    assert schedule.reserve(START + 10, 1, turn=None, hold=0, until=math.inf) == (True, START + 10)


def test_reserves_no_start_time_after_a_tasks_expiry() -> None:
    schedule = Schedule([START])
    assert schedule.reserve(START, 1 / 60, turn=None, hold=0, until=START + 5) == (False, START + 60)
    assert not schedule.end


def test_setting_the_clock_back_blocks_no_task() -> None:
    found = start_times(Schedule([START + 3_600], START + 3_600), [START + number for number in range(10)], 1)
    assert found[-1] <= START + 20


@pytest.mark.parametrize("per_second", [1, 10, 50])
def test_a_rate_limited_backlog_does_not_block_other_tasks_on_a_small_worker(per_second: int) -> None:
    """The worker prefetches two messages. Republishing one occupies a slot for 5 ms."""
    publish, count = 0.005, 60 * per_second
    limiter = limiter_of(slots=2)
    rate = Rate(per_second)
    backlog = [(START, number, None) for number in range(count)]
    all_were_seen = START + count * publish / 2 + 1
    others = [(all_were_seen + number / 10, -1, None) for number in range(100)]
    arrivals: list[tuple[float, int, float | None]] = [*backlog, *others]
    heapq.heapify(arrivals)
    free, waited = [START, START], []
    while arrivals:
        arrived, number, turn = heapq.heappop(arrivals)
        now = max(arrived, heapq.heappop(free))
        if number < 0:
            waited.append(now - arrived)
            heapq.heappush(free, now)
            continue
        hold = limiter._hold(rate, has_turn=turn is not None)
        may_start, at = rate.schedule("task").reserve(now, per_second, turn=turn, hold=hold, until=math.inf)
        heapq.heappush(free, at if may_start else now + publish)
        if not may_start:
            heapq.heappush(arrivals, (now + publish + math.ceil(at - now), number, at))
    assert len(waited) == 100
    assert max(waited) < 0.1


def limiter_of(slots: int) -> Any:
    """Return the limiter of a worker that prefetches one message per slot."""
    controller, app = SimpleNamespace(concurrency=slots), SimpleNamespace(tasks={})
    limiter: Any = Rates(SimpleNamespace(initial_prefetch_count=slots, controller=controller, app=app))
    limiter._can_delay = True
    return limiter


@pytest.fixture
def limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(steppedworker.TASKS, "rare", {"rate_limit": "1/h"})


def hold_for(worker: Worker, seconds: float) -> None:
    """Make the next call of the task "rare" wait in ``worker``."""
    worker.consumer.rates._can_delay = False
    worker.consumer.rates.tasks["rare"].schedule("rare").starts = [time.time() - 3_600 + seconds]


@pytest.mark.usefixtures("limited")
def test_gives_up_on_a_rate_limited_task_after_too_many_redeliveries(
    start_worker: Start, caplog: pytest.LogCaptureFixture
) -> None:
    """The broker counts each republished message from zero, so a header carries the total."""
    worker = start_worker("threads")
    worker.consumer.rates._can_delay = True
    worker.send("first", "rare")
    call = worker._call("second", "rare")
    headers = {**call.headers, DELIVERIES: 20, "x-delivery-count": 1}
    worker.tags["second"] = worker.receive(Fuzzed(headers, call.body)).delivery_tag
    assert worker.settled("first second") == ["ack", "dead"]
    assert "the task was redelivered 21 times, and the limit is 20; search the worker logs" in caplog.text


@pytest.mark.usefixtures("limited")
@pytest.mark.parametrize("pool", ["prefork", "unbatched", "threads", "gevent"])
def test_a_held_task_occupies_no_slot_and_is_withdrawn_for_a_shutdown(start_worker: Start, pool: str) -> None:
    worker = start_worker(pool)
    hold_for(worker, 3_000)
    worker.send("held", "rare")
    worker.send("other")
    assert (worker.settled("other"), worker.runs) == (["ack"], ["other"])
    assert [request.id for request in worker.consumer.withdraw()] == ["held"]


@pytest.mark.usefixtures("limited")
def test_a_held_task_starts_at_its_time_and_is_counted_once(start_worker: Start) -> None:
    worker = start_worker()
    hold_for(worker, 0.2)
    worker.send("held", "rare")
    assert worker.settled("held") == ["ack"]


@pytest.mark.usefixtures("limited")
def test_a_task_takes_the_fast_path_once_its_rate_limit_is_lifted(start_worker: Start) -> None:
    consumer = start_worker().consumer
    task, consumer.qos_global = consumer.app.tasks["rare"], False
    assert consumer.fast_path.obstacle(task) == "a rate limit"
    task.rate_limit = None
    consumer.reset_rate_limits()
    assert consumer.fast_path.obstacle(task) == ""
