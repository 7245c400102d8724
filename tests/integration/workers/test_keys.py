"""Tasks with keys on a real cluster. Most tests run their own workers, on the `live` cluster."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
import time
import uuid
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

import psutil
import pytest
from celery import Celery, chord

from clusterkit.extras.drills.executions import Store
from clusterkit.extras.drills.key_faults import most_at_once
from clusterkit.ops.config import cluster_files
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime import client
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.queues import DELAY_LEVELS, DELAY_PREFIX
from clusterkit.runtime.contract.store_keys import LEASES
from clusterkit.runtime.core.builtin import drill
from clusterkit.runtime.core.store import leases
from clusterkit.runtime.errors import ClusterkitError
from tests.support.clusters import everypool
from tests.support.clusters.workers import Workers
from tests.support.harness import ENVIRONMENT, PIDBOX, WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers import resultstore

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)
LIVE = everypool.LIVE
QUEUE = "default"


@pytest.mark.gate
def test_no_more_tasks_of_a_key_run_at_once_than_its_limit(cluster: LocalCluster, app: Celery) -> None:
    key, queues = uuid.uuid4().hex, itertools.cycle(cluster.model.queues)
    sent = [app.send_task(drill.LIMITED, [key, number], queue=next(queues)) for number in range(6)]
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == list(range(6))
    runs = Store(cluster.model.operator_file, key).executions()
    assert len(runs) == 6
    assert most_at_once((run.start, run.end or 0) for run in runs) <= drill.LIMIT


@pytest.mark.gate
def test_a_skipped_call_gets_a_later_runs_result_and_continues_its_canvas(
    cluster: LocalCluster, app: Celery
) -> None:
    name, store = uuid.uuid4().hex, operator_app(cluster.model).backend.client
    call = app.signature(drill.UNIQUE, [name], queue=QUEUE, immutable=True)
    logs = list((cluster.home / "log").glob("worker-default*.log"))
    for version in range(1, 20):  # calls that are published too slowly share no run
        store.set(drill.key(name), version, ex=3_600)
        body = app.signature("clusterkit.probe", queue=QUEUE)
        chained = (call.clone() | body.clone()).delay()
        assert (
            chord([call.clone() for _ in range(5)])(body).get(timeout=WAIT_TIMEOUT)["note"] == [version] * 5
        )
        assert chained.get(timeout=WAIT_TIMEOUT)["note"] == version
        if version > 1 and any(b"gets the result of a later run" in log.read_bytes() for log in logs):
            return
    pytest.fail("no call was skipped")


class KeyWorkers(Workers):
    """Workers of `keysapp` with their own result store, and the runs that their tasks recorded."""

    def __init__(self, cluster: LocalCluster, queue: str, store: resultstore.Store, folder: Path) -> None:
        super().__init__(cluster, queue, folder, "keysapp")
        self.store = store

        def with_own_store(file: ClusterFile, role: str) -> ClusterFile:
            own = store.file(role)
            return replace(file, result_url=own.result_url, result_master=own.result_master)

        self.file = with_own_store(self.file, "worker")
        producer = with_own_store(ClusterFile.load(cluster.model.state_dir / "client.json"), "producer")
        cluster_files.write(producer, folder / "producer.json")
        self.app = client.connect(path=folder / "producer.json", timeout=WAIT_TIMEOUT)

    def start(self, pool: str = "prefork", concurrency: int = 2) -> subprocess.Popen[bytes]:
        """Start a worker, and wait until it consumes."""
        name = self.launch("keysapp", "--pool", pool, "--concurrency", str(concurrency))
        self.wait_until_ready(name)
        return self.nodes[name]

    def send(self, task: str, *args: Any, **options: Any) -> Any:
        return self.app.send_task(task, args, queue=QUEUE, **options)

    def runs(self, key: str | None = None) -> list[dict[str, Any]]:
        found: dict[str, dict[str, Any]] = defaultdict(dict)
        for record in map(json.loads, (self.folder / "runs").read_text().split("\n")[:-1]):
            found[record["run"]] |= record
        return [run for run in found.values() if key in {None, run["key"]}]

    def delays(self) -> int:
        """Return how often the workers have republished a task."""
        return sum(self.log(name).count("waits for its key") for name in self.nodes)


@pytest.fixture
def workers(live: LocalCluster, tmp_path: Path) -> Iterator[KeyWorkers]:
    with resultstore.running(tmp_path, replicated=True) as store:
        made = KeyWorkers(live, QUEUE, store, tmp_path)
        yield made
        made.close(*(f"{DELAY_PREFIX}{level}" for level in reversed(range(DELAY_LEVELS))))


def test_limits_hold_despite_killed_processes_and_a_store_failover(workers: KeyWorkers) -> None:
    nodes = [workers.start(concurrency=4) for _ in range(3)]
    keys = [f"tenant{number}" for number in range(5)]
    sent = [workers.send("two", key, 0.5) for key in keys for _ in range(30)]
    killed: dict[int, float] = {}

    def after(percent: int) -> None:
        count = len(sent) * percent // 100
        eventually(lambda: len(workers.runs()) >= count, what=f"{count} runs")

    for percent in range(5, 30, 5):
        after(percent)
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid := workers.runs()[-1]["pid"], signal.SIGKILL)
            killed[pid] = time.time()
    after(33)
    old, failed = workers.store.master(), time.time()
    workers.store.processes[old].kill()
    eventually(lambda: workers.store.master() != old, what="a new master")
    resultstore.wait_until(
        "the store is back", lambda: workers.store.admin(workers.store.master()).set("a", 1)
    )
    back = time.time()
    after(58)
    victims = psutil.Process(nodes[0].pid).children()
    os.killpg(nodes[0].pid, signal.SIGKILL)  # its leases must expire
    killed |= {victim.pid: time.time() for victim in victims}
    assert all(result.get(timeout=2 * WAIT_TIMEOUT) for result in sent)

    excess, most = [], 0
    for key in keys:
        spans = [(run["start"], run.get("end") or killed[run["pid"]]) for run in workers.runs(key)]
        excess += [at for at, _ in spans if sum(start <= at < end for start, end in spans) > 2]
        most = max(most, most_at_once(spans))
    assert most >= 2
    assert [at for at in excess if not failed <= at <= back + 20] == []
    MEASUREMENTS.append(
        f"{len(keys)} keys with limit 2: {len(sent)} tasks, {len(workers.runs())} runs,"
        f" {workers.delays()} delays, store down for {back - failed:.0f} s,"
        f" {len(excess)} starts over the limit"
    )


@pytest.mark.long
def test_the_backlog_of_one_key_does_not_block_another_key(workers: KeyWorkers) -> None:
    for _ in range(3):
        workers.start()

    for _ in range(2_000):
        workers.send("two", "big", 0.5, ignore_result=True)
    for _ in range(10):
        workers.send("two", "other", 0.1).get(timeout=2 * WAIT_TIMEOUT)
    runs = workers.runs("big")
    assert len(runs) < 1_000, "the other key's tasks overtook the backlog"
    assert most_at_once((run["start"], run.get("end", time.time())) for run in runs) == 2


@pytest.mark.long
def test_a_lease_lasts_through_a_warm_shutdown_and_ends_with_a_cold_one(workers: KeyWorkers) -> None:
    """Each task outlasts a lease's lifetime. The solo pool renews its leases in a thread."""
    seconds, stopping = leases.LIFETIME + 15, []
    for pool, action in (("prefork", "hold the GIL"), ("solo", ""), ("gevent", "")):
        stopping.append(workers.start(pool, 1))
        workers.send("one", pool, seconds, action)
        eventually(lambda: len(workers.runs()) == len(stopping), what="the task has started")
        stopping[-1].terminate()
    node = workers.start()
    for second in [workers.send("one", run["key"]) for run in workers.runs()]:
        second.get(timeout=2 * WAIT_TIMEOUT)
    for pool in ("prefork", "solo", "gevent"):
        assert most_at_once((run["start"], run.get("end", time.time())) for run in workers.runs(pool)) == 1

    workers.send("one", "cold", 1_000)
    eventually(lambda: workers.runs("cold"), what="the task has started")
    admin = workers.store.admin(workers.store.master())
    assert admin.keys(f"{LEASES}*:leases")
    node.send_signal(signal.SIGQUIT)
    node.wait(WAIT_TIMEOUT)
    assert not admin.keys(f"{LEASES}*:leases")


#: Prints each confirmed call: its id, its key, and the time just before it. Its own clock is an hour slow.
PRODUCER = """
import sys, time
from pathlib import Path
from clusterkit.runtime import client
app = client.connect(path=Path(sys.argv[1]), timeout=120)
now = time.time
time.time = lambda: now() - 3600
for number in range(int(sys.argv[2])):
    key, at = f"key{number % 100}", now()
    print(app.send_task("unique", [key, 0.05], queue="default").id, key, at, flush=True)
"""


@pytest.mark.long
def test_every_unique_key_runs_after_its_last_call_although_a_producer_is_killed(workers: KeyWorkers) -> None:
    for _ in range(3):
        workers.start()
    logs, producers = [workers.folder / f"calls{number}" for number in range(4)], []
    for log, count in zip(logs, (100_000, 1_000, 1_000, 1_000), strict=True):
        with log.open("w") as output:
            command = [sys.executable, "-c", PRODUCER, str(workers.folder / "producer.json"), str(count)]
            producers.append(subprocess.Popen(command, stdout=output, env=ENVIRONMENT))
    try:
        eventually(lambda: logs[0].read_text().count("\n") >= 1_000, what="1,000 calls", within=600)
    finally:
        producers[0].kill()
        codes = [producer.wait(600) for producer in producers]
    assert codes == [-signal.SIGKILL, 0, 0, 0]
    calls = [line.split() for log in logs for line in log.read_text().split("\n")[:-1]]
    results = [workers.app.AsyncResult(task_id).get(timeout=600) for task_id, _, _ in calls]
    runs = workers.runs()
    starts = {(run["key"], run["start"]) for run in runs if "end" in run}
    for (_, key, at), started in zip(calls, results, strict=True):
        assert (key, started) in starts
        assert started > float(at)
    assert len(runs) < len(calls) / 2
    MEASUREMENTS.append(
        f"{len(calls)} confirmed calls of 100 unique keys: {len(runs)} runs, {workers.delays()} delays"
    )


@pytest.mark.parametrize("pool", ["prefork", pytest.param("gevent", marks=pytest.mark.long)])
def test_unique_tasks_that_fail_retry_ignore_results_or_are_debounced(workers: KeyWorkers, pool: str) -> None:
    failing = [workers.send("unique", "fails", 0, "fail") for _ in range(3)]
    retried = [workers.send("unique", "retries", 0, "retry") for _ in range(3)]
    echo = workers.app.signature("echo", queue=QUEUE)
    first = workers.app.signature("quiet", ["quiet"], queue=QUEUE, ignore_result=True)
    chained = [(first.clone() | echo.clone()).delay() for _ in range(3)]
    limited = [workers.send("both", f"both{number % 3}", 1) for number in range(9)]
    workers.start(pool, 3)
    assert workers.send("own attribute", "not debounced").get(timeout=WAIT_TIMEOUT)
    assert [type(result.get(timeout=WAIT_TIMEOUT, propagate=False)) for result in failing] == [ValueError] * 3
    assert len(workers.runs("fails")) == 3
    assert all(result.get(timeout=WAIT_TIMEOUT) for result in retried)
    assert [result.get(timeout=WAIT_TIMEOUT) for result in chained] == [workers.runs("quiet")[0]["start"]] * 3
    assert len({result.get(timeout=WAIT_TIMEOUT) for result in limited}) == 3
    assert most_at_once((run["start"], run["end"]) for run in workers.runs() if "both" in run["key"]) == 1

    calls = []

    def has_run() -> bool:
        calls.append((time.time(), workers.send("debounced", "debounced")))
        return bool(workers.runs("debounced"))

    eventually(has_run, what="the maximum wait is over", every=0.5)
    served = [(at, call.get(timeout=WAIT_TIMEOUT)) for at, call in calls]  # the result is its run's start
    assert all(start > at for at, start in served)
    # On a busy machine the calls may pause for 5 s, so compare each run with the calls that it served.
    for run in workers.runs("debounced"):
        times = [at for at, start in served if start == run["start"]]
        assert run["start"] >= min(max(times) + 5, min(times) + 15) - 0.01  # the store counts milliseconds
    starts = sorted(run["start"] for run in workers.runs("debounced"))
    # A run serves all calls that a worker has seen, and a later call waits again.
    assert len(starts) <= max(2, (starts[-1] - calls[0][0]) // 5)


@pytest.mark.gate
def test_a_unique_call_shares_a_run_only_with_calls_that_have_its_headers(workers: KeyWorkers) -> None:
    calls = list(itertools.product(["", "retry"], ["acme", "globex", None], range(4)))
    sent = []
    for action, tenant, _ in calls:
        headers = {"X-Request-ID": uuid.uuid4().hex} | ({"tenant": tenant} if tenant else {})
        sent.append(workers.send("tenant", f"digest {action}", action, headers=headers))
    workers.start()
    results = [result.get(timeout=WAIT_TIMEOUT) for result in sent]
    assert [tenant for tenant, _ in results] == [tenant for _, tenant, _ in calls]
    assert len(workers.runs("digest ")) < len(calls) / 2, "request IDs do not keep calls apart"


@pytest.mark.gate
def test_a_unique_call_and_its_next_step_get_the_keyword_that_their_base_class_takes(
    workers: KeyWorkers,
) -> None:
    owners, app = ["ada", "bob"] * 4, workers.app
    calls = [app.signature("owned", kwargs={"owner": owner}, queue=QUEUE) for owner in owners]
    sent = [call.clone().delay() for call in calls]
    sent += [(call | app.signature("owned step", queue=QUEUE)).delay() for call in calls]
    workers.start()
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == owners * 2
    assert "is skipped" in workers.log(*workers.nodes)


@pytest.mark.gate
def test_only_starts_count_towards_a_rate_limit_which_a_key_divides_or_shares(workers: KeyWorkers) -> None:
    """Each limit allows one start per hour."""
    unique = workers.send("rare", "rare")
    workers.start()
    assert unique.get(timeout=WAIT_TIMEOUT)
    assert all(workers.send("pay", tenant).get(timeout=WAIT_TIMEOUT) for tenant in ("one", "two"))
    refund = workers.send("refund", "one")
    (name,) = workers.nodes
    eventually(lambda: f"[{refund.id}] is rate-limited" in workers.log(name), what="the refund is delayed")
    assert [run["key"] for run in workers.runs()] == ["rare", "one", "two"]


def test_a_worker_that_reconnects_while_the_store_is_down_still_consumes(
    live: LocalCluster, workers: KeyWorkers
) -> None:
    workers.start()
    (name,) = workers.nodes
    workers.store.stop()
    app, broker = live.producer(), live.administrator()

    def connections() -> set[str]:
        found = broker.items(broker.scoped("consumers"), "queue", "channel_details")
        details = [
            consumer["channel_details"] for consumer in found if consumer["queue"]["name"] == name + PIDBOX
        ]
        return {detail["connection_name"] for detail in details if detail}

    def has_reconnected() -> bool:
        if workers.log(name).count("Connected to amqp") > 1:
            return True
        for connection in connections():  # the list lags, and may name an earlier worker's connection
            with contextlib.suppress(ClusterkitError):
                broker.request("DELETE", f"connections/{quote(connection)}")
        return False

    eventually(has_reconnected, what="the worker has reconnected", every=1)
    sent = app.send_task("echo", [1], queue=QUEUE, ignore_result=True)
    eventually(lambda: f"[{sent.id}] received" in workers.log(name), what="the worker consumes")
