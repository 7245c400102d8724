"""Batching and adaptive prefetch are invisible: a task behaves as on stock Celery with late acknowledgement.

Each test runs its own workers, with one slot each.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
import uuid
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chord

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.core.config.profiles import PROFILE_VARIABLE, WAIT_VARIABLE
from tests.support.clusters import everypool
from tests.support.clusters.workers import Workers
from tests.support.harness import ENVIRONMENT, WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = pytest.mark.live_services()
LIVE = everypool.LIVE
QUEUE = "default"
#: Enough short tasks for a node to raise its prefetch and to fill its batches.
WARM = 150
KIB = 1024


class BatchWorkers(Workers):
    """Workers of `batchapp` or `observedapp`, and the runs that their tasks recorded."""

    def __init__(self, cluster: LocalCluster, app: Celery, queue: str, folder: Path) -> None:
        super().__init__(cluster, queue, folder, "batchapp", "observedapp")
        self._app = app
        self.control = operator_app(cluster.model).control
        self.ids: list[str] = []

    def send(self, count: int, actions: Mapping[int, str] | None = None) -> None:
        """Publish tasks 0 to ``count`` - 1; ``actions`` maps a task's number to what it does."""
        for number in range(count):
            arguments = [number, (actions or {}).get(number, "")]
            self.ids.append(self._app.send_task("step", arguments, queue=QUEUE, ignore_result=True).id)

    def start(self, *options: str, profile: str = "default", app: str = "batchapp") -> str:
        """Start a worker and return its node name."""
        usual = ("--concurrency", "1", "--prefetch-multiplier", "60" if profile == "throughput" else "1")
        return self.launch(app, *usual, *options, **{PROFILE_VARIABLE: profile})

    def runs(self) -> list[Any]:
        return [json.loads(line) for line in (self.folder / "runs").read_text().split("\n")[:-1]]

    def wait_for(self, *numbers: int) -> list[dict[str, Any]]:
        """Wait until these tasks have started; return all runs."""
        eventually(lambda: {run["number"] for run in self.runs()} >= set(numbers), what="the tasks started")
        return self.runs()

    def repeated(self, count: int) -> dict[int, int]:
        """Wait until tasks 0 to ``count`` - 1 are done; return the runs of each that ran more than once."""
        self.wait_for(*range(count))
        eventually(lambda: not self.cluster.waiting(QUEUE), what="the queue is empty")
        # A requeued task is delivered before this one.
        self._app.send_task("step", [count], queue=QUEUE, ignore_result=True)
        runs = Counter(run["number"] for run in self.wait_for(count))
        return {number: times for number, times in runs.items() if times > 1}

    def release(self, number: int) -> None:
        """Unblock a task with the action `block` or `retry`."""
        (self.folder / f"release-{number}").touch()

    def inspect(self, name: str, command: str) -> Any:
        return getattr(self.control.inspect([name], timeout=WAIT_TIMEOUT, limit=1), command)()[name]


@pytest.fixture
def workers(cluster: LocalCluster, app: Celery, tmp_path: Path) -> Iterator[BatchWorkers]:
    with contextlib.closing(BatchWorkers(cluster, app, QUEUE, tmp_path)) as made:
        yield made


def test_only_the_running_task_is_active_and_each_task_counts_once(workers: BatchWorkers) -> None:
    workers.send(WARM + 20, {WARM: "block"})
    node = workers.start(profile="throughput")
    workers.wait_for(WARM)
    assert [task["id"] for task in workers.inspect(node, "active")] == [workers.ids[WARM]]
    assert {task["id"] for task in workers.inspect(node, "reserved")} <= set(workers.ids[WARM + 1 :])
    assert workers.inspect(node, "stats")["total"] == {"step": WARM + 1}


def test_terminating_a_finished_task_does_not_signal_the_next(workers: BatchWorkers) -> None:
    workers.send(WARM + 20, {WARM: "block"})
    node = workers.start(profile="throughput")
    workers.wait_for(WARM)
    workers.control.revoke(
        workers.ids[WARM - 1], [node], terminate=True, reply=True, timeout=WAIT_TIMEOUT, limit=1
    )
    workers.release(WARM)
    assert workers.repeated(WARM + 20) == {}
    assert len({run["pid"] for run in workers.runs()}) == 1


def test_terminating_a_task_reruns_no_other(workers: BatchWorkers) -> None:
    workers.send(WARM + 20, {WARM - 1: "fail", WARM: "block"})
    workers.start(profile="throughput")
    workers.wait_for(WARM)
    workers.control.revoke(workers.ids[WARM], terminate=True)
    assert workers.repeated(WARM + 20) == {}


@pytest.mark.gate
def test_a_task_that_kills_its_process_reruns_no_other(workers: BatchWorkers) -> None:
    workers.send(WARM + 100, {WARM - 1: "fail", WARM: "crash"})
    workers.start(profile="throughput")
    eventually(lambda: sum(run["number"] == WARM for run in workers.runs()) == 2, what="the task ran again")
    assert workers.repeated(WARM + 100) == {WARM: 2}
    assert [run["number"] for run in workers.runs() if run["redelivered"]] == [WARM]


def test_a_process_that_survived_a_terminate_does_not_lose_a_later_task(workers: BatchWorkers) -> None:
    workers.send(5, {0: "block", 2: "crash"})
    workers.start()
    workers.wait_for(0)
    workers.control.revoke(workers.ids[0], terminate=True, signal="SIGUSR1")
    assert workers.repeated(5) == {2: 2}


def test_a_cold_shutdown_reruns_only_the_running_task(
    workers: BatchWorkers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(ENVIRONMENT, WAIT_VARIABLE, "3600")  # the timer does not stop the batch first
    workers.send(WARM + 20, {WARM: "block"})
    first = workers.start(profile="throughput")
    workers.wait_for(WARM)
    workers.quit(first)
    workers.release(WARM)
    workers.start()
    assert workers.repeated(WARM + 20) == {WARM: 2}


def test_a_retry_can_be_terminated_before_its_first_run_is_settled(
    workers: BatchWorkers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(ENVIRONMENT, WAIT_VARIABLE, "3600")
    retried = WARM - 1
    workers.send(WARM + 60, {retried: "retry", WARM: "block"})
    node = workers.start("--concurrency", "2", profile="throughput")
    eventually(lambda: sum(run["number"] == retried for run in workers.runs()) == 2, what="the retry runs")
    workers.control.revoke(
        workers.ids[retried], [node], terminate=True, reply=True, timeout=WAIT_TIMEOUT, limit=1
    )
    eventually(
        lambda: workers.ids[retried] not in {task["id"] for task in workers.inspect(node, "active")},
        what="the retry has ended",
    )


def test_an_exception_class_that_only_the_pool_process_has_fails_only_its_task(workers: BatchWorkers) -> None:
    workers.send(WARM + 100, dict.fromkeys((0, WARM), "plugin"))  # alone, and in a batch
    node = workers.start(profile="throughput")
    assert workers.repeated(WARM + 100) == {}
    eventually(lambda: not workers.inspect(node, "active"), what="every task is settled")


def test_max_tasks_per_child_counts_tasks(workers: BatchWorkers) -> None:
    workers.send(700)
    workers.start("--max-tasks-per-child", "300", profile="throughput")
    runs = workers.wait_for(*range(700))
    assert list(Counter(run["pid"] for run in runs).values()) == [300, 300, 100]


def test_max_memory_per_child_applies_after_each_task(workers: BatchWorkers) -> None:
    limit = 150 * KIB
    workers.send(WARM + 60, dict.fromkeys(range(WARM, WARM + 60), "leak"))
    workers.start("--max-memory-per-child", str(limit), profile="throughput")
    runs = workers.wait_for(*range(WARM + 60))
    assert len({run["pid"] for run in runs}) > 1
    assert max(run["kib"] for run in runs) <= limit + KIB, "no task starts in a process above the limit"


def test_the_only_consumer_runs_tasks_in_order(workers: BatchWorkers) -> None:
    workers.send(600, dict.fromkeys(range(59, 600, 60), "sleep"))
    workers.start()
    runs = workers.wait_for(*range(600))
    assert [run["number"] for run in runs] == list(range(600))
    assert not any(run["redelivered"] for run in runs)


def test_a_priority_overtakes_on_the_only_consumer_after_short_tasks(
    workers: BatchWorkers, app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(ENVIRONMENT, WAIT_VARIABLE, "1")  # tasks count as short on a busy machine too
    workers.send(WARM)
    node = workers.start()
    workers.wait_for(*range(WARM))
    eventually(lambda: "prefetching 1 " in workers.log(node), what="the prefetch is lowered")
    eventually(lambda: workers.inspect(node, "stats")["prefetch_count"] == 1, what="the prefetch is 1")
    workers.send(50, {0: "block"})
    app.send_task("step", [WARM], queue=QUEUE, ignore_result=True, priority=9)
    workers.release(0)
    assert WARM in [run["number"] for run in workers.wait_for(WARM)][WARM : WARM + 3]


def test_a_node_that_joins_later_gets_the_prefetched_tasks_as_first_deliveries(workers: BatchWorkers) -> None:
    workers.send(WARM + 100, {WARM: "block"})
    workers.start()
    workers.wait_for(WARM)
    other = workers.start(profile="throughput")  # a fixed prefetch: lowering it can requeue a message
    runs = workers.wait_for(*range(WARM + 100))
    assert {run["node"] for run in runs if run["number"] > WARM} == {other}
    assert not any(run["redelivered"] for run in runs)


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_tasks_requeued_by_a_warm_shutdown_are_first_deliveries(workers: BatchWorkers, pool: str) -> None:
    workers.send(40, {10: "block"})
    first = workers.start("--pool", pool, profile="throughput")
    workers.wait_for(10)
    workers.stop(first)
    workers.start(profile="throughput")
    assert not any(run["redelivered"] for run in workers.wait_for(*range(40)))


def test_each_task_is_logged_once_although_its_process_dies_later(workers: BatchWorkers) -> None:
    workers.send(WARM + 20, {WARM - 50: "eager", WARM: "crash"})
    node = workers.start()
    eventually(
        lambda: "step[eager] succeeded" in workers.log(node), what="the line of a running task's eager call"
    )
    workers.release(WARM - 50)
    assert workers.repeated(WARM + 20) == {WARM: 2}
    assert workers.inspect(node, "stats")["clusterkit_fast_path"]["finished"]
    workers.stop(node)
    workers.join(node)
    lines = Counter(re.findall(r"Task step\[(\S+)\] (received,|succeeded)", workers.log(node)))
    assert {lines[task_id, what] for task_id in workers.ids for what in ("received,", "succeeded")} == {1}


#: Action of `observedapp` -> number of calls, and their options.
WORKLOAD: dict[str, tuple[int, dict[str, Any]]] = {
    "succeed": (120, {}),
    **{action: (5, {}) for action in ("fail", "retry", "requeue", "ignore", "chord", "chain", "early")},
    **{action: (1, {}) for action in ("die", "overrun", "terminate")},
    "slow": (2, {}),
    "revoke": (3, {}),
    "expired": (3, {"headers": {"expires": "2020-01-01T00:00:00+00:00"}}),
    "own-limit": (3, {"time_limit": 100}),
    "shadow": (3, {"shadow": "other name", "kwargsrepr": 'hidden "é"', "priority": 1}),
    "custom-options": (10, {"tenant": "a", "user_id": 7}),
    "redis-order": (10, {"headers": {"clusterkit-priority": 7}}),
    "nested-name": (3, {"headers": {"a": {"task": "limited"}}}),
}
#: Times, process ids, job numbers and the names of the run and its node.
VARYING = re.compile(
    r"\d+\.\d+(e-\d+)?|(?<=Job: )\d+|run-\w+|default\.[yz]|(?<=gen)\d+|[0-9a-f-]{36}"
    r"|(?<=Pool process )\d+|(?<=memory size )[^.]+|(?<=memory\": )\d+|\de-\d+"
)


def submit(app: Celery, task_id: str, action: str) -> None:
    name = {"overrun": "limited", "early": "early"}.get(action, "act")

    def signature(suffix: str = "") -> Any:
        options = {"task_id": task_id + suffix, "queue": QUEUE, **WORKLOAD[action][1]}
        return app.signature(name, kwargs={"action": action}, options=options)

    if action == "chord":
        chord([signature("-part")], signature(), app=app).apply_async()
    else:
        (signature("-first") | signature() if action == "chain" else signature()).apply_async()


def observe(
    workers: BatchWorkers, app: Celery, actions: list[str], pool: str, profile: str
) -> tuple[dict[str, Any], Any]:
    """Run ``actions`` on a new node. Return all that was observed of each task, and the node's statistics."""
    run = f"run-{uuid.uuid4().hex[:8]}"
    tasks = {f"{run}-{action}-{number}": action for number, action in enumerate(actions)}
    options = ("--pool", pool, "--concurrency", "2", "--prefetch-multiplier", "60", "--task-events")
    node = workers.start(*options, profile=profile, app="observedapp")
    for name in ("act", "limited") * 10:  # only tasks that are known to be short take the fast path
        app.send_task(name, kwargs={"action": ""}, queue=QUEUE).get(timeout=WAIT_TIMEOUT)
    events: list[dict[str, Any]] = []
    with workers.control.app.connection_for_read() as connection:
        receiver = workers.control.app.events.Receiver(connection, handlers={"*": events.append})
        receiver.on_consume_ready = lambda *_, **__: None
        with receiver.consumer_context() as (reader, *_):

            def wait_for(ids: set[str], *kinds: str) -> None:
                def have_arrived() -> bool:
                    with contextlib.suppress(TimeoutError):
                        while True:
                            reader.drain_events(timeout=0.05)
                    return ids <= {event["uuid"] for event in events if event["type"] in kinds}

                eventually(have_arrived, what=f"the events {kinds}")

            def ids_of(*wanted: str) -> set[str]:
                return {task_id for task_id, action in tasks.items() if action in wanted}

            workers.control.revoke(list(ids_of("revoke")))
            eventually(lambda: ids_of("revoke") <= set(workers.inspect(node, "revoked")), what="the revoke")
            for task_id, action in tasks.items():
                submit(app, task_id, action)
            wait_for(ids_of("fail", "overrun"), "task-failed")
            wait_for(ids_of("terminate", "ignore"), "task-started")
            revoked = ids_of("revoke", "expired", "terminate")
            wait_for(tasks.keys() - revoked - ids_of("fail", "overrun", "ignore"), "task-succeeded")
            workers.control.revoke(list(ids_of("terminate")), terminate=True, signal="KILL")
            wait_for(revoked, "task-revoked")
    stats = workers.inspect(node, "stats")
    workers.stop(node)
    workers.join(node)
    entries = [*workers.runs(), *([task, "state", app.AsyncResult(task).state] for task in tasks)]
    entries += [
        [event.get("uuid"), "event", event | {"clock": 0, "pid": event["pid"] == stats["pid"]}]
        for event in events
        if event["type"] != "task-sent"  # it can arrive after the task has ended
    ]
    seen: dict[str, list[str]] = defaultdict(list)
    for task_id, *entry in entries:
        if str(task_id).startswith(run):
            seen[task_id.removeprefix(run)].append(VARYING.sub("*", json.dumps(entry, sort_keys=True)))
    return {task_id: sorted(found) for task_id, found in seen.items()}, stats


@pytest.mark.parametrize(
    ("pool", "impossible"),
    [
        pytest.param("prefork", (), marks=pytest.mark.gate, id="prefork"),
        pytest.param("gevent", ("die",), id="gevent"),
        pytest.param("eventlet", ("die", "overrun"), id="eventlet"),
    ],
)
def test_the_fast_path_and_celerys_path_are_indistinguishable(
    workers: BatchWorkers, app: Celery, pool: str, impossible: tuple[str, ...]
) -> None:
    """Compares each task's state, request, signals, events and log records. $TEST_SEED selects the order."""
    actions = [action for action, (count, _) in WORKLOAD.items() for _ in range(count)]
    actions = [action for action in actions if action not in impossible]
    random.Random(os.environ.get("TEST_SEED", "37")).shuffle(actions)  # noqa: S311
    fast, fast_stats = observe(workers, app, actions, pool, "default")
    usual, usual_stats = observe(workers, app, actions, pool, "long-tasks")  # that has no fast path
    assert fast_stats["clusterkit_fast_path"]["finished"] > 20, "more than the warm-up"
    obstacles = fast_stats["clusterkit_fast_path"]["obstacles"]
    assert obstacles.pop("early") == "early acknowledgement"
    assert all(name.startswith("clusterkit.drill.") for name in obstacles)
    assert "clusterkit_fast_path" not in usual_stats
    assert fast.keys() == usual.keys()
    assert all('"user_id": 7' in "".join(fast[key]) for key in fast if "custom-options" in key)
    for task_id in usual:
        assert fast[task_id] == usual[task_id], task_id
    assert fast_stats["total"] == usual_stats["total"]
