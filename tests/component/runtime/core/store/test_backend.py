"""The result backend against real servers: each role's permissions, and failover."""

from __future__ import annotations

import contextlib
import functools
import json
import math
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis.exceptions
from celery import Celery, chord, group
from celery.app.task import Context
from celery.app.utils import filter_hidden_settings
from celery.contrib.abortable import AbortableAsyncResult
from celery.contrib.testing.worker import start_worker
from celery.exceptions import TaskRevokedError
from celery.exceptions import TimeoutError as CeleryTimeoutError
from celery.result import AsyncResult, GroupResult
from kombu.exceptions import DecodeError
from redbeat.schedulers import acquire_distributed_beat_lock, get_redis

from clusterkit.ops.state.credentials import pki
from clusterkit.runtime import client
from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.results import parent_checks, result_consumer
from clusterkit.runtime.compute import large_values
from clusterkit.runtime.contract import counters as counts
from clusterkit.runtime.contract import schedule_keys
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.job_records import task_id as id_of_item
from clusterkit.runtime.core import task_counters
from clusterkit.runtime.core.store import backend as results
from clusterkit.runtime.core.store import connection, node_reports, revokes, settled
from clusterkit.runtime.core.store.chord_state import ChordState
from clusterkit.runtime.core.store.connection import (
    Address,
    RetryPolicy,
    StoreLoginError,
    ping_store,
    store_client,
)
from clusterkit.runtime.core.store.outcomes import Results
from clusterkit.runtime.errors import NotAllowedError, ResultTooLargeError, WaitTimeoutError
from clusterkit.runtime.monitor.catalogue.store_capacity import CLOSED_AT_ONCE
from clusterkit.runtime.scheduler.scheduler import Scheduler
from clusterkit.runtime.worker.admit.rates import ClusterRate
from tests.support.inputs import vaults
from tests.support.servers.ports import free_ports
from tests.support.servers.resultstore import (
    ADDRESSES,
    Store,
    cluster_file,
    error_count,
    program,
    running,
    unwritable,
    wait_until,
)


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    """Return one server."""
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Store]:
    """Return three servers with three Sentinels."""
    with running(tmp_path, replicated=True) as three:
        yield three


@pytest.fixture
def short_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the retry timeout to 1 s."""
    monkeypatch.setattr(connection, "RETRY_TIMEOUT", 1.0)
    monkeypatch.setattr(connection, "_FAILOVER_TIMEOUT", 1.0)


# Without a server.


def test_settings_contain_no_password() -> None:
    settings = results.store_settings(
        cluster_file(result_url="sentinel://u:secret@a:1/0;sentinel://u:secret@b:1/0")
    )
    shown = filter_hidden_settings(settings)  # as by `inspect conf`
    assert shown["redbeat_redis_url"] == "redis://a:1/0;redis://b:1/0"
    assert shown["result_backend"].startswith("clusterkit.runtime.core.store.backend:")
    assert "secret" not in repr(settings)


def test_url_password_is_unquoted() -> None:
    place = Address.parse("rediss://worker:a%2Fb%40c@10.0.0.1:6379/2")
    assert (place.username, place.password, place.port, place.database) == ("worker", "a/b@c", 6379, 2)


@pytest.mark.parametrize(
    ("role", "store_keys", "seconds"),
    [
        ("producer", {}, 30),
        ("producer", {"result_master": "results"}, 90),
        ("producer-web~2", {"store_replicas": 1}, 90),
        ("operator", {"result_master": "results"}, 30),
        ("worker", {"result_master": "results"}, None),
    ],
)
def test_retry_timeout_depends_on_role_and_replicas(role: str, store_keys: Any, seconds: int | None) -> None:
    assert connection.retry_timeout_of(cluster_file(role, **store_keys)) == seconds


def test_retry_policy_raises_the_last_error_after_its_timeout() -> None:
    start = time.monotonic()
    with pytest.raises(redis.exceptions.ConnectionError, match="away"):
        RetryPolicy(0.7).call_with_retry(raising(redis.exceptions.ConnectionError("away")), ignore)
    assert 0.5 <= time.monotonic() - start < 60


def test_unlimited_retry_policy_retries_until_success(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redis.retry.sleep", ignore)
    errors = [redis.exceptions.ResponseError("NOREPLICAS Not enough good replicas to write.")] * 2_000

    def do() -> str:
        if errors:
            raise errors.pop()
        return "done"

    assert RetryPolicy(None).call_with_retry(do, ignore) == "done"


@pytest.mark.parametrize(
    "error",
    [redis.exceptions.AuthenticationError("WRONGPASS"), redis.exceptions.NoPermissionError("no permission")],
)
def test_permission_errors_are_not_retried(error: Exception) -> None:
    tried: list[int] = []

    def do() -> None:
        tried.append(1)
        raise error

    with pytest.raises(type(error)):
        RetryPolicy(20).call_with_retry(do, ignore)
    assert tried == [1]


def test_store_outage_does_not_block_sending_and_fails_waiting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def submit() -> AsyncResult:
        app = Celery("unit", broker="memory://", set_as_current=False)
        results.attach(app, cluster_file(result_url="redis://producer:x@127.0.0.1:1/0"))
        return app.send_task("add", (1, 2))

    monkeypatch.setattr(connection, "RETRY_TIMEOUT", 60.0)
    start = time.monotonic()
    submit()
    assert time.monotonic() - start < 60
    monkeypatch.setattr(connection, "RETRY_TIMEOUT", 1.0)
    with pytest.raises(redis.exceptions.ConnectionError, match="has been unreachable"):
        submit().get(timeout=60)


def run(client: Any, *words: Any) -> Any:
    return client.execute_command(*words)


def raising(error: Exception) -> Callable[[], Any]:
    def do() -> Any:
        raise error

    return do


def ignore(*_: Any) -> None:
    return None


# Permissions.


def test_worker_and_producer_acls_allow_their_commands(store: Store) -> None:
    worker, producer = store.app("worker"), store.app("producer")
    adding, totalling = producer.signature("add"), producer.signature("total")
    with start_worker(worker, pool="solo", perform_ping_check=False):
        assert producer.send_task("add", (1, 2)).get(timeout=60) == 3
        grouped = group(adding.clone((i, i)) for i in range(5)).apply_async()
        assert grouped.get(timeout=60) == [0, 2, 4, 6, 8]
        assert (
            chord([adding.clone((i, 1)) for i in range(3)], totalling.clone(), app=producer)
            .apply_async()
            .get(timeout=60)
            == 6
        )
        complex_header = chord(
            [group(adding.clone((1, 1)), adding.clone((2, 2)))], totalling.clone(), app=producer
        )
        complex_header.apply_async()
        grouped.save()
        restored = producer.GroupResult.restore(grouped.id)
        assert restored.join_native(timeout=60) == [0, 2, 4, 6, 8]
        restored.forget()
        restored.delete()
        assert producer.GroupResult.restore(grouped.id) is None
        assert AsyncResult(grouped.results[0].id, app=producer).state == "PENDING"


@pytest.mark.parametrize("is_nested", [False, True])
def test_joins_a_group_whose_results_arrived_before_it_was_restored(store: Store, is_nested: bool) -> None:
    worker, producer = store.app("worker").backend, store.app("producer")
    ids = [f"early-{is_nested}-{number}" for number in range(2)]
    for number, task_id in enumerate(ids):
        worker.mark_as_done(task_id, number)
        producer.backend.result_consumer.on_state_change(worker.get_task_meta(task_id), None)
    restored = producer.GroupResult("inner", [producer.AsyncResult(task_id) for task_id in ids])
    if is_nested:
        restored = producer.GroupResult("outer", [restored])
    assert restored.join_native(timeout=60) == ([[0, 1]] if is_nested else [0, 1])


@pytest.mark.parametrize(("own", "hours"), [(None, 24), (timedelta(days=7), 168), (3_600, 1), (0, 0)])
def test_only_a_failure_expires_after_result_failure_expires(store: Store, own: Any, hours: int) -> None:
    app, found = store.app("worker"), []
    app.conf.result_failure_expires = own
    for state in ("RETRY", "REVOKED", "FAILURE"):
        app.backend.store_result(f"expiring {own}", KeyError(), state)
        found.append(round(store.admin(ADDRESSES[0]).ttl(f"celery-task-meta-expiring {own}") / 3_600))
    assert found == [24, 24, 24 if versions.NEEDS_BACKPORTS else hours]  # the setting is new in Celery 5.7
    assert results.expiry_settings(app) == ({} if own is None else {"result_failure_expires": hours * 3_600})


def test_a_result_that_is_too_large_is_a_failure(store: Store) -> None:
    worker, producer = store.app("worker"), store.app("producer")
    with start_worker(worker, pool="solo", perform_ping_check=False):
        sent = producer.send_task("add", ("x" * MAX_MESSAGE_SIZE, ""))
        with pytest.raises(ResultTooLargeError, match="has 16,777,218 bytes; the limit is 16,777,216"):
            sent.get(timeout=60)


def test_a_small_result_of_large_arguments_is_stored(store: Store) -> None:
    backend = store.app("worker").backend
    backend.mark_as_done("small", 1, Context(task="add", args=["x" * MAX_MESSAGE_SIZE]))
    assert backend.get_result("small") == 1


def _result(backend: Any, key: str) -> None:
    backend.mark_as_done(key.removeprefix("celery-task-meta-"), 1, Context(task="add"))


WRITES: dict[str, Callable[[Any, str], Any]] = {
    "command": lambda backend, key: backend.client.set(key, 1),
    "pipeline": lambda backend, key: backend.client.pipeline(transaction=False).set(key, "NOPERM").execute(),
    "transaction": lambda backend, key: backend.client.pipeline(transaction=True).set(key, 1).execute(),
    "script": lambda backend, key: backend.client.register_script("redis.call('SET', KEYS[1], 1)")([key]),
    "result": _result,
}


@contextlib.contextmanager
def _configured(admin: Any, name: str, value: int) -> Iterator[None]:
    admin.config_set(name, value)
    try:
        yield
    finally:
        admin.config_set(name, 0)


FAULTS: dict[str, Callable[[Any], contextlib.AbstractContextManager[None]]] = {
    "MISCONF": unwritable,
    "OOM": lambda admin: _configured(admin, "maxmemory", 1),
    "NOREPLICAS": lambda admin: _configured(admin, "min-replicas-to-write", 1),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("reply", FAULTS)
def test_a_write_is_retried_until_the_error_reply_ends(store: Store, reply: str, write: str) -> None:
    backend, admin = store.app("worker").backend, store.admin(ADDRESSES[0])
    key = f"celery-task-meta-{reply}-{write}"
    admin.config_resetstat()
    with ThreadPoolExecutor(1) as thread, FAULTS[reply](admin):
        written = thread.submit(WRITES[write], backend, key)
        wait_until(
            "the write is retried",
            lambda: written.done() or error_count(admin, reply) > 2,
        )
    written.result()
    assert admin.exists(key)


def test_a_delayed_write_does_not_replace_a_success(store: Store) -> None:
    """A task's RETRY state waits for the store, and meanwhile the retry succeeds elsewhere."""
    backend, admin = store.app("worker").backend, store.admin(ADDRESSES[0])
    key = "celery-task-meta-overtaken"
    admin.config_resetstat()
    with ThreadPoolExecutor(1) as thread, FAULTS["NOREPLICAS"](admin):
        written = thread.submit(backend.mark_as_retry, "overtaken", ValueError(), None, Context(task="add"))
        wait_until("the write is refused", lambda: "errorstat_NOREPLICAS" in admin.info("errorstats"))
        # One request, so that the success is stored first.
        with admin.pipeline(transaction=False) as commands:
            commands.config_set("min-replicas-to-write", 0)
            commands.set(key, backend.encode({"status": "SUCCESS", "result": 1}))
            commands.execute()
    written.result()
    assert backend.get_task_meta("overtaken", cache=False)["status"] == "SUCCESS"


@pytest.mark.parametrize(
    "command",
    [
        ("LLEN", "a-string"),
        ("INCR", "a-string"),
        ("NO-SUCH-COMMAND",),
        ("GET",),
        ("SET", "a-string", 1, "EX", 0),
        ("SET", "a-string", 1, "NO-SUCH-OPTION"),
        ("EVALSHA", "0" * 40, 0),
        ("EVAL", "return redis.call('LLEN', KEYS[1])", 1, "a-string"),
        ("EVAL", "return no_such_variable", 0),
        ("EVAL", "no Lua", 0),
    ],
    ids=str,
)
def test_a_permanent_error_reply_is_not_retried(store: Store, command: tuple[Any, ...]) -> None:
    client = store_client(store.file("operator"), retry_for=0)  # a retry would raise a ConnectionError
    client.set("a-string", "text")
    with pytest.raises(redis.exceptions.ResponseError):
        run(client, *command)
    for transaction in (False, True):
        with pytest.raises(redis.exceptions.ResponseError):
            run(client.pipeline(transaction=transaction), *command).execute()


def test_the_revoke_lookup_retries_an_unknown_error_reply(store: Store) -> None:
    """BUSY: an operator's script occupies the server until SCRIPT KILL, or for two minutes."""
    backend, admin = store.app("worker").backend, store.admin(ADDRESSES[0])
    backend.record_revokes(["revoked-while-busy"])
    admin.config_set("lua-time-limit", 10)
    script = "local stop = redis.call('TIME')[1] + 120 while redis.call('TIME')[1] + 0 < stop do end"

    def is_busy() -> bool:
        try:
            return not admin.ping()
        except redis.exceptions.ResponseError:
            return True

    with ThreadPoolExecutor(1) as thread, pytest.MonkeyPatch.context() as patch:
        thread.submit(admin.eval, script, 0)
        wait_until("the server is busy", is_busy)
        patch.setattr(connection, "watchdog", SimpleNamespace(beat=lambda: is_busy() and admin.script_kill()))
        try:
            assert revokes.has(backend.client, ["revoked-while-busy"])
        finally:
            with contextlib.suppress(redis.exceptions.ResponseError):
                admin.script_kill()
    admin.config_set("lua-time-limit", 5_000)  # the default, for later tests


def test_oversized_exception_arguments_are_stored_as_text(store: Store) -> None:
    backend = store.app("worker").backend
    mistakes, more = ["a mistake"] * 1_000, ["a mistake"] * 1_000_000
    for task_id, error in {"some": ValueError(mistakes), "many": ValueError(more)}.items():
        backend.mark_as_failure(task_id, error)
    assert backend.get_result("some").args == (mistakes,)
    (text,) = backend.get_result("many").args
    assert text.startswith("['a mistake', ")
    assert "characters left out ...]" in text


def test_a_scheduler_keeps_its_schedule_and_its_lock(store: Store) -> None:
    app = store.app("scheduler")
    assert get_redis(app) is app.redbeat_redis
    scheduler = Scheduler(app=app, lazy=True)
    scheduler.setup_schedule()
    acquire_distributed_beat_lock(sender=SimpleNamespace(scheduler=scheduler))
    assert scheduler.lock.owned()
    assert scheduler.tick() > 0
    assert set(scheduler.schedule) <= {"sum"}
    app.conf.beat_schedule = {}
    app.redbeat_conf.schedule = {}
    scheduler.setup_schedule()  # removes what is no longer there
    scheduler.close()


def test_flower_user_reads_the_metrics_that_workers_write(store: Store) -> None:
    counters = task_counters.Counters()
    counters.started("shop.pay", 0.5, redelivered=True)
    counters.succeeded("shop.pay", 2)
    capacity = {"load": 0.5}
    report = counts.Report("gevent", "r1", 50, 3, ("io",), final=False, tasks=counters.tasks(), host=capacity)
    worker = store.app("worker").backend.client
    assert node_reports.write(worker, "io@h1", report) == ["io@h1"]
    worker.zadd(counts.INDEX, {"of-yesterday@h1": 1})
    flower = store.app("flower").backend.client
    assert node_reports.read(flower) == {"io@h1": report}
    assert not flower.exists(schedule_keys.LOCK)
    assert flower.get(counts.EXPECTED) is None
    assert flower.info("memory", "replication")["connected_slaves"] == 0
    with pytest.raises(NotAllowedError):
        node_reports.write(flower, "io@h1", report)


def test_a_producer_can_neither_read_nor_change_anothers_large_value(store: Store) -> None:
    own, other = (store.app(f"producer-{name}").backend.client for name in ("app", "owner"))
    key = f"{large_values.new_folder('producer-app')}digest:0"
    own.set(key, b"piece", ex=60)
    for command in (("SET", key, "x"), ("DEL", key), ("EXPIRE", key, 1), ("GET", key)):
        with pytest.raises(NotAllowedError):
            run(other, *command)
    assert store.app("worker").backend.client.get(key) == b"piece"
    assert own.delete(key)


def test_rate_limit_is_shared_and_falls_back_to_local(store: Store) -> None:
    def may_start(client: Any) -> bool:
        rate = ClusterRate(1 / 3_600, store=client)
        return rate.reserve("sum", turn=None, hold=0, until=math.inf)[1]

    worker = store.admin(store.addresses[0], user="worker")
    assert [may_start(worker), may_start(worker)] == [True, False]
    nowhere = redis.Redis(port=1)
    assert [may_start(nowhere), may_start(nowhere)] == [True, True]


#: Commands that each role must be denied, in addition to `FOR_NOBODY`.
REFUSED: dict[str, list[tuple[Any, ...]]] = {
    "producer": [
        ("SET", "celery-task-meta-x", "forged"),
        ("PUBLISH", "celery-task-meta-x", "forged"),
        ("EVAL", "return 1", 0),
        ("ZADD", "clusterkit:redbeat::schedule", 1, "x"),
        ("GET", "clusterkit:redbeat:x"),
        ("SET", "clusterkit:executions:x", 1),
        ("ZADD", revokes.KEY, 1, "x"),
        ("ZREM", revokes.KEY, "x"),
    ],
    "producer-app": [("DEL", "celery-task-meta-x")],
    "producer-blind": [("GET", "celery-taskset-meta-x")],
    "producer-sensor": [("SET", "celery-taskset-meta-x", 1), ("DEL", "celery-taskset-meta-x.s")],
    "flower": [
        ("DEL", "celery-task-meta-x"),
        ("SET", "celery-taskset-meta-x", 1),
        ("SET", "clusterkit:executions:counts:paused:io", "{}"),
        ("SADD", schedule_keys.REQUESTS, "x"),
    ],
    "retry": [
        ("DEL", "clusterkit:audit"),
        ("HGET", "clusterkit:redbeat:x", "definition"),
        ("SET", schedule_keys.REPORT, "{}"),
        ("DEL", "clusterkit:executions:counts:paused:@h1"),
        ("SET", "clusterkit:executions:counts:io@h1", "{}"),
        ("LTRIM", "clusterkit:audit", 1, 0),
        ("SET", "celery-task-meta-x", "forged"),
        ("SET", "clusterkit:executions:x", 1),
        ("ZADD", revokes.KEY, 1, "x"),
    ],
    "revoker": [
        ("SET", "celery-task-meta-x", "forged"),
        ("PUBLISH", "celery-task-meta-x", "forged"),
        ("ZREM", revokes.KEY, "x"),
        ("ZRANGE", revokes.KEY, 0, 1),
        ("DEL", revokes.KEY),
    ],
    "worker": [("HSET", "clusterkit:redbeat:x", "definition", "{}"), ("GET", "clusterkit:redbeat:x")],
    "scheduler": [
        ("DEL", "celery-task-meta-x"),
        ("SET", "celery-task-meta-x", "forged"),
        ("PUBLISH", "celery-task-meta-x", "forged"),
        ("SET", "clusterkit:executions:x", 1),
    ],
    "replication": [("GET", "celery-task-meta-x"), ("SUBSCRIBE", "celery-task-meta-x")],
    "sentinel": [
        ("GET", "celery-task-meta-x"),
        ("PUBLISH", "celery-task-meta-x", "forged"),
        ("CONFIG", "GET", "*"),
    ],
}
FOR_NOBODY: list[tuple[Any, ...]] = [
    ("GET", "another-key"),
    ("KEYS", "*"),
    ("SCAN", 0),
    ("FLUSHALL",),
    ("CONFIG", "SET", "maxmemory", "1"),
    ("ACL", "LIST"),
    ("SHUTDOWN",),
    ("MONITOR",),
    ("PSUBSCRIBE", "*"),
]
ACTS = [(role, act) for role, acts in REFUSED.items() for act in acts + FOR_NOBODY]
# A server raises its own `replica-priority` with this login, and an ACL cannot allow only one setting.
ACTS.remove(("replication", ("CONFIG", "SET", "maxmemory", "1")))


@pytest.mark.parametrize(
    ("role", "act"), ACTS, ids=[f"{role}: {' '.join(map(str, act))}" for role, act in ACTS]
)
def test_acl_denies_commands_outside_the_role(store: Store, role: str, act: tuple[Any, ...]) -> None:
    with pytest.raises(redis.exceptions.NoPermissionError):
        run(store.admin(store.addresses[0], user=role), *act)


def test_sentinel_may_send_the_abort_with_which_valkey_9_0_0_promotes(store: Store) -> None:
    with pytest.raises(redis.exceptions.ResponseError, match="No failover in progress"):
        store.admin(store.addresses[0], user="sentinel").execute_command("FAILOVER", "ABORT")


def test_producer_without_results_can_send_canvases_but_not_read(
    store: Store,
) -> None:
    worker, blind = store.app("worker"), store.app("producer-blind")
    adding, totalling = blind.signature("add"), blind.signature("total")
    with start_worker(worker, perform_ping_check=False, shutdown_timeout=60):
        sent = blind.send_task("add", (1, 2))
        grouped = group([adding.clone((i, 1)) for i in range(2)]).apply_async()
        total = chord([adding.clone((i, 1)) for i in range(3)], totalling.clone(), app=blind)()
        assert AsyncResult(total.id, app=worker).get(timeout=60, disable_sync_subtasks=False) == 6
        for read in (lambda: sent.get(timeout=60), lambda: sent.state, sent.forget, grouped.get):
            with pytest.raises(NotAllowedError, match="producer 'blind' may not") as refused:
                read()
            assert "`results: true`" in refused.value.next_step


def test_a_refused_forget_or_chord_names_the_inventory_key(store: Store) -> None:
    worker, app, sensor = (store.app(role) for role in ("worker", "producer-app", "producer-sensor"))
    header = [sensor.signature("add", (number, 1)) for number in range(2)]
    with start_worker(worker, perform_ping_check=False, shutdown_timeout=60):
        sent = group(header).apply_async().results
        results_of_sensor = [AsyncResult(result.id, app=app) for result in sent]
        assert [result.get(timeout=60, disable_sync_subtasks=False) for result in results_of_sensor] == [1, 2]
    with pytest.raises(NotAllowedError, match="producer 'app' may not") as refused:
        results_of_sensor[0].forget()
    assert "`forget: true`" in refused.value.next_step
    with pytest.raises(NotAllowedError, match="producer 'sensor' may not") as refused:
        chord(header, sensor.signature("total"), app=sensor)()
    assert "`chords: true`" in refused.value.next_step


def test_abort_needs_the_revoke_permission(store: Store) -> None:
    aborted = AbortableAsyncResult("long", app=store.app("revoker"))
    aborted.abort()
    worker = store.app("worker").backend
    assert worker.get_state("long") == "ABORTED"
    assert AbortableAsyncResult("long", app=store.app("producer")).is_aborted()
    worker.store_result("long", "as far as it came", "SUCCESS")
    assert (aborted.state, aborted.result) == ("SUCCESS", "as far as it came")
    with pytest.raises(NotAllowedError, match="producer") as refused:
        AbortableAsyncResult("long", app=store.app("producer")).abort()
    assert "revoker.json" in refused.value.next_step


def test_revokes_are_kept_until_they_expire(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    revoker, worker = store.app("revoker").backend, store.app("worker").backend.client
    ids = [f"task-{number}" for number in range(2_500)]
    revoker.record_revokes(["delayed"])
    revokes.extend(worker, 3_600)
    revoker.record_revokes(ids)
    monkeypatch.setattr(revokes, "KEPT", 0)
    revokes.forget(worker)
    assert revokes.has(worker, ["another", "delayed"])
    assert not revokes.has(worker, ["another", "task-1"])
    monkeypatch.undo()
    revoker.record_revokes(ids)
    cursor, found = revokes.names(worker, 0)
    while cursor:
        cursor, more = revokes.names(worker, cursor)
        found += more
    assert set(found) >= {name.encode() for name in (*ids, "delayed")}


def test_caller_gets_revoked_once_no_node_runs_the_task(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    producer, worker = store.app("producer"), store.app("worker").backend
    runs, started, waits = (AsyncResult(name, app=producer) for name in ("runs", "started", "waits"))
    worker.store_result("started", {}, "STARTED")
    store.app("revoker").backend.record_revokes([runs.id, started.id, waits.id])
    worker.record_revokes([revokes.RUNS + runs.id])
    assert [result.state for result in (runs, started, waits)] == ["PENDING", "STARTED", "PENDING"]
    monkeypatch.setattr(result_consumer, "_POLL_INTERVAL", 0.1)
    outcomes: list[Any] = []
    waiting = threading.Thread(
        target=lambda: outcomes.append(waits.get(timeout=300, propagate=False)), daemon=True
    )
    waiting.start()
    monkeypatch.setattr(revokes, "REPORT_WINDOW", -60.0)  # the time for a node to report the task has passed
    waiting.join(timeout=300)
    assert (waits.state, [type(outcome) for outcome in outcomes]) == ("REVOKED", [TaskRevokedError])
    assert [result.state for result in (runs, started)] == ["PENDING", "STARTED"]


def test_transactions_and_scripts_survive_a_restart(tmp_path: Path) -> None:
    store = Store(tmp_path, replicated=False)
    store.start()
    try:
        worker = store.admin(ADDRESSES[0], user="worker")
        worker.pipeline(transaction=True).set("celery-task-meta-1", 1).set("celery-task-meta-2", 2).execute()
        script = "redis.call('SET', KEYS[1], 3) redis.call('SET', KEYS[2], 4)"
        run(worker, "EVAL", script, 2, "celery-taskset-meta-3", "celery-taskset-meta-4")
        with contextlib.suppress(redis.exceptions.ConnectionError):
            store.admin(ADDRESSES[0]).shutdown()
        store.processes[ADDRESSES[0]].wait()
        store.start()
        assert store.admin(ADDRESSES[0]).dbsize() == 4
    finally:
        store.stop()


@pytest.mark.parametrize("master", ["", "results"], ids=["one server", "Sentinel"])
def test_a_certificate_from_one_of_the_systems_cas_is_refused(
    master: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    identities = {"h1": pki.Identity(("h1.test.internal",), ("127.0.0.1",))}
    system, own = (vaults.certificates(tmp_path / name, identities) for name in ("system", "own"))
    monkeypatch.setenv("SSL_CERT_FILE", str(system.ca_path))
    pem, (port,) = tmp_path / "h1.pem", free_ports(1)
    pem.write_text(system.hosts["h1"].certificate + system.hosts["h1"].key)
    tls = ["--tls-port", str(port), "--tls-cert-file", pem, "--tls-key-file", pem, "--tls-auth-clients", "no"]
    url = f"redis://127.0.0.1:{port}/0"
    trusting = store_client(cluster_file(result_url=url, ca_file=str(system.ca_path)), retry_for=0)
    file = cluster_file(result_url=url, ca_file=str(own.ca_path), result_master=master)
    log = tmp_path / "log"
    command = [program(), "--bind", "127.0.0.1", "--port", "0", "--logfile", str(log), *map(str, tls)]
    with subprocess.Popen(command, cwd=tmp_path) as server:
        try:
            wait_until("the server answers", trusting.ping)
            trusting.config_set("maxclients", 1)
            with pytest.raises(redis.exceptions.ConnectionError, match=CLOSED_AT_ONCE):
                store_client(cluster_file(result_url=url, ca_file=str(system.ca_path)), retry_for=0).ping()
            trusting.config_set("maxclients", 100)
            public = cluster_file(result_url=url.replace("redis:", "rediss:"))
            assert store_client(public, retry_for=0).ping(), "without a CA file, the system's CAs apply"
            with pytest.raises(redis.exceptions.ConnectionError, match="cause: a TLS certificate was"):
                store_client(file, retry_for=0).ping()
            wait_until("the client has refused the CA", lambda: "alert unknown ca" in log.read_text())
            monkeypatch.setenv("SSL_CERT_FILE", str(own.ca_path))
            with pytest.raises(redis.exceptions.ConnectionError, match="certificate verify failed"):
                store_client(public, retry_for=0).ping()
        finally:
            server.kill()


def test_anonymous_access_is_denied(store: Store) -> None:
    with pytest.raises(redis.exceptions.AuthenticationError):
        store.admin(store.addresses[0], username=None, password=None).ping()


def test_ping_reports_a_wrong_password_at_once(store: Store) -> None:
    ping_store(store.file("producer"), timeout=60)
    with pytest.raises(StoreLoginError, match="password of producer 'web'") as refused:
        ping_store(store.file("producer-web", password="wrong"), timeout=60)
    assert "clusterkit producer export web" in refused.value.next_step


def test_an_error_says_why_no_sentinel_names_a_master(store: Store) -> None:
    refusing = replace(store.file("producer-web", password="wrong"), result_master="results")
    with pytest.raises(StoreLoginError, match="password of producer 'web'"):
        ping_store(refusing, timeout=60)
    with pytest.raises(redis.ConnectionError, match=r"any Sentinel: 127.0.0.1:1: .*cause: a firewall"):
        store_client(cluster_file(result_master="results"), retry_for=0).ping()


def test_dead_letter_outcome_is_stored_once_and_never_over_a_success_or_replay(store: Store) -> None:
    worker = store.app("worker").backend
    operator = store.admin(store.addresses[0], decode_responses=False)

    def value(status: str, died: int = 0) -> bytes:
        return json.dumps({"status": status, "result": None, settled.MARK: died}).encode()

    def end(task: str, number: int) -> bool:
        return settled.store_outcome(
            worker.client, settled.Death(task, task, number), value("FAILURE", number).decode(), 60
        )

    def replay(task: str, before: bytes | None = None) -> None:
        settled.replayed(operator, [settled.Resent(settled.Death(task, task, 1), 1, before)])

    assert end("dies", 1)
    assert end("dies", 1), "the notifier died halfway, and another one continues"
    replay("dies")
    assert settled.result(operator, "dies") is None
    assert not end("dies", 1), "the notification came after the replay"
    assert end("dies", 2)
    replay("dies")
    assert settled.result(operator, "dies"), "the resent task has died again before the old death was settled"

    worker.store_result("works", 1, "SUCCESS")
    assert not end("works", 1), "delivered again after its success, and dead then"
    replay("works", settled.result(operator, "works"))
    assert worker.get_result("works") == 1

    worker.store_result("raises", ValueError("no"), "FAILURE")  # with acks_on_failure=False
    assert not end("raises", 1)
    replay("raises", settled.result(operator, "raises"))
    assert settled.result(operator, "raises") is None


# Several servers.


def test_failover_loses_no_result_and_wakes_the_caller(cluster: Store) -> None:
    worker, producer = cluster.app("worker"), cluster.app("producer")
    waited_for = producer.send_task("add", (20, 22))
    got: list[Any] = []
    waiting = threading.Thread(target=lambda: got.append(waited_for.get(timeout=300)), daemon=True)
    waiting.start()
    for number in range(50):
        worker.backend.store_result(f"before-{number}", number, "SUCCESS")
    killed = cluster.master()  # the first, unless the machine was too busy for it to answer
    cluster.processes[killed].kill()
    # Each of these waits for a master; the first, until the Sentinels have chosen one.
    for number in range(50):
        worker.backend.store_result(f"after-{number}", number, "SUCCESS")
    worker.backend.store_result(waited_for.id, 42, "SUCCESS")
    waiting.join(timeout=300)
    assert got == [42]
    assert cluster.master() != killed
    stored = [
        AsyncResult(f"{when}-{i}", app=producer).result for when in ("before", "after") for i in range(50)
    ]
    assert stored == [*range(50), *range(50)]


def test_a_producer_outlasts_a_failover_that_tilt_mode_postpones(cluster: Store) -> None:
    worker, waiting, asking = (cluster.app(role) for role in ("worker", "producer", "producer"))
    worker.backend.store_result("before", 1, "SUCCESS")
    for address in ADDRESSES:  # Sentinel promotes no replica that was cut off for ten times this long
        sentinel = cluster.admin(address, cluster.sentinel_port)
        run(sentinel, "SENTINEL", "SET", "results", "down-after-milliseconds", 15_000)
    killed = cluster.master()
    sentinels = [cluster.processes[f"sentinel-{address}"] for address in ADDRESSES]
    for process in sentinels:
        process.send_signal(signal.SIGSTOP)
    cluster.processes[killed].kill()
    cluster.processes[killed].wait()
    with ThreadPoolExecutor() as threads:
        calls = [
            threads.submit(lambda: waiting.send_task("add", task_id="during").get(timeout=300)),
            threads.submit(lambda: asking.AsyncResult("before").state),
            threads.submit(ping_store, cluster.file("producer"), 5),
        ]
        time.sleep(10)  # a Sentinel that stalls for 2 s, as on a busy disk, does not act for 30 s
        for process in sentinels:
            process.send_signal(signal.SIGCONT)
        wait_until("the failover", lambda: cluster.master() != killed)
        worker.backend.store_result("during", 42, "SUCCESS")
    assert [call.exception() or call.result() for call in calls] == [42, "SUCCESS", None]
    for address in ADDRESSES:
        assert "+tilt" in (cluster.home / f"sentinel-{address}" / "log").read_text()


@pytest.mark.parametrize("kind", ["task", "chain", "chord", "group after a task"])
def test_a_timeout_ends_a_wait_while_the_store_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    def result() -> Any:
        first = producer.AsyncResult("first")
        if kind == "group after a task":
            return GroupResult("group", [producer.AsyncResult("last")], parent=first, app=producer)
        parent = {"task": None, "chain": first, "chord": GroupResult("group", [first], app=producer)}[kind]
        return producer.AsyncResult("last", parent=parent)

    monkeypatch.setattr(connection, "RETRY_TIMEOUT", math.inf)  # only the caller's timeout can end the wait
    parent_checks.patch_parent_checks()
    with running(tmp_path, replicated=False) as store:
        worker, producer = store.app("worker").backend, store.app("producer")
        waited_for = result()
        with pytest.raises(CeleryTimeoutError):
            producer.AsyncResult("last").get(timeout=0.01)  # subscribes
        store.stop()
        with pytest.raises(WaitTimeoutError):
            client.wait(waited_for, timeout=0.1)
        with pytest.raises(CeleryTimeoutError):
            waited_for.get(timeout=0.1)
        store.start()
        worker.store_result("last", 3, "SUCCESS")
        assert client.wait(waited_for, timeout=120) == ([3] if "group" in kind else 3)


#: A value of a type that only the workers have registered.
UNKNOWN_TYPE = {"__type__": "fraction", "__value__": "1/3"}


@pytest.mark.parametrize("is_group", [False, True])
@pytest.mark.parametrize("seen_by", ["message", "poll"])
def test_an_undecodable_result_fails_only_its_own_wait(
    store: Store, monkeypatch: pytest.MonkeyPatch, seen_by: str, is_group: bool
) -> None:
    def awaited(name: str) -> Any:
        result = producer.AsyncResult(f"{name}-{seen_by}-{is_group}")
        return producer.GroupResult(name, [result]) if is_group else result

    def finish(name: str, value: Any) -> None:
        task_id = f"{name}-{seen_by}-{is_group}"
        fields = {"status": "SUCCESS", "result": value, "task_id": task_id}
        write = worker.set if seen_by == "message" else worker.client.set
        write(worker.get_key_for_task(task_id), json.dumps(fields))

    def steps(*pairs: tuple[str, Any]) -> Callable[[], object]:
        return functools.cache(lambda: [finish(*pair) for pair in pairs])  # once, when the wait has begun

    monkeypatch.setattr(result_consumer, "_POLL_INTERVAL", 0.0 if seen_by == "poll" else math.inf)
    worker, producer = store.app("worker").backend, store.app("producer")
    own, _unread = awaited("own"), awaited("unread").then(print)
    with pytest.raises(DecodeError):
        own.get(timeout=60, on_interval=steps(("own", UNKNOWN_TYPE)))
    value = awaited("other").get(timeout=60, on_interval=steps(("unread", UNKNOWN_TYPE), ("other", 1)))
    assert value == ([1] if is_group else 1)
    with pytest.raises(DecodeError):
        own.get(timeout=60)


def test_an_undecodable_result_does_not_fail_the_wait_for_a_later_step(store: Store) -> None:
    parent_checks.patch_parent_checks()
    worker, producer = store.app("worker").backend, store.app("producer")
    worker.mark_as_done("price", UNKNOWN_TYPE)
    worker.mark_as_done("text", "1/3")
    worker.mark_as_failure("parser", DecodeError("the task's own"))
    price, parser = producer.AsyncResult("price"), producer.AsyncResult("parser")
    for parent in (price, producer.GroupResult("header", [price])):
        assert producer.AsyncResult("text", parent=parent).get(timeout=60) == "1/3"
    with pytest.raises(DecodeError, match="the task's own"):
        producer.AsyncResult("body", parent=producer.GroupResult("header", [price, parser])).get(timeout=60)


def test_an_undecodable_result_fails_only_its_own_item_of_a_job(store: Store) -> None:
    prefix = "0" * 24
    for index, value in enumerate([UNKNOWN_TYPE, 1]):
        store.app("worker").backend.mark_as_done(id_of_item(prefix, index), value)
    ended = dict(Results(store.app("producer").backend, prefix, time.time()).collect([0, 1], 60))
    assert ended[1].get() == 1
    with pytest.raises(DecodeError):
        ended[0].get()


def test_a_wait_raises_the_connection_error_of_a_parent_task(store: Store) -> None:
    parent_checks.patch_parent_checks()
    store.app("worker").backend.mark_as_failure("cache", redis.exceptions.ConnectionError("the app's cache"))
    producer = store.app("producer")
    with pytest.raises(redis.exceptions.ConnectionError, match="the app's cache"):
        producer.AsyncResult("never starts", parent=producer.AsyncResult("cache")).get(timeout=60)


def test_clients_can_query_sentinel_but_not_reconfigure_it(cluster: Store) -> None:
    for role in ("worker", "producer", "scheduler"):
        sentinel = cluster.admin(ADDRESSES[1], cluster.sentinel_port, user=role)
        assert "results" in sentinel.sentinel_masters()
        for act in ("SENTINEL FAILOVER results", "SENTINEL REMOVE results", "SENTINEL SET results quorum 1"):
            with pytest.raises(redis.exceptions.NoPermissionError):
                run(sentinel, *act.split())


def test_a_master_without_replicas_stores_nothing(cluster: Store, short_retries: None) -> None:
    master = cluster.master()
    for address in ADDRESSES:
        if address != master:
            cluster.processes[address].kill()
    backend = cluster.app("producer").backend
    with pytest.raises(redis.exceptions.ConnectionError, match=r"NOREPLICAS|no replica"):
        backend.set_chord_size("x", 3)


def test_chord_body_is_sent_although_the_first_reply_was_lost(cluster: Store) -> None:
    backend = cluster.app("worker").backend
    backend.set_chord_size("chord", 1)
    whole, other = (ChordState(backend, "chord", is_ordered=True) for _ in range(2))
    request = Context(id="task", group="chord", group_index=0, chord={"task": "total"})
    claims = [backend.count_chord_part(state, request, "SUCCESS", 3) for state in (whole, whole, other)]
    assert claims == [True, True, False]
    # A header task's result is announced once, both by the call that writes the record and by a later one.
    backend.set_chord_size("open", 3)
    with cluster.admin(cluster.master()).pubsub(ignore_subscribe_messages=True) as listener:
        listener.subscribe("celery-task-meta-a", "celery-task-meta-b")
        listener.get_message(timeout=None)  # the subscription's confirmation
        for index, name in enumerate("ab"):
            part = Context(id=name, group="open", group_index=index, chord={"task": "total"})
            backend.mark_as_done(name, index, part)
        for name in "ab":
            message = wait_until("the result is published", listener.get_message)
            assert message["data"].encode() == backend.get(f"celery-task-meta-{name}")


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_later_success_replaces_a_failure_while_the_chord_is_open(
    store: Store, monkeypatch: pytest.MonkeyPatch, serializer: str, ordered: bool
) -> None:
    sent: list[Any] = []
    monkeypatch.setattr("celery.Signature.delay", lambda _, values: sent.append(values))
    app, chord_id = store.app("worker"), f"open-{serializer}-{ordered}"
    app.conf.result_serializer = serializer
    app.conf.result_backend_transport_options = {"result_chord_ordered": ordered}
    app.backend.set_chord_size(chord_id, 3)
    timeout = TimeoutError()
    for index, outcome in [(0, 1), (1, timeout), (1, timeout), (1, 2), (1, timeout), (1, -2), (2, 3)]:
        request = Context(id=f"part-{index}", group=chord_id, group_index=index, chord=app.signature("total"))
        app.backend.on_chord_part_return(request, "FAILURE" if outcome is timeout else "SUCCESS", outcome)
    assert sent == [[1, 2, 3]]


def test_results_stay_in_the_clusters_database(tmp_path: Path) -> None:
    store = Store(tmp_path, replicated=False, database=3)
    try:
        store.start()
        store.app("worker").backend.store_result("a", 7, "SUCCESS")
        assert store.app("producer").AsyncResult("a").result == 7
        assert list(store.admin(store.addresses[0]).info("keyspace")) == ["db3"]
    finally:
        store.stop()
