"""Leases and waiting lines in a real result store, with the workers' permissions."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from typing import Any

import pytest

from clusterkit.runtime.core.store import leases
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.core.store.leases import Answer, Lease
from tests.support.servers.resultstore import Store, running, wait_until


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


class Key:
    """A new key with a limit. Each task remembers its lease and the time of its first request."""

    def __init__(self, store: Store, limit: int) -> None:
        self.client: Any = store_client(store.file("worker"), retry_for=0, timeout=60)
        self.name, self.limit = Lease.of("task", "limit", uuid.uuid4().hex, limit).name, limit
        self.leases: dict[str, Lease] = {}
        self.since: dict[str, float | None] = {}

    def acquire(self, task: str, **options: Any) -> Answer:
        self.leases[task] = Lease(self.name, self.limit, **options)
        answer = leases.acquire(self.client, self.leases[task], task, self.since.get(task))
        self.since[task] = answer.since
        return answer

    def starts(self, tasks: str) -> list[bool]:
        return [not self.acquire(task).wait for task in tasks.split()]

    def release(self, task: str, seconds: float | None = None) -> None:
        leases.update(self.client, [], [(self.leases[task], seconds)])

    @property
    def state(self) -> Any:
        return json.loads(self.client.get(f"{self.name}:state"))

    def change(self, **fields: Any) -> None:
        self.client.set(f"{self.name}:state", json.dumps(self.state | fields))


def test_grants_up_to_the_limit_for_each_key(store: Store) -> None:
    key = Key(store, 2)
    assert key.starts("a b c") == [True, True, False]
    assert Key(store, 2).starts("a") == [True]
    key.release("a")
    assert key.starts("c d") == [True, False]


def test_a_second_message_with_the_same_id_needs_its_own_lease(store: Store) -> None:
    assert Key(store, 1).starts("a a") == [True, False]


def test_a_lease_expires_unless_it_is_renewed(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    key = Key(store, 1)
    with monkeypatch.context() as patch:
        patch.setattr(leases, "LIFETIME", 0.05)
        key.acquire("a")
    wait_until("the lease has expired", lambda: key.starts("b") == [True])
    key.release("b")
    leases.update(key.client, [key.leases["a"]], [])  # as after a failover that lost it
    assert key.starts("c") == [False]


def test_a_lease_is_kept_for_the_oldest_task_once_it_was_passed_over(store: Store) -> None:
    key = Key(store, 1)
    assert key.starts("a old") == [True, False]
    key.change(claim=key.state["claim"] | {"starts": 2**42, "expires": 2**42})
    key.release("a")
    assert key.starts("b") == [True], "a free lease is not left idle at first"
    key.change(claim=key.state["claim"] | {"starts": 0})
    key.release("b")
    assert key.starts("c old") == [False, True]


def test_an_earlier_debounce_does_not_postpone_the_oldest_tasks_reservation(store: Store) -> None:
    key = Key(store, 1)
    key.since["debounced"] = key.acquire("running").since - 300
    key.acquire("debounced")
    key.client.zadd(f"{key.name}:due", {"debounced": 2**42})  # so that it does not return late
    key.acquire("debounced")
    assert key.state["claim"]["starts"] == key.state["clock"] + 5_000


def test_no_lease_is_kept_for_a_task_that_does_not_return(store: Store) -> None:
    key = Key(store, 1)
    key.starts("a revoked")
    key.release("a")
    key.change(claim=key.state["claim"] | {"starts": 0, "expires": 0})
    assert key.starts("b") == [True]


def test_a_long_line_returns_slowly_but_its_head_at_once(store: Store) -> None:
    key = Key(store, 1)
    key.acquire("slow")
    key.release("slow", seconds=60)
    key.acquire("running")
    waits = [key.acquire(str(number)).wait for number in range(2_000)]
    assert waits[0] == 1
    assert sum(1 / wait for wait in waits) < 200, "messages per second; 2,000 if all polled"
    assert max(waits) <= 100


def test_a_line_of_purged_tasks_does_not_delay_a_new_task(store: Store) -> None:
    key = Key(store, 1)
    key.acquire("running")
    purged = [str(number) for number in range(1_000)]
    key.client.zadd(f"{key.name}:line", dict.fromkeys(purged, 1))
    key.client.zadd(f"{key.name}:due", dict.fromkeys(purged, 2**42))
    assert key.acquire("new").wait == 1


class UniqueKey(Key):
    """The key of a unique task."""

    def __init__(self, store: Store, debounce: float = 0, max_wait: float = 0) -> None:
        super().__init__(store, 1)
        self.waits = (debounce, max_wait)

    def acquire(self, task: str, **_: Any) -> Answer:
        if task in self.since:
            self.skip(0.01)  # it was in the broker meanwhile
        return super().acquire(task, waits=self.waits)

    def skip(self, seconds: float) -> None:
        self.change(offset=self.state["offset"] + round(seconds * 1000))

    def succeed(self, task: str) -> None:
        leases.share(self.client, self.leases[task], task.encode())
        self.release(task)


def test_a_call_gets_only_the_result_of_a_run_that_started_after_it(store: Store) -> None:
    key = UniqueKey(store)
    assert key.starts("a before a during before") == [False, False, True, False, False]
    key.succeed("a")
    assert key.acquire("before").result == b"a"
    assert key.acquire("during")[1:] == (0, None)


def test_a_result_is_stored_only_if_a_duplicate_waits(store: Store) -> None:
    key = UniqueKey(store)
    assert key.starts("a a during") == [False, True, False]
    key.succeed("a")
    assert key.starts("during") == [True]
    key.succeed("during")
    assert not key.client.exists(f"{key.name}:result")


@pytest.mark.parametrize("calls", ["a b", "b a"])
def test_a_duplicate_that_has_left_the_line_still_gets_the_result(store: Store, calls: str) -> None:
    """A call gives its lease back if another limit delays it. A call that is late leaves the line too."""
    key = UniqueKey(store)
    assert key.starts(f"{calls} b") == [False, False, True]
    key.release("b")
    assert key.starts("a") == [True]
    key.succeed("a")
    assert key.starts("alone alone") == [False, True]
    key.succeed("alone")
    assert key.acquire("b").result == b"a"


def test_a_task_that_kept_its_lease_for_later_takes_it_back_before_older_calls(store: Store) -> None:
    key = UniqueKey(store)
    assert key.starts("older a a") == [False, False, True]
    leases.keep(key.client, key.leases["a"], "a", 3_000)
    assert key.starts("older") == [False]
    key.change(claim=key.state["claim"] | {"starts": 0})
    assert key.starts("a a") == [True, False]


def test_a_waiting_call_runs_if_the_run_fails(store: Store) -> None:
    key = UniqueKey(store)
    key.starts("a b a")
    key.release("a")
    assert key.acquire("b")[1:] == (0, None)


def test_a_later_call_is_not_skipped_after_the_stores_clock_went_back(store: Store) -> None:
    key = UniqueKey(store)
    key.starts("a duplicate")
    key.skip(3_600)
    key.acquire("a")
    key.succeed("a")
    key.change(offset=0)
    assert key.acquire("b").result is None
    assert key.acquire("b")[1:] == (0, None)


def test_a_run_whose_start_was_lost_shares_no_result(store: Store) -> None:
    key = UniqueKey(store)
    key.starts("a b")
    before = key.client.get(f"{key.name}:state")
    key.acquire("a")
    key.client.set(f"{key.name}:state", before)
    key.succeed("a")
    assert key.acquire("b")[1:] == (0, None)


def test_a_debounced_task_waits_for_a_pause_in_the_calls(store: Store) -> None:
    key = UniqueKey(store, debounce=1_000, max_wait=9_000)
    assert key.acquire("a").wait == 1_000
    key.skip(900)
    key.acquire("b")
    key.skip(900)
    assert key.starts("a") == [False]
    key.skip(100)
    assert key.starts("a") == [True]


def test_a_debounced_task_starts_after_its_maximum_wait(store: Store) -> None:
    key = UniqueKey(store, debounce=1_000, max_wait=1_500)
    key.acquire("a")
    key.skip(900)
    key.acquire("b")
    assert 0 < key.acquire("a").wait <= 600
    key.skip(600)
    assert key.starts("a") == [True]
