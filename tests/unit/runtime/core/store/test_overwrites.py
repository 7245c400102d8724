"""Which of two states of a task stays in a real result store."""

from __future__ import annotations

import itertools
import os
import uuid
from typing import TYPE_CHECKING, Any

import pytest
from celery import states
from celery.app.task import Context

from clusterkit.runtime.compat.results import publish_ids
from clusterkit.runtime.contract.headers import FIRST_SENT, SENT
from tests.support.harness import WAIT_TIMEOUT
from tests.support.servers.resultstore import ADDRESSES, Store, running

if TYPE_CHECKING:
    from collections.abc import Iterator

UNSUCCESSFUL = ("STARTED", "PROGRESS", "RETRY", "FAILURE", "REVOKED")
#: Sent by a producer whose clock is far ahead of the workers'.
FIRST: dict[str, Any] = {SENT: 4e9, "retries": 0}
SECOND = {SENT: publish_ids.publish_time(FIRST), FIRST_SENT: FIRST[SENT], "retries": 1}
THIRD = {SENT: publish_ids.publish_time(SECOND), FIRST_SENT: FIRST[SENT], "retries": 2}
REDELIVERED = {"delivery_info": {"redelivered": True}, "x-delivery-count": 1}


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture
def backend(store: Store) -> Any:
    return store.app("worker").backend


def last_of(backend: Any, *writes: tuple[dict[str, Any], str], padding: str = "") -> int:
    """Store each state for the attempt with those headers, and return the index of the one that stays."""
    task_id = str(uuid.uuid4())
    for index, (headers, state) in enumerate(writes):
        result = ValueError() if state in states.EXCEPTION_STATES else None
        request = Context(headers, id=task_id, children=[], parent_id=f"{index} {padding}")
        backend.store_result(task_id, result, state, request=request)
    return int(backend.get_task_meta(task_id, cache=False)["parent_id"].split()[0])


@pytest.mark.parametrize("form", ["plain", "large", "compressed", "not for Lua"])
def test_an_earlier_attempt_never_overwrites_a_later_one(store: Store, form: str) -> None:
    app = store.app("worker")
    app.conf.result_compression = "gzip" if form == "compressed" else None
    padding = {"large": os.urandom(40_000).hex(), "not for Lua": "\ud800"}.get(form, "")
    for early, late in itertools.product(UNSUCCESSFUL, (*UNSUCCESSFUL, "SUCCESS")):
        for earlier, later in itertools.combinations((FIRST, SECOND, THIRD), 2):
            assert last_of(app.backend, (earlier, early), (later, late), padding=padding) == 1, (early, late)
            assert last_of(app.backend, (later, late), (earlier, early), padding=padding) == 0, (early, late)


@pytest.mark.parametrize("state", UNSUCCESSFUL)
def test_a_success_of_any_attempt_stays(backend: Any, state: str) -> None:
    assert last_of(backend, (FIRST, "SUCCESS"), (SECOND, state)) == 0
    assert last_of(backend, (SECOND, state), (FIRST, "SUCCESS")) == 1


def test_an_attempt_overwrites_its_own_states(backend: Any) -> None:
    for before, after in itertools.product(UNSUCCESSFUL, repeat=2):
        assert last_of(backend, (SECOND, before), (SECOND, after)) == 1, (before, after)


@pytest.mark.parametrize("state", UNSUCCESSFUL)
def test_a_replay_or_a_reused_id_is_stored_whatever_its_clock(backend: Any, state: str) -> None:
    replay = THIRD | {SENT: publish_ids.publish_time(THIRD), "retries": 0}
    for call in (replay, {SENT: 1.0, "retries": 0}, {SENT: 5e9, "retries": 0}):
        assert last_of(backend, (THIRD, "FAILURE"), (call, state)) == 1, call


@pytest.mark.parametrize("size", [1, 80_000])
def test_a_second_copy_of_a_step_does_not_overwrite_its_success(backend: Any, size: int) -> None:
    task_id, result = str(uuid.uuid4()), "x" * size

    def request(sent: float, parent: str) -> Context:
        return Context({SENT: sent}, id=task_id, parent_id=parent)

    backend.store_result(task_id, result, "SUCCESS", request=request(1.0, "previous step"))
    for state in UNSUCCESSFUL:
        outcome = ValueError() if state in states.EXCEPTION_STATES else None
        backend.store_result(task_id, outcome, state, request=request(2.0, "previous step"))
    stored = backend.get_task_meta(task_id, cache=False)
    assert (stored["status"], stored["result"]) == ("SUCCESS", result)
    assert not publish_ids.supersedes(request(2.0, "previous step"), stored), "nor does its dead letter"
    backend.store_result(task_id, ValueError(), "FAILURE", request=request(3.0, "another task"))
    assert backend.get_task_meta(task_id, cache=False)["status"] == "FAILURE"


@pytest.mark.parametrize("state", ["PROGRESS", "RETRY"])
def test_a_lost_delivery_does_not_reopen_the_failure_of_its_redelivery(backend: Any, state: str) -> None:
    assert last_of(backend, (FIRST | REDELIVERED, "FAILURE"), (FIRST, state)) == 0
    assert last_of(backend, (FIRST, "FAILURE"), (FIRST | REDELIVERED, state)) == 1
    assert last_of(backend, (FIRST | REDELIVERED, state), (FIRST, "FAILURE")) == 1


def test_a_late_retry_state_keeps_the_failure_of_a_replacement(backend: Any) -> None:
    assert last_of(backend, ({SENT: 1.0, "replaced_task_nesting": 1}, "FAILURE"), (FIRST, "RETRY")) == 0


def test_orders_the_attempts_of_a_call_from_a_stock_producer(backend: Any) -> None:
    first, retry = {"retries": 0}, {SENT: 1.0, "retries": 1}
    assert last_of(backend, (retry, "FAILURE"), (first, "RETRY")) == 0
    assert last_of(backend, (retry, "FAILURE"), (first, "FAILURE")) == 1, "the id is reused"


def test_a_state_takes_one_command_and_only_a_stored_one_is_published(store: Store, backend: Any) -> None:
    admin, request = store.admin(ADDRESSES[0]), Context(SECOND)
    backend.store_result("counted", None, "STARTED", request=request)
    with admin.pubsub(ignore_subscribe_messages=False) as subscription:
        subscription.subscribe("celery-task-meta-counted")
        subscription.get_message(timeout=WAIT_TIMEOUT)
        admin.config_resetstat()
        backend.mark_as_retry("counted", ValueError(), request=Context(FIRST))
        backend.store_result("counted", ValueError(), "FAILURE", request=request)
        assert backend.decode(subscription.get_message(timeout=WAIT_TIMEOUT)["data"])["status"] == "FAILURE"
    calls = {name: counts["calls"] for name, counts in admin.info("commandstats").items()}
    assert (calls["cmdstat_evalsha"], calls["cmdstat_get"], calls["cmdstat_publish"]) == (2, 2, 1)
