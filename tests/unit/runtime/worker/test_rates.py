"""When tasks with a rate limit begin, and what a message carries that waits for it."""

from __future__ import annotations

import heapq
import itertools
import math
import time
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.runtime._worker import rates
from clusterkit.runtime._worker.rates import Limiter, Rate, Schedule

START = 1_000_000_000.0


def begins(
    schedule: Schedule, times: list[float], per_second: float, turn: float | None = None
) -> list[float]:
    """When tasks begin that arrive at these ``times``, and come back when they are told to."""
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
def test_a_backlog_begins_as_fast_as_the_rate_allows_and_never_faster(per_second: float) -> None:
    found = begins(Schedule(), [START + number / 1_000 for number in range(200)], per_second)
    assert len(found) == 200
    together = min(max(int(per_second), 1), 50)
    assert min(late - early for early, late in zip(found, found[together:], strict=False)) >= (
        together / per_second - 1e-6
    )
    assert found[-1] <= START + 1.02 * 200 / per_second + 3


def test_a_backlog_that_has_turn_all_at_once_keeps_to_the_rate() -> None:
    """After an outage: the turns have passed, and another node has given them."""
    found = begins(Schedule(), [START] * 100, 1, turn=START - 60)
    assert len(found) == 100
    assert min(late - early for early, late in itertools.pairwise(found)) >= 1 - 1e-6


def test_turns_that_nobody_takes_keep_no_other_task_waiting() -> None:
    schedule = Schedule()
    for _ in range(1_000):  # which are revoked then
        schedule.reserve(START, 1, turn=None, hold=0, until=math.inf)
    assert schedule.reserve(START + 10, 1, turn=None, hold=0, until=math.inf) == (True, START + 10)


def test_a_task_that_expires_before_its_turn_takes_none() -> None:
    schedule = Schedule([START])
    assert schedule.reserve(START, 1 / 60, turn=None, hold=0, until=START + 5) == (False, START + 60)
    assert not schedule.end


def test_a_clock_that_was_put_back_stops_no_task() -> None:
    found = begins(Schedule([START + 3_600], START + 3_600), [START + number for number in range(10)], 1)
    assert found[-1] <= START + 20


@pytest.mark.parametrize("per_second", [1, 10, 50])
def test_a_backlog_that_has_turn_holds_up_no_other_task_of_a_small_node(per_second: int) -> None:
    """It takes two messages at a time. One that goes back to the broker has a place for 5 ms."""
    publish, count = 0.005, 60 * per_second
    limiter = limiter_of(places=2)
    rate = Rate(per_second, set())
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
        begins, at = rate.schedule.reserve(now, per_second, turn=turn, hold=hold, until=math.inf)
        heapq.heappush(free, at if begins else now + publish)
        if not begins:
            heapq.heappush(arrivals, (now + publish + math.ceil(at - now), number, at))
    assert len(waited) == 100
    assert max(waited) < 0.1


def limiter_of(places: int, **consumer: Any) -> Any:
    """What keeps the rates of a node that takes as many messages as it has slots."""
    controller = SimpleNamespace(concurrency=places)
    limiter: Any = Limiter(SimpleNamespace(initial_prefetch_count=places, controller=controller, **consumer))
    limiter._can_delay = True
    return limiter


class Request:
    """What a limiter needs of a request."""

    def __init__(self, **headers: Any) -> None:
        self.name, self.id, self.expires, self.request_dict = "task", "id", None, dict(headers)
        self.message = SimpleNamespace(headers=headers)


def test_a_task_that_was_delivered_too_often_waits_no_more() -> None:
    """Each message that it waits in has a count of its own at the broker."""
    settled: list[Any] = []
    boundary = SimpleNamespace(abandon=lambda request, error: settled.append((request, str(error))))
    limiter = limiter_of(places=2, boundary=boundary)
    rate = Rate(1 / 3_600, set())
    rate.schedule.starts = [time.time()]
    request = Request(**{rates.DELIVERIES: 20, "x-delivery-count": 1})
    limiter.submit(request, rate)
    assert settled == [(request, "the task was redelivered 21 times")]
