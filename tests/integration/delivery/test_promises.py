"""Tests the guarantees in docs/promises.md on every pool to which they apply.

Each test covers one guarantee. All tests share the `everypool` cluster.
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

import psutil
import pytest
from celery import Celery, chord, group
from celery.exceptions import ChordError, TimeLimitExceeded
from celery.result import AsyncResult

from clusterkit.ops.queues import transport
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime import client
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.errors import NotAllowedError
from tests.support.clusters import everypool
from tests.support.clusters.everypool import POOLS
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually, suspended
from tests.support.servers.resultstore import error_count, unwritable

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)

#: Exceptions that do not inherit from `Exception`, and normally terminate a process, thread or greenlet.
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
#: Nodes whose pools can terminate a task at its hard time limit or when the broker connection is lost.
CAN_TERMINATE_TASKS = ("default", "batches", "gevent")
#: The number of unrelated revoked ids: more than a node lists, and more than fit in one control command.
OTHERS = 6_000


@pytest.fixture(scope="module")
def store(cluster: LocalCluster) -> Any:
    """A result store client with the operator's permissions."""
    return operator_app(cluster.model).backend.client


@pytest.fixture
def gate(store: Any) -> Iterator[str]:
    """The key that `hold` tasks wait for. Teardown sets it, so that a failed test leaves no slot occupied."""
    name = str(uuid.uuid4())
    yield name
    open_gate(store, name)


def open_gate(store: Any, gate: str) -> None:
    store.set(f"clusterkit:executions:{gate}", 1, ex=3_600)


def runs(store: Any, result: AsyncResult) -> list[int]:
    """Return the pid of each recorded run of a task."""
    return [int(pid) for pid in store.lrange(f"clusterkit:executions:{result.id}", 0, -1)]


def log_contains(log: Path, what: str) -> bool:
    """Return whether a log contains ``what``. A node may log a task well after storing its result."""
    return what in log.read_text(errors="replace")


def wait_until_settled(cluster: LocalCluster) -> None:
    """Wait until no queue has ready or unacknowledged messages."""

    def held() -> int:
        queues = cluster.broker().queues()
        return sum(queues[name].ready + queues[name].unacknowledged for name in POOLS)

    eventually(lambda: not held(), what="every message is settled", cluster=cluster, every=2)


def wait_for_redelivery(cluster: LocalCluster, sent: list[AsyncResult]) -> None:
    """Wait until each `sleep_once` task has succeeded on redelivery, after its first run was terminated."""

    def outcomes() -> set[Any]:
        # Use new objects: an AsyncResult caches a failure once it has seen one.
        results = [AsyncResult(result.id, app=result.app) for result in sent]
        return {result.result if result.state == "SUCCESS" else "" for result in results}

    eventually(lambda: outcomes() == {"delivered again"}, what="each ran again", cluster=cluster)
    wait_until_settled(cluster)


def assert_results(cluster: LocalCluster, app: Celery, expected: dict[str, Any]) -> None:
    """Wait until the task ids have the ``expected`` results; a reused id has an older one at first."""

    def wrong() -> dict[str, Any]:
        found = {task_id: app.backend.get_result(task_id) for task_id in expected}
        return {task_id: result for task_id, result in found.items() if result != expected[task_id]}

    deadline = time.monotonic() + WAIT_TIMEOUT
    while (left := wrong()) and time.monotonic() < deadline:
        time.sleep(0.5)
    assert not left, f"{len(left)} of {len(expected)} tasks have a wrong result: {left}\n{cluster.logs(3)}"


@pytest.mark.gate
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


@pytest.mark.gate
@pytest.mark.core
def test_tasks_keep_their_results_while_the_result_store_cannot_write_to_its_disk(
    cluster: LocalCluster, app: Celery, store: Any
) -> None:
    def echo(queue: str, *arguments: Any, **options: Any) -> Any:
        return app.signature("promises.app.echo", arguments, queue=queue, **options)

    def refused() -> int:
        return error_count(store, "MISCONF")

    # Sending a chord writes to the store, so send it first; it waits while the nodes are suspended.
    with contextlib.ExitStack() as fault:
        with suspended(psutil.Process(cluster.pid_of(f"worker-{name}")) for name in POOLS):
            chords = {name: chord([echo(name, 1), echo(name, 2)], echo(name), app=app)() for name in POOLS}
            fault.enter_context(unwritable(store))
        sent = {echo(name, number).delay().id: number for name in POOLS for number in range(10)}
        before = refused()
        eventually(lambda: refused() > before + len(sent), what="writes are refused", cluster=cluster)
    assert_results(cluster, app, {**sent, **{whole.id: [1, 2] for whole in chords.values()}})
    wait_until_settled(cluster)


@pytest.mark.core
def test_replaced_pool_process_is_logged_with_the_reason_and_counted(
    cluster: LocalCluster, app: Celery
) -> None:
    names = [name for name, pool in POOLS.items() if pool == "prefork"]

    def replaced() -> Counter[str]:
        """Return the number of replaced pool processes by reason, summed over the prefork nodes."""
        stats = (
            operator_app(cluster.model).control.inspect(timeout=WAIT_TIMEOUT, limit=len(POOLS)).stats() or {}
        )
        by_name = {
            logical(node): node_stats for node, node_stats in stats.items()
        }  # strips a slot suffix such as `.b`
        return sum(
            (Counter(by_name[f"{name}@localhost"]["clusterkit_replaced"]) for name in names), Counter()
        )

    def is_logged(name: str, text: str) -> bool:
        return any(log_contains(log, text) for log in (cluster.home / "log").glob(f"worker-{name}.*log"))

    before = replaced()
    for name in names:
        pid = app.send_task("promises.app.grow", [600], queue=name).get(timeout=WAIT_TIMEOUT)
        next(process for process in cluster.pool(name) if process.pid != pid).kill()
        message = f"pool process {pid} is replaced after"
        eventually(functools.partial(is_logged, name, message), what=message, cluster=cluster)
    eventually(
        lambda: replaced() - before == {"memory": len(names), "died": len(names)},
        what="they are counted",
        cluster=cluster,
    )


@pytest.mark.gate
def test_rate_limited_tasks_do_not_block_others_and_each_runs_once(
    cluster: LocalCluster, app: Celery, store: Any
) -> None:
    limited, operator = "promises.app.limited", operator_app(cluster.model)
    set_rate_limit = functools.partial(
        operator.control.rate_limit, limited, reply=True, timeout=WAIT_TIMEOUT, limit=len(POOLS)
    )
    assert len(set_rate_limit("1/h")) == len(POOLS)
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
    set_rate_limit("60/m")
    for name, mark in marks.items():
        assert len(sent[name].get(timeout=WAIT_TIMEOUT)) == 10, name
        _, *start_times = sorted(float(at) for at in store.lrange(f"clusterkit:executions:{mark}", 0, -1))
        assert len(start_times) == 9, name
        assert all(at > changed_at + number - 0.1 for number, at in enumerate(start_times)), name
    wait_until_settled(cluster)


@pytest.mark.gate
def test_cluster_rate_limit_applies_across_all_nodes(app: Celery, store: Any) -> None:
    mark, sent_at = str(uuid.uuid4()), time.time()
    sent = group(app.signature("promises.app.limited_together", [mark], queue=name) for name in POOLS)
    sent.apply_async().get(timeout=WAIT_TIMEOUT)
    start_times = sorted(float(at) for at in store.lrange(f"clusterkit:executions:{mark}", 0, -1))
    assert len(start_times) == len(POOLS)
    assert all(at > sent_at + number - 0.1 for number, at in enumerate(start_times))


@pytest.mark.gate
@pytest.mark.parametrize("task", ["fail", "fail_in_own_class"])
@pytest.mark.core
def test_any_exception_fails_the_task_once_and_kills_no_process(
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
    wait_until_settled(cluster)
    for (name, what), result in sent.items():
        (pid,) = runs(store, result)
        assert psutil.pid_exists(pid), (name, what)
    assert {name: cluster.pid_of(f"worker-{name}") for name in POOLS} == mains


@pytest.mark.gate
@pytest.mark.core
def test_hard_time_limit_applies_when_the_soft_limit_is_longer(cluster: LocalCluster, app: Celery) -> None:
    """The soft limit is 300 s on pools that support one; the task's hard limit is shorter."""
    sent = [
        app.send_task("promises.app.sleep_once", [60], queue=name, time_limit=3, **soft)
        for name in CAN_TERMINATE_TASKS
        for soft in ({}, {"soft_time_limit": 300})
    ]
    for result in sent:
        with pytest.raises(TimeLimitExceeded):
            result.get(timeout=WAIT_TIMEOUT)
    wait_until_settled(cluster)


@pytest.mark.core
def test_connection_loss_terminates_and_redelivers_running_tasks(
    cluster: LocalCluster, app: Celery, store: Any
) -> None:
    names = (*CAN_TERMINATE_TASKS, "eventlet")
    sent = [app.send_task("promises.app.sleep_once", [WAIT_TIMEOUT], queue=name) for name in names]
    eventually(lambda: all(runs(store, result) for result in sent), what="the tasks run", cluster=cluster)
    command = [str(cluster.home / "bin" / "rabbitmqctl"), "-q", "close_all_connections", "--global", "a test"]
    subprocess.run(command, check=True, capture_output=True)
    wait_for_redelivery(cluster, sent)
    cluster.healthy()


@pytest.mark.long
def test_a_reconnected_node_finishes_a_long_task_during_a_warm_shutdown(
    cluster: LocalCluster, app: Celery, store: Any
) -> None:
    """The task outlasts the watchdog's timeout and two heartbeats, so the node's timers must keep firing."""
    names = [name for name in POOLS if name != "solo"]
    mains = [psutil.Process(cluster.pid_of(f"worker-{name}")) for name in names]
    command = [str(cluster.home / "bin" / "rabbitmqctl"), "-q", "close_all_connections", "--global", "a test"]
    subprocess.run(command, check=True, capture_output=True)
    sent = [app.send_task("promises.app.sleep_once", [100], queue=name, time_limit=200) for name in names]
    eventually(lambda: all(runs(store, result) for result in sent), what="the tasks run", cluster=cluster)
    for main in mains:
        main.terminate()
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == ["slept to the end"] * len(names)
    eventually(lambda: not any(main.is_running() for main in mains), what="the nodes exit", cluster=cluster)
    cluster.healthy()


@pytest.mark.gate
@pytest.mark.core
def test_terminated_task_is_revoked_and_frees_its_slot(
    cluster: LocalCluster, app: Celery, store: Any
) -> None:
    names = (*CAN_TERMINATE_TASKS, "eventlet")
    # One task per slot.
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
    wait_until_settled(cluster)
    assert [len(runs(store, result)) for result in sent] == [1] * len(sent)


@pytest.mark.gate
@pytest.mark.core
def test_revoke_stops_queued_tasks_and_lets_running_tasks_finish(
    cluster: LocalCluster, app: Celery, store: Any, gate: str
) -> None:
    """All slots are occupied, so the other tasks stay queued until the gate opens."""
    operator = operator_app(cluster.model)
    slots = [name for name, pool in POOLS.items() for _ in range(1 if pool == "solo" else 2)]
    hold = app.signature("promises.app.hold", [gate])
    echo = app.signature("promises.app.echo", ["called back"], immutable=True, queue="default")
    whole = chord([hold.clone().set(queue=name) for name in slots if name != "default"], echo, app=app)()
    parts = whole.parent.results
    others = [hold.clone().set(queue="default").apply_async() for name in slots if name == "default"]
    eventually(
        lambda: all(runs(store, result) for result in parts + others), what="they run", cluster=cluster
    )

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
    with pytest.raises(NotAllowedError, match="revoker"):  # must not break the revokes below
        revoker.control.inspect().ping()
    for (_, kind), candidate in waiting.items():
        if kind != "stamped":
            AsyncResult(candidate.id, app=revoker).revoke()
    revoker.control.revoke_by_stamped_headers({"order": [gate]})
    operator.control.revoke([str(uuid.uuid4()) for _ in range(OTHERS)])
    # The `solo` node handles no commands while its task runs. A reply from another node means that it has
    # handled all earlier commands.
    responsive = len(POOLS) - 1
    replies = operator.control.revoke(
        [part.id for part in parts], reply=True, timeout=WAIT_TIMEOUT, limit=responsive
    )
    assert len(replies) == responsive
    assert {AsyncResult(part.id, app=app).state for part in parts} == {"PENDING", "STARTED"}
    assert all(store.zscore(revokes.KEY, revokes.RUNS + part.id) for part in parts if part.state == "PENDING")
    # The restarted node has received none of the revoke commands.
    psutil.Process(cluster.pid_of("worker-default")).kill()

    open_gate(store, gate)
    assert whole.get(timeout=WAIT_TIMEOUT) == "called back"
    assert [result.get(timeout=WAIT_TIMEOUT) for result in parts + others] == ["finished"] * len(slots)
    for what, result in waiting.items():
        eventually(result.ready, what=f"{what} has finished", cluster=cluster)
        assert (result.state, runs(store, result)) == ("REVOKED", []), what


@pytest.mark.gate
@pytest.mark.core
def test_chord_finishes_when_the_process_of_its_last_part_dies(app: Celery, store: Any) -> None:
    def sent(queue: str, step: str, *, fails: bool = False) -> AsyncResult:
        part = app.signature("promises.app.lost_before", [step], {"fails": fails}, queue=queue)
        return chord([part], app.signature("promises.app.echo", queue=queue), app=app).apply_async()

    # Kill the process before the part is counted, and after it has claimed the call of the chord body. With
    # gevent, the whole node exits.
    steps = [
        ("default", "on_chord_part_return"),
        ("batches", "restore_group"),
        ("gevent", "on_chord_part_return"),
    ]
    chords = [(step, sent(queue, step)) for queue, step in steps]
    failing = sent("default", "chord_error_from_stack", fails=True)
    for step, whole in chords:
        assert whole.get(timeout=WAIT_TIMEOUT) == [step]
        is_stored = step == "restore_group"  # the result is stored together with the count
        assert len(runs(store, whole.parent.results[0])) == (1 if is_stored else 2)
    with pytest.raises(ChordError, match="chord_error_from_stack"):
        AsyncResult(failing.id, app=app).get(timeout=WAIT_TIMEOUT)
