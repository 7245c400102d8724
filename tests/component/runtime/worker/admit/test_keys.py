"""A worker's leases in a real result store: every end of a task releases its lease."""

from __future__ import annotations

import itertools
import signal
import socket
import time
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from celery.worker import state
from kombu import Connection
from kombu.exceptions import OperationalError

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract.headers import SINCE, TURN
from clusterkit.runtime.contract.store_keys import LEASES
from clusterkit.runtime.core.store import backend, leases
from clusterkit.runtime.core.task_counters import Counters
from clusterkit.runtime.worker.admit import keys, rates
from clusterkit.runtime.worker.settle import republish
from tests.support.fakes import steppedworker
from tests.support.fakes.steppedworker import Start, Worker
from tests.support.inputs.malformed_messages import Fuzzed
from tests.support.servers.resultstore import ADDRESSES, Store, running, unwritable


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture(autouse=True)
def admin(store: Store, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Give the stepped worker an empty result store, and tasks with leases that never expire."""

    def connect(app: Celery) -> Celery:
        backend.attach(protect(app), store.file("worker"))
        return app

    limit = {"clusterkit_concurrency_limit": 1, "clusterkit_concurrency_key": "{folder}"}
    tasks = {"one": limit, "timed": limit | {"time_limit": 0.5}, "short": {}}
    tasks["no key"] = limit | {"clusterkit_concurrency_key": "{folder[id]}"}
    tasks["rare"] = limit | {"rate_limit": "1/h"}
    tasks["unique"] = {"clusterkit_unique_key": "{action}", "ignore_result": False}
    tasks["rare unique"] = {"clusterkit_unique_key": "{action}", "rate_limit": "1/h"}
    for name, key in {
        "pay": "bank:{action}",
        "ask": "bank:{action}",
        "a": "{action}",
        "b": "{action}",
    }.items():
        tasks[name] = {"rate_limit": "1/h", "clusterkit_rate_limit_key": key}
    monkeypatch.setattr(rates, "broker_can_delay", lambda _: True)
    monkeypatch.setattr(rates, "_TIMEOUT", 60.0)
    monkeypatch.setattr(steppedworker, "protect", connect)
    monkeypatch.setattr(steppedworker, "TASKS", tasks)
    monkeypatch.setattr(leases, "LIFETIME", 3_000.0)
    monkeypatch.setattr(keys, "_CHECK_INTERVAL", 0.02)
    monkeypatch.setattr(keys, "_TIMEOUT", 60.0)
    client = store.admin(ADDRESSES[0])
    client.flushall()
    return client


@pytest.fixture
def copies(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The headers of the messages that a pool of threads has republished."""
    found: list[dict[str, Any]] = []

    def publish(copy: republish.Copy) -> str:
        found.append(copy.headers)
        return republish.CONFIRMED

    monkeypatch.setattr(republish, "publish", publish)
    return found


def held(admin: Any) -> int:
    return sum(admin.zcard(name) for name in admin.keys(f"{LEASES}*:leases"))


def block(worker: Worker, name: str = "gate") -> None:
    worker.send(name, "one", again=False, **{name: "block"})
    worker.until(lambda: name in worker.runs and any(each.id == name for each in state.active_requests))


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_a_lease_is_released_before_the_message_is_settled(
    start_worker: Start, admin: Any, pool: str
) -> None:
    worker = start_worker(pool)
    block(worker)
    assert held(admin) == 1
    worker.release()
    assert worker.settled("gate") == ["ack"]
    assert held(admin) == 0


def test_a_task_can_be_withdrawn_from_the_pool_and_admitted_again(start_worker: Start, admin: Any) -> None:
    """As when its queue is paused and resumed."""
    worker = start_worker("threads")
    worker.send("gate", gate="block")
    worker.until(lambda: "gate" in worker.runs)
    worker.send("a", "one")
    (request,) = worker.consumer.boundary.withdraw()
    worker.consumer.admit(request)
    worker.release()
    assert (worker.settled("a"), worker.runs, held(admin)) == (["ack"], ["gate", "a"], 0)


def test_any_end_of_a_task_releases_its_lease(start_worker: Start, admin: Any) -> None:
    worker = start_worker()
    for name, task, action in (("a", "one", "reject"), ("b", "one", "die"), ("c", "timed", "block")):
        worker.send(name, task, again=False, **{name: action})
        worker.settled(name)
        worker.until(lambda: not held(admin))
    for end in ("terminate", "cancel"):  # a revoke, and a lost connection
        block(worker, end)
        getattr(state.requests[end], end)(worker.pool)
        worker.until(lambda: not held(admin))


def test_a_process_passes_the_lease_on_to_its_next_task(start_worker: Start) -> None:
    worker = start_worker()
    block(worker)
    worker.send("a b", "one")
    worker.release()
    worker.settled("gate a b")
    assert worker.runs == ["gate", "a", "b"]


def test_a_lost_lease_is_restored(start_worker: Start, admin: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "_RENEW_INTERVAL", 0.02)
    worker = start_worker()
    block(worker)
    admin.flushall()
    worker.until(lambda: held(admin) == 1)


@pytest.mark.parametrize(("pool", "renewed"), [("prefork", 0), ("threads", 1)])
def test_only_the_leases_of_threads_are_renewed_while_the_broker_is_unreachable(
    start_worker: Start, admin: Any, monkeypatch: pytest.MonkeyPatch, pool: str, renewed: int
) -> None:
    monkeypatch.setattr(keys, "_RENEW_INTERVAL", 0)
    worker = start_worker(pool)
    block(worker)
    admin.flushall()
    worker.app.conf.broker_connection_max_retries = 1
    with socket.socket() as closed, pytest.raises(OperationalError):  # noqa: PT012
        closed.bind(("127.0.0.1", 0))
        worker.consumer.ensure_connected(Connection(f"amqp://127.0.0.1:{closed.getsockname()[1]}"))
    assert held(admin) == renewed


def test_a_task_over_its_limit_is_republished_and_holds_no_slot(start_worker: Start, copies: Any) -> None:
    worker = start_worker("threads", 2)
    block(worker)
    worker.send("waits", "one")
    worker.send("other")
    assert worker.settled("waits other") == ["ack", "ack"]
    assert worker.runs == ["gate", "other"]
    assert [(copy["id"], SINCE in copy) for copy in copies] == [("waits", True)]


def test_a_task_is_republished_while_the_store_fails(start_worker: Start, admin: Any, copies: Any) -> None:
    worker = start_worker("threads")
    with unwritable(admin):
        worker.send("a", "one")
        assert worker.settled("a") == ["ack"]
    assert (worker.runs, [copy["id"] for copy in copies]) == ([], ["a"])

    def runs_again() -> bool:
        worker.send("a", "one")
        return bool(worker.settled("a") and worker.runs)

    worker.until(runs_again)


def test_a_call_without_a_key_is_dead_lettered(start_worker: Start) -> None:
    worker = start_worker()
    worker.send("a", "no key")
    worker.send("b")
    assert worker.settled("a b") == ["dead", "ack"]
    assert worker.runs == ["b"]


def deliver_again(worker: Worker, copy: dict[str, Any], action: str = "") -> None:
    """Deliver a republished message, and wait until it is settled."""
    body = worker._call(copy["id"], copy["task"], action).body
    worker.tags[copy["id"]] = worker.receive(Fuzzed(dict(copy), body)).delivery_tag
    worker.settled(copy["id"])


def test_only_starts_count_towards_a_rate_limit(start_worker: Start, copies: Any) -> None:
    """A unique task is always delayed once. Its duplicate only collects the result."""
    worker = start_worker("threads")
    worker.send("first duplicate", "rare unique")
    worker.settled("first duplicate")
    time.sleep(0.002)  # the store's clock counts milliseconds
    for copy in copies[:2]:
        deliver_again(worker, copy)
    assert (worker.runs, len(copies)) == (["first"], 2)


@pytest.mark.parametrize("action", ["succeed", "reject"])
def test_a_duplicate_is_skipped_only_after_a_success(start_worker: Start, copies: Any, action: str) -> None:
    worker = start_worker("threads")
    worker.send("first duplicate", "unique", again=False, first=action, duplicate=action)
    worker.send("other", "unique", again=False, other="another key")
    worker.settled("first duplicate other")
    time.sleep(0.002)
    for copy, argument in zip(copies[:3], (action, action, "another key"), strict=True):
        deliver_again(worker, copy, argument)
    assert worker.runs == (["first", "other"] if action == "succeed" else ["first", "duplicate", "other"])
    assert worker.app.AsyncResult("duplicate").successful() == (action != "reject")


def test_a_rate_limited_task_gives_up_its_concurrency_lease(
    start_worker: Start, admin: Any, copies: Any
) -> None:
    worker = start_worker("threads")
    for name in ("runs", "waits"):
        worker.send(name, "rare")
        worker.settled(name)
    assert (worker.runs, [TURN in copy for copy in copies], held(admin)) == (["runs"], [True], 0)


def test_duplicates_reserve_only_one_start_time(start_worker: Start, copies: Any) -> None:
    worker = start_worker("threads")
    schedule = worker.consumer.rates.tasks["rare unique"].schedule("rare unique")
    schedule.starts = [time.time()]
    worker.send("a b c", "rare unique")
    worker.settled("a b c")
    time.sleep(0.002)
    for copy in copies[:3]:
        deliver_again(worker, copy)
    assert [copy["id"] for copy in copies if TURN in copy] == ["a"]
    schedule.starts, schedule.end = [], 0
    for copy in copies[3:6]:
        deliver_again(worker, copy)
    assert (worker.runs, len(copies)) == (["a"], 6)


def test_a_held_task_keeps_its_lease_until_it_starts_or_is_dropped(start_worker: Start, admin: Any) -> None:
    worker = start_worker()
    worker.consumer.rates._can_delay = False  # so that any wait is a hold
    schedule = worker.consumer.rates.tasks["rare"].schedule("rare")
    schedule.starts = [time.time() - 3_599.8]
    worker.send("starts", "rare")
    assert (worker.settled("starts"), worker.runs, held(admin)) == (["ack"], ["starts"], 0)
    worker.send("dropped", "rare")
    worker.until(lambda: held(admin) == 1)
    worker.consumer.withdraw()
    worker.until(lambda: not held(admin))


def test_a_rate_limit_key_separates_calls_and_a_named_one_joins_tasks(
    start_worker: Start, copies: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(republish, "counters", counted := Counters())
    worker = start_worker("threads")
    for task, tenant in itertools.product(("pay", "ask", "a", "b"), "12"):
        worker.send(task + tenant, task, again=False, **{task + tenant: tenant})
        worker.settled(task + tenant)
    assert worker.runs == ["pay1", "pay2", "a1", "a2", "b1", "b2"]
    assert [copy["id"] for copy in copies] == ["ask1", "ask2"]
    assert list(counted.still_deferred().values()) == [2]


@pytest.mark.parametrize("pool", ["prefork", "unbatched"])
def test_held_tasks_pass_their_slot_on_before_the_loop_sleeps(start_worker: Start, pool: str) -> None:
    """The loop sleeps for up to a second, even if one of its deferred calls has deferred another."""
    worker = start_worker(pool)
    worker.consumer.rates._can_delay = False  # so that any wait is a hold
    block(worker)
    worker.send("starts a b c", "a")
    worker.send("other")
    worker.release()
    worker.until(lambda: worker.consumer.rates._held)
    for call in worker.hub._pop_ready():
        call()
    assert worker.jobs == [["gate"], ["starts"], ["other"]]
    worker.settled("other")


def test_a_task_is_requeued_if_its_delayed_copy_outlasts_the_time_limit(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As during an alarm, the pool process that publishes the copy gets no confirm."""
    monkeypatch.setattr(Celery, "producer_or_acquire", lambda _: signal.pause())
    worker = start_worker()
    worker.pool._pool.soft_timeout = 0.2
    worker.consumer.rates.tasks["rare"].schedule("rare").starts = [time.time()]
    worker.send("waits", "rare")
    assert (worker.settled("waits"), worker.runs) == (["requeue"], [])
