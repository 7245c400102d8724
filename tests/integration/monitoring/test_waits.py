"""The wait that Flower shows, beside a ledger of when each task was due and when it started.

`TEST_SEED` selects the tasks' durations and arrivals.
"""

# ruff: noqa: S311 - a seeded load

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import math
import os
import random
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import kombu
import pytest

from clusterkit.ops.config import topology
from clusterkit.ops.queues.transport import connected
from clusterkit.ops.remote import session
from clusterkit.runtime.contract import pauses
from clusterkit.runtime.contract.queues import DELAY_PREFIX, EXCHANGE
from clusterkit.runtime.monitor.queues import pausing
from tests.support.clients import browser
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import MEASUREMENTS

#: Each late queue, and its reason. The example app needs the queues `default`, `cpu` and `io`.
REASONS = {
    "default": "its slots run plain",
    "rate": "the rate limit of metered holds its tasks",
    "key": "the limit per key of one holds its tasks",
    "paused": "it is paused",
    "delay": "calls of plain are overdue in the broker's delay queues",
    "io": "it has no worker node",
}
QUEUES = [*REASONS, "cpu", "burst"]
LIVE = {
    "queues": {name: {} for name in QUEUES},
    "worker_nodes": [{"name": "all", "pool": "prefork", "queues": QUEUES, "concurrency": 2}],
}
pytestmark = pytest.mark.live_services("flower", "metrics")
#: Only RabbitMQ's statistics show a purge, or a task without events.
BY_STATISTICS = ("io", "cpu")
#: Seconds for which those may show what the ledger had earlier, and by which the two may differ then.
LATENCY, TOLERANCE = 10, 3


class Run:
    """Sends tasks at their times, and samples the Queues page each second."""

    def __init__(self, cluster: LiveCluster, workers: Workers, web: httpx.Client) -> None:
        self.cluster, self.workers, self.web, self.app = cluster, workers, web, cluster.producer()
        self.random = random.Random(int(os.environ.get("TEST_SEED", "1")))
        #: Queue -> task id -> when the task was due.
        self.due: dict[str, dict[str, float]] = {name: {} for name in QUEUES}
        self.samples: list[tuple[float, dict[str, Any]]] = []
        #: The time of a sample -> when it was requested.
        self.asked: dict[float, float] = {}
        self._plan: list[tuple[float, Callable[[], object]]] = []
        self._purged: dict[str, float] = {}

    def launch(self, *queues: str) -> None:
        names = [self.workers.launch("keysapp", "--queues", each, "--concurrency", "2") for each in queues]
        for name in names:
            self.workers.wait_until_ready(name)
        eventually(
            lambda: all(row["wait"] == 0 for row in self._rows().values()),
            what="nothing waits",
            cluster=self.cluster,
            every=1,
        )
        self.began = time.time()

    def at(self, second: float, action: Callable[..., object], *args: Any, **options: Any) -> None:
        self._plan.append((second, functools.partial(action, *args, **options)))
        self._plan.sort(key=lambda step: step[0])

    def send(self, queue: str, task: str, seconds: float, countdown: int | None = None) -> None:
        due = time.time() + (countdown or 0)
        self.due[queue][self.app.send_task(task, ["k", seconds], queue=queue, countdown=countdown).id] = due

    def send_foreign(self, queue: str, seconds: float) -> None:
        """Send a task as a client in another language does: without an event or a time."""
        headers = {"task": "plain", "id": str(uuid.uuid4())}
        with connected(self.cluster.model) as connection:
            body = [["k", seconds], {}, {}]
            kombu.Producer(connection).publish(
                body, queue, exchange=EXCHANGE, headers=headers, serializer="json"
            )
        self.due[queue][headers["id"]] = time.time()

    def purge(self, queue: str) -> None:
        with connected(self.cluster.model) as connection, connection.channel() as channel:
            channel.queue_purge(queue)
        self._purged |= dict.fromkeys(self.due[queue], time.time())

    def resume(self) -> None:
        with session.store(self.cluster.model) as store:
            store.delete(pauses.PREFIX + "paused")

    def _rows(self) -> dict[str, Any]:
        with contextlib.suppress(httpx.TransportError):  # Flower is restarting
            return {row["name"]: row for row in self.web.get("/queues?format=json").json().get("queues", ())}
        return {}

    def until(self, is_over: Callable[[dict[str, Any]], bool], timeout: float = WAIT_TIMEOUT) -> None:
        deadline = time.time() + timeout
        while True:
            while self._plan and self.began + self._plan[0][0] <= time.time():
                self._plan.pop(0)[1]()
            asked = time.time()
            if rows := self._rows():
                self.samples.append((time.time(), rows))
                self.asked[self.samples[-1][0]] = asked
                if not self._plan and is_over(rows):
                    return
            assert time.time() < deadline, rows
            time.sleep(1)

    def ledger(self, queue: str) -> Callable[[float], float]:
        """Return a function from a time to the true wait of ``queue``."""
        runs = map(json.loads, (self.workers.folder / "runs").read_text().splitlines())
        ended = self._purged | {run["id"]: run["start"] for run in runs if "id" in run}
        waits = [(due, ended.get(task_id, math.inf)) for task_id, due in self.due[queue].items()]
        return lambda at: max((at - due for due, end in waits if due <= at < end), default=0)


@pytest.fixture
def run(cluster: LiveCluster, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Run]:
    """A run in which the queue `paused` is paused, and a countdown of 32 s takes 140 s, or else an hour."""
    cluster.write_files({})  # or producers would refuse the tasks that the example app lacks
    with session.store(cluster.model) as store:
        pausing.save(store, "paused", "ann", "a test")
    name, declared = f"{DELAY_PREFIX}5", topology.declared(cluster.model)
    with connected(cluster.model) as connection, connection.channel() as channel:
        (arguments,) = (queue["arguments"] for queue in declared["queues"] if queue["name"] == name)
        channel.queue_delete(name)
        arguments = arguments | {
            "x-message-ttl": 140_000 if request.node.get_closest_marker("long") else 3_600_000
        }
        channel.queue_declare(name, durable=True, auto_delete=False, arguments=arguments)
        for binding in declared["bindings"]:
            if (binding["destination"], binding["destination_type"]) == (name, "queue"):
                channel.queue_bind(name, binding["source"], binding["routing_key"])
    workers = Workers(cluster, "default", tmp_path, "keysapp")
    with browser.viewer(cluster) as web:
        yield Run(cluster, workers, web)
    workers.close(*QUEUES)


def plan(run: Run) -> None:
    chance = run.random
    for number, seconds in enumerate([120, 100, *(10 ** chance.uniform(-2, 1.5) for _ in range(24))]):
        run.at(number * 4 + chance.random(), run.send, "default", "plain", seconds)
    for number in range(32):
        run.at(number, run.send, "rate", "metered", 0.01)
    for number in range(12):
        run.at(number * chance.uniform(1, 2), run.send, "key", "one", chance.uniform(6, 12))
        run.at(number * 8, run.send, "paused", "plain", 0.01)
        run.at(number * 6, run.send, "delay", "plain", 0.01, countdown=32)
        run.at(number * 7, run.send, "io", "plain", 0.01)
        run.at(number * 5, run.send_foreign, "cpu", 30)
    for _ in range(200):
        run.at(20, run.send, "burst", "plain", 0.5)
    run.at(100, run.resume)
    run.at(110, run.purge, "io")
    run.at(125, restart_flower, run.cluster)


def restart_flower(cluster: LiveCluster) -> None:
    with cluster.without("flower"):
        pass


@pytest.mark.long
def test_the_wait_follows_the_ledger(run: Run) -> None:
    run.launch("default", "rate,key,paused,delay", "cpu", "burst")
    plan(run)
    run.until(lambda rows: all(row["wait"] == row["ready"] == 0 for row in rows.values()), 2 * WAIT_TIMEOUT)
    faults = []
    for queue in QUEUES:
        truth = run.ledger(queue)
        rows = [(at, rows[queue]) for at, rows in run.samples]
        known = [(at, row["wait"]) for at, row in rows if row["wait"] is not None]
        # The page is right if the ledger had its value at some time between the request and the answer.
        errors = [
            min(abs(wait - truth(run.asked[at] + (at - run.asked[at]) * step / 20)) for step in range(21))
            for at, wait in known
        ]
        for (at, wait), error in zip(known, errors, strict=True):
            recent = [truth(at - back / 2) for back in range(2 * LATENCY + 1)]
            # A purged task goes on ageing until the broker's statistics show that it is gone.
            aged = max(earlier and earlier + back / 2 for back, earlier in enumerate(recent))
            is_recent = queue in BY_STATISTICS and min(recent) - TOLERANCE <= wait <= aged + TOLERANCE
            if error > 15 and not is_recent:
                faults.append(f"{queue} at {at - run.began:.0f} s: {wait} instead of {recent[0]:.0f}")
        late = [at for at, row in rows if row["is_late"]]
        named = truth(late[0]) if late else 0
        if named > 75 or bool(late) != (queue != "burst"):
            faults.append(f"{queue} was named after {named:.0f} s")
        for at, row in rows:
            if late and at > late[0] and not row["is_late"] and min(map(truth, (at, at - LATENCY))) > 75:
                faults.append(f"{queue} is not late at {at - run.began:.0f} s")
        switches = sum(
            before["is_late"] != after["is_late"] for (_, before), (_, after) in itertools.pairwise(rows)
        )
        if switches > 2:
            faults.append(f"{queue} flickers")
        MEASUREMENTS.append(
            f"{queue}: longest wait {max(truth(at) for at, _ in rows):.0f} s, named at {named:.0f} s;"
            f" {len(rows)} samples, {len(rows) - len(known)} unknown,"
            f" median error {sorted(errors)[len(errors) // 2]:.1f} s, largest {max(errors):.1f} s,"
            f" {sum(error > 15 for error in errors)} off by over 15 s"
        )
    assert not faults, "\n".join([*faults, *MEASUREMENTS])


@pytest.mark.gate
def test_each_late_queue_is_named_with_its_reason(run: Run) -> None:
    run.launch("default", "rate,key,paused,delay")
    for _ in range(3):
        run.send("default", "plain", 3_000)
        run.send("key", "one", 3_000)
    for _ in range(2 * WAIT_TIMEOUT // 10):
        run.send("rate", "metered", 0.01)
    run.send("paused", "plain", 0.01)
    run.send("delay", "plain", 0.01, countdown=32)
    run.send_foreign("io", 0.01)
    unnamed = dict(REASONS)

    def has_named_all(rows: dict[str, Any]) -> bool:
        for queue in [queue for queue, reason in unnamed.items() if rows[queue]["reason"] == reason]:
            del unnamed[queue]
        return not unnamed

    run.until(has_named_all)
    assert not any(rows[queue]["is_late"] for _, rows in run.samples for queue in ("cpu", "burst"))
    for queue in REASONS:
        for at, rows in run.samples:
            assert (rows[queue]["wait"] or 0) <= max(at - min(run.due[queue].values()), 0) + TOLERANCE, queue
    run.purge("io")
    run.until(lambda rows: (rows["io"]["wait"], rows["io"]["is_late"]) == (0, False))
