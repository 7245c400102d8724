"""Flower's views against a ledger of mixed tasks, while worker nodes are killed."""

from __future__ import annotations

import contextlib
import itertools
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from celery import chord

from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.task_listing import ListedTask
from clusterkit.runtime.monitor.history.tasks import VIEWS
from tests.support.clusters import everypool
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import MEASUREMENTS

pytestmark = pytest.mark.live_services("flower")
LIVE = everypool.LIVE
HOUR = 3_600
#: A pool -> its concurrency, and the queue that only its node consumes.
POOLS = {"prefork": (3, "cpu"), "gevent": (20, "io")}
#: The way of the task `go`, its options, and its views. A further view is right if a kill has hit the task:
#: the events of an ignored task are its only trace, and a task rejects only its first delivery.
CALLS: list[tuple[str, dict[str, Any], str]] = [
    *[("", {}, "SUCCESS")] * 8,
    ("sleep", {}, "SUCCESS"),
    ("", {"countdown": 1}, "SUCCESS"),
    ("", {"countdown": HOUR}, "DELAYED"),
    ("fail", {}, "FAILURE"),
    ("retry", {}, "SUCCESS"),
    ("retry later", {}, "RETRY"),
    ("give up", {}, "FAILURE"),
    ("requeue", {}, "SUCCESS"),
    ("reject", {}, "FAILURE SUCCESS"),
    ("ignore", {}, "IGNORED UNKNOWN"),
    ("store failure", {}, "FAILURE"),
    ("replace", {}, "SUCCESS"),
]


class Ledger:
    """Sends tasks, and knows the views in which each may end."""

    def __init__(self, cluster: LiveCluster) -> None:
        self.app = cluster.producer()
        self.control = session.operator_app(cluster.model).control
        self.views: dict[str, list[str]] = {}
        self.name = uuid.uuid4().hex
        self.web = httpx.Client(
            base_url=f"http://127.0.0.1:{cluster.model.ports.flower}",
            auth=("admin", secrets.of(cluster.model).flower["admin"]),
            timeout=WAIT_TIMEOUT,
            trust_env=False,
        )

    def call(self, views: str, way: str = "", task: str = "go", **options: Any) -> Any:
        task_id = str(uuid.uuid4())
        self.views[task_id] = views.split()
        options = {"task_id": task_id, "queue": "default"} | options
        return self.app.signature(task, [way], immutable=True, **options)

    def send(self, count: int) -> None:
        """Send at least ``count`` tasks, in rounds of every kind."""
        total = len(self.views) + count
        revoked = []
        while len(self.views) < total:
            for way, options, views in CALLS:
                self.call(views, way, **options).delay()
            revoked.append(self.call("REVOKED", countdown=HOUR).delay().id)
            (self.call("SUCCESS") | self.call("SUCCESS")).delay()
            (self.call("FAILURE", "fail") | self.call("SKIPPED")).delay()
            chord([self.call("SUCCESS"), self.call("SUCCESS")], self.call("SUCCESS"), app=self.app).delay()
        self.control.revoke(revoked)

    def rows(self, view: str, since: float) -> list[ListedTask]:
        """Return all rows of a view, or none if it changes meanwhile so that its count differs."""
        rows: list[ListedTask] = []
        for page in itertools.count(1):
            query = {
                "state": view,
                "since": f"{since:.0f}",
                "limit": "1000",
                "page": str(page),
                "format": "json",
            }
            listing = self.web.get("/tasks", params=query).raise_for_status().json()["listing"]
            rows += listing["tasks"] if listing else []
            if not listing or not listing["has_more"]:
                break
        return rows if listing and listing["total"] == len(rows) else []

    def mistakes(self, since: float, *, is_strict: bool) -> list[object]:
        """Return the tasks that are not in exactly one right view, or whose badge is of another view."""
        listed: dict[str, list[str]] = defaultdict(list)
        mistakes: list[object] = []
        for view, states in VIEWS.items():
            rows = self.rows(view, since)
            mistakes += [(view, row) for row in rows if row["state"] not in states]
            for row in rows:
                listed[row["id"]].append(view)
        for task_id, views in self.views.items():
            if listed.get(task_id) not in [[view] for view in views[: 1 if is_strict else None]]:
                mistakes.append((task_id, views, listed.get(task_id)))
        if not mistakes and Counter(row["id"] for row in self.rows("", since)) != Counter(listed.keys()):
            mistakes.append("the view All differs from the others")
        return mistakes

    def check(self, since: float, *, is_strict: bool) -> None:
        with contextlib.suppress(
            AssertionError, pytest.fail.Exception
        ):  # the assertion below shows the tasks
            eventually(
                lambda: not self.rows("STARTED", since) and not self.mistakes(since, is_strict=is_strict),
                what="each task is in its view",
                every=len(self.views) / 2_000 + 0.5,
            )
            return
        assert not self.mistakes(since, is_strict=is_strict)[:10]


class Nodes:
    """One node of each pool."""

    def __init__(self, workers: Workers, ledger: Ledger) -> None:
        self.workers, self.ledger = workers, ledger
        self.processes: dict[str, str] = {}
        self.names: dict[str, str] = {}
        for pool in POOLS:
            self.start(pool)

    def start(self, pool: str, name: str = "") -> None:
        concurrency, queue = POOLS[pool]
        self.names[pool] = name or f"{queue}@{uuid.uuid4().hex[:8]}"
        options = ["--pool", pool, "--concurrency", str(concurrency), "--queues", f"default,{queue}"]
        options += ["--task-events", "--hostname", self.names[pool]]
        self.processes[pool] = self.workers.launch("statesapp", *options, POOL=pool)

    def kill(self, pool: str) -> str:
        """Kill a node while it runs a task that is not delivered again. Return that task's id."""
        task_id: str = self.ledger.call("UNKNOWN", "hold", "early", queue=POOLS[pool][1]).delay().id
        eventually(lambda: self.label(task_id) == "STARTED", what="the task is shown as running", every=0.3)
        self.workers.kill(self.processes[pool])
        return task_id

    def label(self, task_id: str) -> str:
        return str(self.ledger.web.get(f"/task/{task_id}?format=json").json()["task"]["label"])


@pytest.fixture
def nodes(cluster: LiveCluster, tmp_path: Path) -> Iterator[Nodes]:
    ledger = Ledger(cluster)
    with contextlib.closing(Workers(cluster, "default", tmp_path, "statesapp")) as workers, ledger.web:
        nodes = Nodes(workers, ledger)
        eventually(lambda: cluster.is_ready("flower"), what="Flower serves")
        eventually(lambda: is_recording(ledger), what="the history records", every=0.5)
        yield nodes


def is_recording(ledger: Ledger) -> bool:
    ledger.app.send_task("go", [ledger.name], queue="default")
    return ledger.name in ledger.web.get(f"/tasks?search={ledger.name}&format=json").text


@pytest.mark.gate
def test_each_task_is_in_one_view_and_those_of_killed_nodes_are_not_running(
    cluster: LiveCluster, nodes: Nodes
) -> None:
    since = time.time() - 1
    nodes.ledger.send(100)
    nodes.ledger.check(since, is_strict=True)
    interrupted, unknown = nodes.kill("prefork"), nodes.kill("gevent")
    nodes.start("prefork", nodes.names["prefork"])
    with session.store(cluster.model) as store:
        store.delete(counters.PREFIX + nodes.names["gevent"])  # as it expires after a minute
    nodes.ledger.check(since, is_strict=True)
    eventually(lambda: nodes.label(interrupted) == "INTERRUPTED", what="the restart is noticed", every=0.5)
    assert nodes.label(unknown) == "UNKNOWN"


@pytest.mark.long
def test_2_000_tasks_are_each_in_one_view_after_five_nodes_were_killed(
    cluster: LiveCluster, nodes: Nodes
) -> None:
    since = time.time() - 1
    for number, pool in zip(range(5), itertools.cycle(POOLS), strict=False):
        nodes.ledger.send(400)
        nodes.kill(pool)
        killed = time.monotonic()
        nodes.start(pool, nodes.names[pool] if number < 3 else "")  # the last two never return
    eventually(
        lambda: not cluster.waiting("default"), what="the queue is empty", within=3 * WAIT_TIMEOUT, every=1
    )
    drained = time.monotonic()
    nodes.ledger.check(since, is_strict=False)
    right = time.monotonic()
    counts = {view: len(nodes.ledger.rows(view, since)) for view in VIEWS}
    MEASUREMENTS.append(
        f"{len(nodes.ledger.views):,} tasks: each was in its view {right - killed:.0f} s after the last kill,"
        f" and {right - drained:.0f} s after the queue was empty: {counts}"
    )
