"""An overdue delay queue and a filling disk need evidence. Component tests have the real broker."""

from types import SimpleNamespace

import pytest

from clusterkit.runtime.contract.counters import Report
from clusterkit.runtime.monitor import queue_watch
from clusterkit.runtime.monitor.queues.statistics import Node, Queue

GB = 10**9


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(queue_watch, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


@pytest.mark.parametrize("level", [1, 6, 12])
@pytest.mark.parametrize(
    ("length", "log_index", "is_overdue"),
    [
        pytest.param(lambda _, __: 5, lambda _, __: 100, True, id="no traffic"),
        pytest.param(lambda now, _: 1 + now, lambda now, _: 100 + now, True, id="only arrivals"),
        pytest.param(
            lambda _, __: 1, lambda now, ttl: 3 * (now // ttl), False, id="a task reschedules itself"
        ),
        pytest.param(min, lambda now, _: now, False, id="steady traffic"),
        pytest.param(lambda now, ttl: int(now < ttl + 10), lambda _, __: 100, False, id="old statistics"),
        pytest.param(lambda _, __: 5, lambda now, _: 10**6 - now, False, id="the queue is recreated"),
        pytest.param(lambda _, __: 5, lambda _, __: None, False, id="an unknown log"),
    ],
)
def test_an_overdue_delay_queue_needs_evidence(clock, level, length, log_index, is_overdue):
    name, ttl = f"celery_delayed_{level}", 1 << level
    watch = queue_watch.DelayWatch(lambda _: log_index(clock.now, ttl))
    for clock.now in range(0, 2 * ttl + 60, 5):
        overdue = watch.check({name: Queue(name, "quorum", length(clock.now, ttl), 0, 0)})
        late = clock.now - ttl
        expected = {name: {"messages": length(clock.now, ttl), "seconds": late}}
        assert overdue == (expected if is_overdue and late > 15 else {})


def watch_disk(clock, *, rate, loss, age=lambda now: now, body=0):
    """Return the share of 10 GB of room that was gone at the first report, and at the first requeue."""
    watch, reported = queue_watch.DiskWatch(), None
    for clock.now in range(0, 10 * GB // loss, 5):
        in_flight = clock.now % 1_000 == 500
        acknowledged = rate * clock.now % 100_000  # the broker restarts now and then
        queue = Queue("cpu", "quorum", 0, 1 + in_flight, 1, size=body * in_flight, acknowledged=acknowledged)
        usage = {"disk_free": 11 * GB - loss * clock.now, "disk_free_limit": GB}
        pinning = {"cpu": {"task": "export", "id": "a", "seconds": age(clock.now)}}
        report = Report("prefork", "r", 2, 1, ("cpu",), final=False, tasks={}, pinning=pinning)
        broker = Node(
            "rabbit", running=True, memory_alarm=False, disk_alarm=False, partitioned_from=(), usage=usage
        )
        if retained := watch.check({"cpu": queue}, [broker], {"cpu@h1": report}).get("cpu"):
            share = round(loss * clock.now / (10 * GB), 1)
            reported = reported or share
            if retained["requeue_after"]:
                assert retained["requeue_after"] < age(clock.now)
                return reported, share
    return reported, None


@pytest.mark.parametrize(("rate", "body"), [(200, 0), (8, 300_000)])
def test_a_hung_task_is_named_and_then_requeued_before_the_alarm(clock, rate, body):
    assert watch_disk(clock, rate=rate, loss=rate * (4_000 + body), body=body) == (0.3, 0.8)


def test_a_long_task_of_a_quiet_queue_is_left_alone_while_something_else_fills_the_disk(clock):
    assert watch_disk(clock, rate=1, loss=10**6) == (None, None)


def test_short_tasks_are_left_alone(clock):
    assert watch_disk(clock, rate=1_000, loss=4 * 10**6, age=lambda now: now % 50) == (None, None)
