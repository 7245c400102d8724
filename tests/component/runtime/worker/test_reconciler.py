"""The reconciler finishes a chord that has lost its process, and leaves every other chord alone."""

from __future__ import annotations

import json
import re
import sys
import threading
import time
from collections.abc import Iterator
from datetime import datetime
from decimal import Decimal
from typing import Any

import pytest
from celery import signals, uuid
from celery.app.task import Context
from celery.backends.redis import RedisBackend
from kombu.exceptions import OperationalError

from clusterkit.runtime.compat import versions
from clusterkit.runtime.contract import chord_records
from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core.builtin import errbacks
from clusterkit.runtime.core.store import chord_state, task_context, write_behind
from clusterkit.runtime.monitor import observe
from clusterkit.runtime.monitor.catalogue import Facts, diagnose
from clusterkit.runtime.worker import reconciler
from clusterkit.runtime.worker.reconciler import Activity
from tests.support.servers.resultstore import Store, running, wait_until


class Chord:
    """A chord of two tasks. Sending its body raises the next of ``errors``, or records the results."""

    def __init__(self, store: Store) -> None:
        self.app: Any = store.app("worker")
        self.id, self.backend, self.admin = uuid(), self.app.backend, store.admin(store.addresses[0])
        self.errors: list[BaseException] = []
        self.ended: list[Any] = []
        self.requests = 0
        #: The headers of the latest request.
        self.headers: dict[str, Any] = {}
        self.admin.flushdb()
        errbacks.register(self.app)

        @self.app.task(name="body", shared=False)
        def body(results: list[int]) -> None:
            """Never runs."""

        @self.app.task(name="errback", shared=False)
        def errback(_request: Any, error: Exception, _traceback: Any) -> None:
            self.ended.append(str(error))
            if self.errors:
                raise self.errors.pop(0)

        body.apply_async, self.app.send_task = self.send, self.run_request
        self.body = body.s().set(task_id=uuid()).on_error(errback.s())
        self.backend.set_chord_size(self.id, 2)

    def send(self, args: Any, *_: Any, **__: Any) -> None:
        if self.errors:
            raise self.errors.pop(0)
        self.ended.append(args[0])

    def run_request(self, name: str, args: Any, headers: dict[str, Any], **_: Any) -> None:
        assert name == ERRBACKS
        self.requests += 1
        self.headers = headers
        self.app.tasks[name].apply(args, throw=True)

    def count(self, index: int, backend_class: Any = None, **headers: Any) -> None:
        request = Context(headers, id=f"part-{index}", group=self.id, group_index=index, chord=self.body)
        (backend_class or type(self.backend)).on_chord_part_return(self.backend, request, "SUCCESS", index)

    def hand_over(self, index: int) -> bool:
        """Count a task as the main process of a prefork node does, and return whether it was stored."""
        request = Context(id=f"part-{index}", group=self.id, group_index=index, chord=self.body)
        buffer = write_behind.WriteBuffer(
            True, time.monotonic(), lambda _: True, self.backend.get_key_for_task(request.id)
        )
        token = write_behind.current.set(buffer)
        self.backend.mark_as_done(request.id, index, request)
        write_behind.current.reset(token)
        assert buffer.write
        return bool(self.backend.store_handed_over(buffer.write))

    def reconcile(self, activity: Activity = Activity.QUIET) -> None:
        reconciler.reconcile(self.backend, lambda: activity)

    def reconcile_later(self) -> None:
        """Reconcile as if the chord's time had come, and any claim had expired."""
        claim = self.backend.get_key_for_group(self.id, ".c")
        if self.admin.get(claim) != "done":
            self.admin.delete(claim)
        self.admin.zadd(chord_records.INDEX, {self.id: 1}, xx=True)
        self.reconcile()
        assert not self.admin.exists(chord_records.INDEX, chord_records.key(self.id))


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture
def chord(store: Store) -> Chord:
    made = Chord(store)
    made.count(0)
    return made


def test_an_interrupted_send_calls_no_error_callback_and_outlasts_the_results(chord: Chord) -> None:
    chord.errors = [OperationalError("no confirm")]
    chord.count(1)
    assert chord.ended == []
    assert chord.admin.ttl(chord.backend.get_key_for_group(chord.id, ".j")) > chord.backend.expires
    chord.reconcile_later()
    assert chord.ended == [[0, 1]]


def test_a_main_process_counts_every_member_but_the_last(chord: Chord) -> None:
    chord.backend.set_chord_size(chord.id, 3)
    assert [chord.hand_over(index) for index in (1, 1, 2)] == [True, True, False]
    assert [chord.backend.get_state(f"part-{index}") for index in (1, 2)] == ["SUCCESS", "PENDING"]
    chord.reconcile()
    assert chord.ended == []
    chord.count(2)
    assert chord.ended == [[0, 1, 2]]


def test_a_released_claim_lets_only_the_next_one_call_error_callbacks(chord: Chord) -> None:
    chord.errors = [OperationalError("no confirm"), ValueError("refused")]
    chord.count(1, tenant="acme")  # outside a run, it releases its claim
    chord.reconcile()
    chord.admin.delete(chord_records.key(chord.id) + ":asked")
    chord.reconcile_later()
    assert (chord.errors, chord.ended) == ([], [])


def test_only_an_overdue_or_expired_chord_is_a_problem(chord: Chord) -> None:
    def problems() -> list[tuple[str, str]]:
        return [(each.id, each.what) for each in diagnose(Facts(observe.overdue_chords(chord.admin)))]

    chord.errors = [OperationalError("no confirm")]
    chord.count(1)
    assert problems() == [], "the reconciler still has time"
    chord.admin.zincrby(chord_records.INDEX, -5 * chord_records.OVERDUE, chord.id)
    ((name, what),) = problems()
    assert name == "chords-overdue"
    assert re.fullmatch(rf"1 chord overdue by up to 10 ?m.* for body\[{chord.body.id}]", what)
    chord.admin.delete(chord_records.key(chord.id))
    ((name, what),) = problems()
    assert name == "chords-expired"
    assert re.fullmatch(f"1 chord can no longer finish.* group {chord.id}", what)


def test_a_body_is_not_sent_after_its_error_callback(chord: Chord) -> None:
    chord.errors = [ValueError("refused"), SystemExit()]
    with pytest.raises(SystemExit):
        chord.count(1)
    chord.reconcile_later()
    assert chord.ended == ["Callback error: ValueError('refused')"] * 2


def test_no_error_callback_follows_a_body_that_may_have_been_sent(chord: Chord) -> None:
    chord.errors = [OperationalError("no confirm"), ValueError("refused")]
    chord.count(1)
    chord.reconcile_later()
    assert (chord.ended, chord.backend.get_state(chord.body.id)) == ([], "FAILURE")


def test_a_body_that_waits_for_the_broker_keeps_its_claim(chord: Chord) -> None:
    confirmed, claim = threading.Event(), chord.backend.get_key_for_group(chord.id, ".c")
    chord.app.tasks["body"].apply_async = lambda *_, **__: confirmed.wait()
    sender = threading.Thread(target=chord.count, args=(1,), daemon=True)
    sender.start()
    wait_until("the chord is claimed", lambda: chord.admin.expire(claim, 600))
    wait_until("the claim is renewed", lambda: 0 < chord.admin.ttl(claim) <= chord_state.CLAIM_EXPIRES)
    chord.reconcile()
    confirmed.set()
    sender.join()
    assert (chord.requests, chord.admin.exists(chord_records.INDEX)) == (0, 0)


def test_an_idle_chord_fails_only_when_its_count_has_expired(chord: Chord) -> None:
    chord.reconcile()
    assert chord.ended == []
    chord.reconcile_later()
    chord.count(1)
    (error,) = chord.ended
    assert error.startswith("1 of the chord's header tasks had not finished")


@pytest.mark.parametrize("activity", [Activity.PAUSED, Activity.BUSY, Activity.UNKNOWN])
def test_an_idle_chord_waits_while_its_tasks_may_still_run(chord: Chord, activity: Activity) -> None:
    chord.admin.zadd(chord_records.INDEX, {chord.id: 1})
    chord.reconcile(activity)
    assert bool(chord_state.due(chord.admin)) == (activity is Activity.UNKNOWN)
    chord.count(1)
    assert chord.ended == [[0, 1]]


@pytest.mark.parametrize(("activity", "errors"), [(Activity.PAUSED, 0), (Activity.BUSY, 1)])
def test_after_another_week_only_a_pause_keeps_an_idle_chord(
    chord: Chord, activity: Activity, errors: int
) -> None:
    chord.admin.set(f"{chord_records.key(chord.id)}:idle:1", chord.admin.time()[0] - chord_state.KEPT)
    chord.admin.zadd(chord_records.INDEX, {chord.id: 1})
    chord.reconcile(activity)
    assert len(chord.ended) == errors


def test_a_body_that_needs_a_context_is_left_to_a_stand_in_with_the_headers(chord: Chord) -> None:
    headers = {"tenant": "acme", "since": datetime(2026, 1, 1), "rate": Decimal("0.5")}  # noqa: DTZ001 - as in AMQP
    chord.count(1, **headers)
    assert chord.ended == []
    chord.reconcile()
    assert chord.ended == [[0, 1]]
    assert chord.headers.items() >= headers.items()


@pytest.mark.parametrize("has_hooks", [False, True])
def test_a_record_without_headers_sends_the_body_only_if_the_app_restores_nothing(
    chord: Chord, *, has_hooks: bool
) -> None:
    """1.0.0rc3 writes such records."""

    def restore(**_: Any) -> None:
        pass

    if has_hooks:
        signals.task_prerun.connect(restore)
    chord.errors = [OperationalError("no confirm")]
    chord.count(1)
    record = json.loads(str(chord.admin.get(chord_records.key(chord.id))))
    del record["request"][task_context.FIELD]
    chord.admin.set(chord_records.key(chord.id), json.dumps(record))
    chord.reconcile_later()
    assert chord.ended == ([] if has_hooks else [[0, 1]])
    assert ("send the chord again" in str(chord.backend.get_result(chord.body.id))) == has_hooks


def test_a_chord_that_was_sent_again_is_not_taken_for_idle(chord: Chord) -> None:
    chord.backend.apply_chord((chord.id, []), chord.body)
    chord.backend.set_chord_size(chord.id, 2)
    chord.reconcile_later()
    assert chord.ended == []


@pytest.mark.skipif(versions.NEEDS_BACKPORTS, reason="needs the chord script of Celery 5.7")
@pytest.mark.parametrize("dies", [False, True])
def test_shares_a_chord_with_a_node_that_keeps_no_records(chord: Chord, *, dies: bool) -> None:
    if dies:
        chord.backend.restore_group = lambda *_, **__: sys.exit()
        with pytest.raises(SystemExit):
            chord.count(1, RedisBackend)
        del chord.backend.restore_group
    else:
        chord.count(1, RedisBackend)
        chord.admin.delete(chord.backend.get_key_for_group(chord.id, ".c"))  # it expires after 5 minutes
    chord.reconcile_later()
    assert chord.ended == [[0, 1]]
