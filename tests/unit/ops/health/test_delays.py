"""Only a delay queue that provably keeps a message beyond its TTL is overdue."""

from itertools import count
from types import SimpleNamespace

import pytest

from clusterkit.ops.health import delays


@pytest.mark.parametrize(
    ("length", "log_index", "is_overdue"),
    [
        (lambda _: 5, lambda _: 100, True),
        (lambda second: 5 + 3 * second, lambda second: 100 + 3 * second, True),
        (lambda _: 1, lambda second: 100 + second // 8, False),
        (lambda second: 80 + second, lambda second: 100 + 11 * second, False),
        (lambda second: 500 * (second < 8), lambda second: 100 + (second >= 8), False),
        (lambda _: 5, lambda _: None, False),
    ],
    ids=["idle", "filling", "a task schedules itself", "rising load", "a burst", "the broker has no index"],
)
def test_an_overdue_queue_needs_evidence(monkeypatch, length, log_index, is_overdue):
    seconds = count(1)
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    clock.sleep = lambda _: setattr(clock, "now", next(seconds))
    monkeypatch.setattr(delays, "time", clock)
    overdue = delays._watch(["celery_delayed_3"], lambda _: length(clock.now), lambda _: log_index(clock.now))
    assert bool(overdue.by_queue) == is_overdue
