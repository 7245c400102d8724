"""A queue's wait, from a real history on a simulated clock, and from the counts of a simulated broker."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import pytest

from clusterkit.runtime.contract.attempts import Attempt, State
from clusterkit.runtime.contract.counters import Report
from clusterkit.runtime.contract.queue_watch import OVERDUE
from clusterkit.runtime.monitor.catalogue import Facts, diagnose, load
from clusterkit.runtime.monitor.catalogue.observations import Paused, Queues, Reports
from clusterkit.runtime.monitor.history import waiting
from clusterkit.runtime.monitor.history.queries import History
from clusterkit.runtime.monitor.history.writer import Event, Writer
from clusterkit.runtime.monitor.queues import backlog
from clusterkit.runtime.monitor.queues.backlog import Wait, Waits
from clusterkit.runtime.monitor.queues.statistics import Queue
from clusterkit.runtime.monitor.wait_meter import WaitMeter
from tests.support.inputs.task_events import event
from tests.unit.runtime.monitor.history.test_history_acts import acted

START = 1_800_000_000.0
NODE = Report("prefork", "r1", 2, 2, ("io",), final=False, tasks={}, occupants={"io": {"resize": 2}})


class Cluster:
    """The queue `io` with its broker, store, recorder and meter. ``now`` is the seconds since `START`."""

    vhost = "/"

    def __init__(self, path: Path) -> None:
        self.path, self.now, self.lag, self.stored = path, 0, 0, {}
        self.ready = self.unacknowledged = self.delivered = self.published = 0
        self.delayed: dict[int, int] = {}
        self._samples: list[tuple[int, int, int]] = []
        self.restart()

    def restart(self) -> None:
        self.writer = Writer(self.path)
        self._meter = WaitMeter(self, self, History(self.path), ["io"])

    def get(self, key: str) -> str | None:
        return self.stored.get(key)

    def set(self, key: str, value: str, **_: int) -> None:
        self.stored[key] = value

    def queues(self) -> dict[str, Queue]:
        lengths = {f"celery_delayed_{level}": length for level, length in self.delayed.items()}
        queues = {name: Queue(name, "quorum", length, 0, 0) for name, length in lengths.items()}
        return queues | {"io": Queue("io", "quorum", self.ready, self.unacknowledged, 1)}

    def query(self, path: str) -> dict[str, Any]:
        age, step = (int(parse_qs(path)[f"lengths_{key}"][0]) // 5 for key in ("age", "incr"))
        samples = ([(0, 0, 0)] * age + self._samples)[: -age - 2 : -step]
        ready, delivered, published = (
            {"samples": [{"timestamp": -back, "sample": value} for back, value in enumerate(series)]}
            for series in zip(*samples, strict=True)
        )
        counters = {"deliver_get_details": delivered, "publish_details": published}
        return {"items": [{"name": "io", "messages_ready_details": ready, "message_stats": counters}]}

    def record(self, *events: Event, announced: tuple[Event, ...] = ()) -> None:
        with self.writer.database as database:
            database.execute("UPDATE progress SET until = ?", (time.time() - self.lag,))
            self.writer.record(events, announced)

    def send(self, task_id: str, *, clock: float = 0, countdown: float = 0, **fields: Any) -> None:
        at = time.time() + clock
        fields |= {
            "name": "resize",
            "queue": "io",
            "published": at,
            "eta": at + countdown if countdown else None,
        }
        self.record(announced=(event("sent", task_id, at, **fields),))
        self.ready += not countdown
        self.published += not countdown

    def receive(self, task_id: str, **fields: Any) -> None:
        self.record(event("received", task_id, name="resize", queue="io", **fields))
        self.ready, self.unacknowledged = self.ready - 1, self.unacknowledged + 1
        self.delivered += 1

    def postpone(self, task_id: str, state: State, seconds: int, detail: str = "") -> None:
        attempt = Attempt(state, "default@one", due=time.time() + seconds, detail=detail)
        self.record(event("rejected", task_id, **attempt.to_event()))
        self.unacknowledged -= 1
        self.delayed[seconds.bit_length() - 1] = 1

    def after(self, seconds: int) -> Wait:
        """Advance the clock, with the measurements and reviews of a monitor. Return the last measurement."""
        asked = False
        for self.now in range(self.now + 1, self.now + seconds + 1):  # noqa: B020
            if not self.now % 5:
                self._samples.append((self.ready, self.delivered, self.published))
                for name, room in self._meter.room().items():
                    with self.writer.database as database:
                        waiting.forget(database, name, room, time.time() - waiting.COUNTED)
            self._meter.measure(lambda _: time.time() - self.lag, asks_broker=self.now % 3 == 1 or not asked)
            asked = True
        self._meter.measure(lambda _: time.time() - self.lag)
        return backlog.read(self).of("io")


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    made = Cluster(tmp_path / "history")
    for clock in ("time", "monotonic"):
        monkeypatch.setattr(time, clock, lambda: START + made.now)
    yield made
    made.writer.database.close()


def test_a_task_waits_while_it_is_ready_prefetched_or_deferred_until_it_starts(cluster: Cluster) -> None:
    assert cluster.after(5) == Wait(0)
    cluster.send("a")
    assert cluster.after(20) == Wait(20, task="resize")
    cluster.receive("a")
    assert cluster.after(20) == Wait(40, task="resize")
    cluster.postpone("a", State.DEFERRED, 30, "The task is rate-limited.")
    assert cluster.after(30) == Wait(70, is_late=True, task="resize", held_by="rate")
    cluster.delayed, cluster.ready = {}, 1
    assert cluster.after(30) == Wait(100, is_late=True, task="resize")
    cluster.receive("a")
    cluster.record(event("started", "a"))
    assert cluster.after(1) == Wait(0)


def test_the_wait_ends_with_the_start_although_the_brokers_count_is_older(cluster: Cluster) -> None:
    cluster.send("a")
    assert cluster.after(50).seconds == 50
    cluster.record(event("received", "a", name="resize", queue="io"), event("started", "a"))
    assert cluster.after(5) == Wait(0)


def test_a_retry_waits_from_its_due_time(cluster: Cluster) -> None:
    cluster.send("a")
    cluster.after(50)
    cluster.receive("a")
    cluster.postpone("a", State.RETRY, 100)
    assert cluster.after(100) == Wait(0, task="resize")
    cluster.delayed, cluster.ready = {}, 1
    assert cluster.after(25).seconds == 25


@pytest.mark.parametrize(("clock", "countdown"), [(-600, 0), (600, 0), (-600, 20), (0, 20)])
def test_a_producers_clock_does_not_change_the_wait(cluster: Cluster, clock: int, countdown: int) -> None:
    cluster.send("a", clock=clock, countdown=countdown)
    cluster.after(countdown)
    cluster.ready = 1
    cluster.receive("a", published=START + clock)
    assert cluster.after(40).seconds == pytest.approx(40, abs=2)


def test_a_countdown_in_a_stalled_delay_queue_is_overdue(cluster: Cluster) -> None:
    cluster.send("a", countdown=10)
    cluster.delayed = {3: 1}
    assert cluster.after(200) == Wait(190, is_late=True, task="resize", held_by="delay")


def test_a_stalled_delay_queue_that_drains_gradually_stays_overdue(cluster: Cluster) -> None:
    for number in range(10):
        cluster.send(str(number), countdown=32)
        cluster.delayed = {5: number + 1}
        cluster.after(8)
    cluster.stored[OVERDUE] = json.dumps({"celery_delayed_5": {"messages": 10, "seconds": 30}})
    assert cluster.after(60).seconds == 108
    del cluster.stored[OVERDUE]
    for number in range(9):
        cluster.delayed[5] -= 1
        cluster.record(event("started", str(number)))
        assert cluster.after(8).seconds == 108


@pytest.mark.parametrize("countdown", [0, 10])
def test_a_purged_task_does_not_make_a_later_backlog_old(cluster: Cluster, countdown: int) -> None:
    cluster.delayed = {20: 5}  # of a producer that sends no events
    cluster.send("purged", countdown=countdown)
    cluster.ready = 1
    assert cluster.after(90).is_late
    cluster.ready = 0
    assert countdown or cluster.after(0) == Wait(0)
    assert cluster.after(20) == Wait(0)
    cluster.send("new")
    assert cluster.after(20).seconds == 20


def test_revoked_and_expired_tasks_do_not_wait(cluster: Cluster) -> None:
    cluster.send("revoked")
    cluster.send("expired", expires=START + 30)
    cluster.after(20)
    cluster.record(acted("revoke", "revoked"))
    cluster.send("waits")
    assert cluster.after(20).seconds == 20


def test_the_wait_survives_a_restart_and_covers_what_was_sent_meanwhile(cluster: Cluster) -> None:
    cluster.send("a")
    cluster.after(70)
    with closing(cluster.writer.database):
        cluster.now += 100
    cluster.restart()
    cluster.lag = 100
    cluster.send("b", clock=-80)
    cluster.lag = 0
    assert cluster.after(0).seconds == 170
    cluster.receive("a")
    cluster.record(event("started", "a"))
    assert cluster.after(0).seconds == 80


def test_an_old_count_of_the_broker_does_not_mislead_a_restarted_monitor(cluster: Cluster) -> None:
    cluster.send("a")
    cluster.after(50)
    cluster.send("b")
    cluster.after(20)
    cluster.record(event("received", "a", name="resize", queue="io"), event("started", "a"))
    cluster.writer.database.close()
    cluster.restart()
    assert cluster.after(3).seconds == 23


def test_a_late_queue_stays_late_until_it_has_caught_up(cluster: Cluster) -> None:
    for name in "abc":
        cluster.send(name)
        cluster.after(21)
    late = []
    for name in "abc":
        late.append(cluster.after(0).is_late)
        cluster.receive(name)
        cluster.record(event("started", name))
    assert late == [True, True, False]


def test_the_wait_is_unknown_while_the_history_is_behind(cluster: Cluster) -> None:
    cluster.send("a")
    cluster.receive("a")
    cluster.after(70)
    cluster.lag = 20
    assert cluster.after(3) == Wait(None, is_late=True)
    cluster.unacknowledged = 0
    assert cluster.after(3) == Wait(0)


def test_the_counters_date_the_messages_of_a_producer_without_events(cluster: Cluster) -> None:
    for step in range(1, 81):  # one arrives every 10 s, and one leaves every 50 s
        cluster.published, cluster.delivered = step, step // 5
        cluster.ready = cluster.published - cluster.delivered
        age = 10 * cluster.ready
        assert cluster.after(10).seconds == pytest.approx(age, abs=5 if age < 600 else 60)


def test_messages_that_expire_in_the_broker_do_not_look_old(cluster: Cluster) -> None:
    for cluster.published in range(1, 30):  # each expires after 20 s
        cluster.ready = min(cluster.published, 4)
        wait = cluster.after(5)
    assert wait.seconds == pytest.approx(20, abs=5)


def said(wait: Wait, node: Report = NODE, paused: tuple[str, ...] = (), consumers: int = 1) -> list[str]:
    queues = Queues({"io": Queue("io", "quorum", 9, 0, consumers)})
    facts = Facts(queues, Reports({"io@h1": node}), Paused(paused), Waits({"io": wait}))
    return [finding.what for finding in diagnose(facts, [load.queue_falling_behind])]


def test_a_late_queue_says_why() -> None:
    late, start = (
        Wait(110, is_late=True, task="sync"),
        "queue io is falling behind: its oldest task has waited 1m 50s",
    )
    shared = replace(NODE, queues=("io", "reports"), occupants={"reports": {"render": 2}})
    assert said(late) == [f"{start}, and its slots run resize"]
    assert said(late, shared) == [f"{start}, and its slots run render of queue reports"]
    assert said(late, consumers=0) == [f"{start}, and it has no worker node"]
    assert said(replace(late, held_by="key")) == [f"{start}, and the limit per key of sync holds its tasks"]
    assert said(late, paused=("io",)) == said(Wait(59)) == []
