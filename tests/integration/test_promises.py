"""What docs/promises.md says, on every pool that it can concern.

A test here is one promise, in its words. All share the cluster of `everypool`.
"""

from __future__ import annotations

import contextlib
import functools
import json
import subprocess
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import everypool
import psutil
import pytest
from celery import Celery, chord, group
from celery.exceptions import ChordError
from celery.result import AsyncResult
from everypool import POOLS
from harness import WAIT_TIMEOUT, LocalCluster, eventually, suspended
from resultstore import unwritable

from clusterkit.ops.queues import transport
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime import client
from clusterkit.runtime._config.node_name import logical
from clusterkit.runtime._store import revokes
from clusterkit.runtime._worker.recycling import STATS
from clusterkit.runtime.errors import NotAllowedError

SETTINGS = everypool.SETTINGS

#: What is no `Exception` in Python, and would end a program, a thread or a greenlet.
EXITS = (
    "builtins:SystemExit",
    "builtins:KeyboardInterrupt",
    "builtins:GeneratorExit",
    "builtins:BaseException",
    "asyncio:CancelledError",
    "gevent:Timeout",
    "greenlet:GreenletExit",
    "promises.app:UnprintableError",
)
#: Pools that end a task for its hard time limit, or when its connection is lost.
CAN_END_TASKS = ("default", "batches", "gevent")
#: Revoked tasks: more than a node lists, and more than one command has.
OTHERS = 6_000


@pytest.fixture(scope="module")
def store(cluster: LocalCluster) -> Any:
    """The result store, with all rights."""
    return operator_app(cluster.model).backend.client


@pytest.fixture
def gate(store: Any) -> Iterator[str]:
    """What tasks of `hold` wait for; or they would have the slots in all tests after one that fails."""
    name = str(uuid.uuid4())
    yield name
    open_gate(store, name)


def open_gate(store: Any, gate: str) -> None:
    store.set(f"clusterkit:executions:{gate}", 1, ex=3_600)


def runs(store: Any, result: AsyncResult) -> list[int]:
    """The process of each run that a task noted."""
    return [int(pid) for pid in store.lrange(f"clusterkit:executions:{result.id}", 0, -1)]


def says(log: Path, what: str) -> bool:
    """Whether a node has logged something; of a task it may do so when the result is long there."""
    return what in log.read_text(errors="replace")


def nothing_is_held(cluster: LocalCluster) -> None:
    """Wait until no queue has a message, nor any node one that it has not acknowledged."""

    def held() -> int:
        with cluster.broker() as broker:
            queues = broker.queues()
        return sum(queues[name].ready + queues[name].unacknowledged for name in POOLS)

    eventually(lambda: not held(), what="every message is settled", cluster=cluster, every=2)


def ran_again(cluster: LocalCluster, sent: list[AsyncResult]) -> None:
    """Wait until each task of `sleep_once` has succeeded, by a run that came after one that was ended."""

    def outcomes() -> set[Any]:
        # Asked anew: a result that was a failure once remembers that.
        results = [AsyncResult(result.id, app=result.app) for result in sent]
        return {result.result if result.state == "SUCCESS" else "" for result in results}

    eventually(lambda: outcomes() == {"delivered again"}, what="each ran again", cluster=cluster)
    nothing_is_held(cluster)


def assert_results(cluster: LocalCluster, app: Celery, expected: dict[str, Any]) -> None:
    """Wait until the task ids have the ``expected`` results; a reused id has an older one at first."""

    def wrong() -> dict[str, Any]:
        found = {task_id: app.backend.get_result(task_id) for task_id in expected}
        return {task_id: result for task_id, result in found.items() if result != expected[task_id]}

    deadline = time.monotonic() + WAIT_TIMEOUT
    while (left := wrong()) and time.monotonic() < deadline:
        time.sleep(0.5)
    assert not left, f"{len(left)} of {len(expected)} tasks have a wrong result: {left}\n{cluster.logs(3)}"


@pytest.mark.parametrize("producer", ["kit", "stock"])
@pytest.mark.core
def test_a_redelivered_task_runs_although_an_earlier_task_with_its_id_succeeded(
    producer: str, cluster: LocalCluster, app: Celery
) -> None:
    def publish(task_id: str, queue: str, value: str) -> None:
        if producer == "kit":
            app.send_task("promises.app.requeued", [value], task_id=task_id, queue=queue)
            return
        properties = {"content_type": "application/json", "content_encoding": "utf-8", "delivery_mode": 2}
        headers = {"task": "promises.app.requeued", "id": task_id}
        message = transport.Message(json.dumps([[value], {}, {}]).encode(), properties, headers)
        with transport.connected(cluster.model) as connection:
            transport.Publisher(connection, cluster.model).publish(message, queue)

    ids = {str(uuid.uuid4()): queue for queue in POOLS}
    for value in ("first", "second"):
        for task_id, queue in ids.items():
            publish(task_id, queue, value)
        assert_results(cluster, app, dict.fromkeys(ids, value))


@pytest.mark.core
def test_tasks_keep_their_results_while_the_result_store_cannot_write_to_its_disk(
    cluster: LocalCluster, app: Celery, store: Any
) -> None:
    def echo(queue: str, *arguments: Any, **options: Any) -> Any:
        return app.signature("promises.app.echo", arguments, queue=queue, **options)

    def refused() -> int:
        return int(store.info("errorstats").get("errorstat_MISCONF", {"count": 0})["count"])

    # A chord needs the store to be sent, so it is sent first and waits in the stopped nodes' queues.
    with contextlib.ExitStack() as fault:
        with suspended(psutil.Process(cluster.pid_of(f"worker-{name}")) for name in POOLS):
            chords = {name: chord([echo(name, 1), echo(name, 2)], echo(name), app=app)() for name in POOLS}
            fault.enter_context(unwritable(store))
        sent = {echo(name, number).delay().id: number for name in POOLS for number in range(10)}
        before = refused()
        eventually(lambda: refused() > before + len(sent), what="writes are refused", cluster=cluster)
    assert_results(cluster, app, {**sent, **{whole.id: [1, 2] for whole in chords.values()}})
    nothing_is_held(cluster)


@pytest.mark.core
def test_a_pool_process_that_is_replaced_is_named_with_the_reason_and_counted(
    cluster: LocalCluster, app: Celery
) -> None:
    names = [name for name, pool in POOLS.items() if pool == "prefork"]

    def replaced() -> Counter[str]:
        """How many processes were, by reason; of all nodes together."""
        stats = (
            operator_app(cluster.model).control.inspect(timeout=WAIT_TIMEOUT, limit=len(POOLS)).stats() or {}
        )
        by_name = {logical(node): said for node, said in stats.items()}  # one that was handed over is `.b`
        return sum((Counter(by_name[f"{name}@localhost"][STATS]) for name in names), Counter())

    def is_logged(name: str, text: str) -> bool:
        return any(says(log, text) for log in (cluster.home / "log").glob(f"worker-{name}.*log"))

    before = replaced()
    for name in names:
        pid = app.send_task("promises.app.grow", [600], queue=name).get(timeout=WAIT_TIMEOUT)
        next(process for process in cluster.pool(name) if process.pid != pid).kill()
        told = f"pool process {pid} is replaced after"
        eventually(functools.partial(is_logged, name, told), what=told, cluster=cluster)
    eventually(
        lambda: replaced() - before == {"memory": len(names), "died": len(names)},
        what="they are counted",
        cluster=cluster,
    )


def test_tasks_that_wait_for_their_rate_hold_up_no_other_and_each_runs_once(
    cluster: LocalCluster, app: Celery, store: Any
) -> None:
    limited, operator = "promises.app.limited", operator_app(cluster.model)
    sets = functools.partial(
        operator.control.rate_limit, limited, reply=True, timeout=WAIT_TIMEOUT, limit=len(POOLS)
    )
    assert len(sets("1/h")) == len(POOLS)
    marks = {name: str(uuid.uuid4()) for name in POOLS}
    sent = {
        name: chord(app.signature(limited, [mark], queue=name, compression="zlib") for _ in range(10))(
            app.signature("promises.app.echo", queue=name)
        )
        for name, mark in marks.items()
    }
    for name in POOLS:
        assert (
            app.send_task("promises.app.echo", ["at once"], queue=name).get(timeout=WAIT_TIMEOUT) == "at once"
        )
    assert all(store.llen(f"clusterkit:executions:{mark}") <= 1 for mark in marks.values())
    changed_at = time.time()
    sets("60/m")
    for name, mark in marks.items():
        assert len(sent[name].get(timeout=WAIT_TIMEOUT)) == 10, name
        _, *began = sorted(float(at) for at in store.lrange(f"clusterkit:executions:{mark}", 0, -1))
        assert len(began) == 9, name
        assert all(at > changed_at + number - 0.1 for number, at in enumerate(began)), name
    nothing_is_held(cluster)


@pytest.mark.core
def test_a_rate_of_the_cluster_is_kept_by_all_nodes_together(app: Celery, store: Any) -> None:
    mark, sent_at = str(uuid.uuid4()), time.time()
    sent = group(app.signature("promises.app.limited_together", [mark], queue=name) for name in POOLS)
    sent.apply_async().get(timeout=WAIT_TIMEOUT)
    began = sorted(float(at) for at in store.lrange(f"clusterkit:executions:{mark}", 0, -1))
    assert len(began) == len(POOLS)
    assert all(at > sent_at + number - 0.1 for number, at in enumerate(began))


@pytest.mark.parametrize("task", ["fail", "fail_in_own_class"])
@pytest.mark.core
def test_whatever_a_task_raises_is_its_result_after_one_run_and_ends_no_process(
    task: str, cluster: LocalCluster, app: Celery, store: Any
) -> None:
    mains = {name: cluster.pid_of(f"worker-{name}") for name in POOLS}
    sent = {
        (name, what): app.send_task(f"promises.app.{task}", [what], queue=name)
        for name in POOLS
        for what in (*EXITS, "builtins:MemoryError")
    }
    for (name, what), result in sent.items():
        error = result.get(timeout=WAIT_TIMEOUT, propagate=False)
        expected = "MemoryError" if "MemoryError" in what else "TaskExitedError"
        assert (result.state, type(error).__name__) == ("FAILURE", expected), (name, what)
        assert what.partition(":")[2] in result.traceback, (name, what)
    nothing_is_held(cluster)
    for (name, what), result in sent.items():
        (pid,) = runs(store, result)
        assert psutil.pid_exists(pid), (name, what)
    assert {name: cluster.pid_of(f"worker-{name}") for name in POOLS} == mains


@pytest.mark.core
def test_a_hard_time_limit_acts_also_when_the_soft_one_is_longer(cluster: LocalCluster, app: Celery) -> None:
    """A node's soft limit is 300 s where the pool knows one; the task's own hard limit is below it."""
    sent = [
        app.send_task("promises.app.sleep_once", [60], queue=name, time_limit=3, **soft)
        for name in CAN_END_TASKS
        for soft in ({}, {"soft_time_limit": 300})
    ]
    ran_again(cluster, sent)


@pytest.mark.core
def test_a_task_whose_node_loses_its_connection_is_ended_and_runs_again(
    cluster: LocalCluster, app: Celery, store: Any
) -> None:
    names = (*CAN_END_TASKS, "eventlet")
    sent = [app.send_task("promises.app.sleep_once", [WAIT_TIMEOUT], queue=name) for name in names]
    eventually(lambda: all(runs(store, result) for result in sent), what="the tasks run", cluster=cluster)
    command = [str(cluster.home / "bin" / "rabbitmqctl"), "-q", "close_all_connections", "--global", "a test"]
    subprocess.run(command, check=True, capture_output=True)
    ran_again(cluster, sent)
    cluster.healthy()


@pytest.mark.core
def test_a_running_task_that_is_terminated_is_revoked_and_its_slot_is_free(
    cluster: LocalCluster, app: Celery, store: Any
) -> None:
    names = (*CAN_END_TASKS, "eventlet")
    # As many as there are slots.
    sent = [
        app.send_task("promises.app.sleep_once", [WAIT_TIMEOUT], queue=name) for name in names for _ in "ab"
    ]
    eventually(lambda: all(runs(store, result) for result in sent), what="the tasks run", cluster=cluster)
    operator_app(cluster.model).control.revoke([result.id for result in sent], terminate=True)
    eventually(
        lambda: all(result.state == "REVOKED" for result in sent), what="they are revoked", cluster=cluster
    )
    for name in names:
        assert app.send_task("promises.app.echo", [name], queue=name).get(timeout=WAIT_TIMEOUT) == name
    nothing_is_held(cluster)
    assert [len(runs(store, result)) for result in sent] == [1] * len(sent)


@pytest.mark.core
def test_a_revoked_task_never_runs_and_one_that_runs_ends_as_it_would(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    """The slots of all nodes are taken, so that the other tasks wait until the gate is open."""
    operator = operator_app(cluster.model)
    slots = [name for name, pool in POOLS.items() for _ in range(1 if pool == "solo" else 2)]
    hold = app.signature("promises.app.hold", [gate])
    echo = app.signature("promises.app.echo", ["called back"], immutable=True, queue="default")
    whole = chord([hold.clone().set(queue=name) for name in slots if name != "default"], echo, app=app)()
    parts = whole.parent.results
    others = [hold.clone().set(queue="default").apply_async() for name in slots if name == "default"]
    eventually(lambda: all(runs(store, one) for one in parts + others), what="they run", cluster=cluster)

    kinds: dict[str, dict[str, Any]] = {
        "now": {},
        "delayed": {"countdown": 1},
        "stamped": {"stamped_headers": ["order"], "order": gate},
    }
    waiting = {
        (name, kind): app.send_task("promises.app.sleep_once", [0], queue=name, **options)
        for name in POOLS
        for kind, options in kinds.items()
    }
    with pytest.raises(NotAllowedError, match="producer"):
        whole.revoke()
    revoker = client.connect(path=cluster.home / "revoker.json", timeout=WAIT_TIMEOUT)
    with pytest.raises(NotAllowedError, match="revoker"):  # who may revoke may still do so afterwards
        revoker.control.inspect().ping()
    for (_, kind), one in waiting.items():
        if kind != "stamped":
            AsyncResult(one.id, app=revoker).revoke()
    revoker.control.revoke_by_stamped_headers({"order": [gate]})
    operator.control.revoke([str(uuid.uuid4()) for _ in range(OTHERS)])
    # The pool `solo` hears of nothing while its task runs; the others have heard all of it when they answer.
    hear = len(POOLS) - 1
    told = operator.control.revoke([one.id for one in parts], reply=True, timeout=WAIT_TIMEOUT, limit=hear)
    assert len(told) == hear
    assert {AsyncResult(one.id, app=app).state for one in parts} == {"PENDING", "STARTED"}
    assert all(store.zscore(revokes.KEY, revokes.RUNS + one.id) for one in parts if one.state == "PENDING")
    # Whoever takes its place has heard of nothing.
    psutil.Process(cluster.pid_of("worker-default")).kill()

    open_gate(store, gate)
    assert whole.get(timeout=WAIT_TIMEOUT) == "called back"
    assert [one.get(timeout=WAIT_TIMEOUT) for one in parts + others] == ["ended"] * len(slots)
    for what, result in waiting.items():
        eventually(result.ready, what=f"{what} has ended", cluster=cluster)
        assert (result.state, runs(store, result)) == ("REVOKED", []), what


@pytest.mark.core
def test_a_chord_ends_whenever_the_process_of_its_last_part_is_lost(app: Celery, store: Any) -> None:
    def sent(queue: str, step: str, *, fails: bool = False) -> AsyncResult:
        part = app.signature("promises.app.lost_before", [step], {"fails": fails}, queue=queue)
        return chord([part], app.signature("promises.app.echo", queue=queue), app=app).apply_async()

    # Before it is counted; when it is, and has claimed the call of the body. With gevent the node ends.
    steps = [
        ("default", "on_chord_part_return"),
        ("batches", "_chord_claim_extend_script"),
        ("gevent", "on_chord_part_return"),
    ]
    chords = [(step, sent(queue, step)) for queue, step in steps]
    failing = sent("default", "chord_error_from_stack", fails=True)
    for step, whole in chords:
        assert whole.get(timeout=WAIT_TIMEOUT) == [step]
        assert len(runs(store, whole.parent.results[0])) == 1, "its result was stored"
    with pytest.raises(ChordError, match="chord_error_from_stack"):
        AsyncResult(failing.id, app=app).get(timeout=WAIT_TIMEOUT)
