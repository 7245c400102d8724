"""The worker and the commands remove a message only after the broker has confirmed its copy.

The code runs in this process, against a real RabbitMQ and Valkey. `make mutants` mutates it.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
import threading
import time
import zlib
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from amqp import ChannelError
from celery.worker import state

from clusterkit.extras.imports import importing
from clusterkit.ops.queues import dead_letters, dump, files, shovel
from clusterkit.runtime.contract.failure_record import FAILED, Failure
from clusterkit.runtime.contract.headers import DEFERRED, FAILURE, REDELIVERED, SENT
from clusterkit.runtime.contract.queues import EXCHANGE
from clusterkit.runtime.contract.x_death import BROKER_HEADERS, DEAD_LETTERS
from clusterkit.runtime.core import backoff
from clusterkit.runtime.core.publish import deadline
from clusterkit.runtime.core.store import task_context
from clusterkit.runtime.errors import ClusterkitError, PublishTimeoutError
from clusterkit.runtime.monitor.queues import messages
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, Selection
from clusterkit.runtime.worker.settle import deferral, failed_tasks, republish
from tests.support.checks.message_moves import (
    BODY,
    DEATH,
    DELAY,
    DELAYED,
    OF_NEXT_RELEASE,
    OLD,
    OTHER,
    QUEUE,
    WAYS,
    Commands,
    Worker,
)
from tests.support.clusters.faults import OF_A_PUBLISH, Faults, of
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import WAIT_TIMEOUT, eventually

MOVED = ["confirm", "ack"]
TIMEOUTS = (
    (failed_tasks, "TIMEOUT"),
    (republish, "_TIMEOUT"),
    (deadline, "_LONGEST_WAIT"),
    (messages, "_CONFIRM_TIMEOUT"),
)


@pytest.fixture(scope="module")
def servers(live: LiveCluster) -> Iterator[Faults]:
    with of(live) as found:
        for queue in (QUEUE, DELAYED, FAILED, DEAD_LETTERS):  # `make mutants` reuses its clusters
            found.channel.queue_purge(queue)
        yield found


@pytest.fixture
def faults(servers: Faults, monkeypatch: pytest.MonkeyPatch) -> Faults:
    """The faults. A publisher makes one attempt, which does not time out on a busy machine."""
    for module, name in TIMEOUTS:
        monkeypatch.setattr(module, name, WAIT_TIMEOUT)
    monkeypatch.setattr(deadline, "RETRY_INTERVAL", math.inf)
    monkeypatch.setattr(failed_tasks, "_RETRY_INTERVAL", math.inf)
    monkeypatch.setattr(backoff, "_FIRST", 0)
    # A reader waits for its first message, but not for a second of silence after its last.
    read, started = messages.Reader.next, set[object]()

    def next_message(reader: messages.Reader, seconds: float | None) -> messages.Message | None:
        seconds = 0.01 if seconds is None and reader in started else WAIT_TIMEOUT
        started.add(reader)
        return read(reader, seconds)

    monkeypatch.setattr(messages.Reader, "next", next_message)
    monkeypatch.setattr(shovel, "_IDLE_TIMEOUT", None)
    monkeypatch.setattr(dump, "_IDLE_TIMEOUT", None)
    monkeypatch.setattr(importing, "_POLL_INTERVAL", 0)
    servers.tap.events.clear()
    state.reset_state()
    return servers


@pytest.fixture
def worker(faults: Faults) -> Iterator[Worker]:
    with Worker(faults).running() as started:
        yield started


@pytest.fixture
def commands(faults: Faults) -> Commands:
    return Commands(faults)


@pytest.fixture
def mover(request: pytest.FixtureRequest, way: str, live: LiveCluster) -> Any:
    """Every mover needs `live`. It is named here, because a test's tier follows from its fixtures."""
    return request.getfixturevalue(WAYS[way].mover)


def in_an_hour() -> str:
    return (datetime.now(UTC) + timedelta(hours=1)).isoformat()


def move_despite(fault: str, way: str, mover: Any) -> list[str]:
    """Try to move a task during ``fault``, which a command must report. Return how it was settled."""
    faults = mover.faults
    is_worker = isinstance(mover, Worker)
    with pytest.MonkeyPatch.context() as patch:
        if fault == "withheld_confirm":
            if is_worker:  # connect first, so that only the confirm can time out
                getattr(mover, way)()
            for module, name in TIMEOUTS:
                patch.setattr(module, name, 0.2)
        faults.tap.events.clear()
        with getattr(faults, fault)(WAYS[way].exchange):
            with contextlib.nullcontext() if is_worker else pytest.raises(ClusterkitError):
                getattr(mover, way)()
            assert "ack" not in faults.tap.events
            faults.wait_for(OF_A_PUBLISH[fault])
    return [event for event in faults.tap.settled if event != "confirm"]  # a return has a confirm too


# One suite for both functions.


@pytest.mark.parametrize("way", WAYS)
def test_acknowledges_the_original_after_the_confirm_of_a_faithful_copy(way: str, mover: Any) -> None:
    mover.body, mover.headers = zlib.compress(BODY), {"compression": "application/x-gzip", "own": 1, **DEATH}
    mover.properties = {"reply_to": "caller", "delivery_mode": 2}
    getattr(mover, way)()
    assert mover.faults.tap.settled == MOVED
    copy = mover.take(WAYS[way].target)
    assert (zlib.decompress(copy.body), copy.headers["own"], copy.reply_to) == (BODY, 1, "caller")
    assert (copy.content_type, copy.content_encoding, copy.delivery_mode) == ("application/json", "utf-8", 2)
    assert not copy.headers.pop("x-delivery-count", 0)  # RabbitMQ 3.10 also sets it on a first delivery
    assert not copy.headers.keys() & BROKER_HEADERS
    assert "expiration" not in copy.properties
    assert not state.active_requests | state.reserved_requests


@pytest.mark.parametrize("fault", OF_A_PUBLISH)
@pytest.mark.parametrize("way", WAYS)
def test_keeps_the_original_if_the_copy_is_not_confirmed(way: str, fault: str, mover: Any) -> None:
    assert move_despite(fault, way, mover) == WAYS[way].fallback
    assert way != "pause" or mover.problems
    mover.disconnect()
    assert mover.take(WAYS[way].stays_in).body == BODY


@pytest.mark.parametrize("fault", ["", *OF_A_PUBLISH])
def test_a_burst_of_failures_is_copied_together_or_else_one_by_one(
    worker: Worker, faults: Faults, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    keeper, collect, arrived = worker.keeper, worker.keeper._collect, threading.Event()
    # Otherwise one frame may acknowledge all three, depending on what earlier tests left in the queue.
    monkeypatch.setattr(worker.consumer, "acks", None)
    worker.fail()
    monkeypatch.setattr(failed_tasks, "_BURST_GAP", WAIT_TIMEOUT)
    monkeypatch.setattr(keeper, "_collect", lambda: arrived.wait(WAIT_TIMEOUT) and collect())
    if fault == "withheld_confirm":
        monkeypatch.setattr(failed_tasks, "_BROKER_TIMEOUT", 0.2)
        monkeypatch.setattr(failed_tasks, "TIMEOUT", 0.2)
    ids = []
    for _ in range(3):
        ids.append(worker.put(QUEUE, "fail"))
        worker.start(worker.fetch())
    faults.tap.events.clear()
    with getattr(faults, fault)(FAILED) if fault else contextlib.nullcontext():
        arrived.set()
        worker.settle()
    settled = [event for event in faults.tap.settled if event != "confirm"]
    assert settled == ["reject" if fault else "ack"] * 3
    if not fault:
        assert keeper._burst._tag == 3
        assert "confirm" not in faults.tap.settled[faults.tap.settled.index("ack") :]
    assert worker.take(DEAD_LETTERS if fault else FAILED, ids[-1]).body == BODY


@pytest.mark.parametrize("way", ["fail", "pause"])
def test_a_late_confirm_does_not_count_for_the_next_copy(way: str, mover: Any) -> None:
    """These two ways stand for the worker's two kinds of connection. A command stops at its first error."""
    move_despite("withheld_confirm", way, mover)
    assert move_despite("missing_route", way, mover) == WAYS[way].fallback


def test_a_producer_does_not_take_a_late_confirm_for_that_of_its_next_message(
    worker: Worker, faults: Faults
) -> None:
    """Kombu's pool replaces a connection after an error, but a retry or a group goes on with its producer."""
    with worker.app.producer_or_acquire() as producer:
        publish = functools.partial(producer.publish, "", exchange=EXCHANGE, routing_key="nowhere")
        publish()
        with faults.withheld_confirm():
            with pytest.raises(PublishTimeoutError):
                publish(timeout=0.2)
            faults.wait_for("withheld")
        with pytest.raises(ChannelError, match="NO_ROUTE"):
            publish(mandatory=True)


@pytest.mark.parametrize(
    ("way", "role", "settled", "queue"),
    [
        ("fail", "worker", ["requeue"], QUEUE),
        ("retry_on_the_page", "retry", MOVED, QUEUE),
    ],
)
def test_a_refusing_store_loses_no_task(
    way: str, mover: Any, role: str, settled: list[str], queue: str
) -> None:
    with mover.faults.refusing_store(role):
        getattr(mover, way)()
    assert mover.faults.tap.settled == settled
    mover.take(queue)


@pytest.mark.parametrize("way", ["fail", "defer", "defer_unknown", "forward"])
def test_a_copy_is_persistent_and_has_no_time_to_live(way: str, mover: Any) -> None:
    mover.headers, mover.properties = {"expires": in_an_hour()}, {"expiration": "3600000", "delivery_mode": 1}
    getattr(mover, way)()
    copy = mover.take(WAYS[way].target)
    assert (copy.delivery_mode, copy.properties.get("expiration")) == (2, None)
    assert copy.headers["expires"] == mover.headers["expires"]


# The worker.


def test_a_deferral_publishes_one_copy_that_stays_flagged_as_redelivered(
    worker: Worker, faults: Faults
) -> None:
    worker.defer_unknown(**{REDELIVERED: True})
    assert faults.tap.settled == MOVED
    assert worker.take(DELAYED).headers[REDELIVERED]


@pytest.mark.parametrize("headers", [{DEFERRED: 10 * DELAY}, {"expires": "2020-01-01T00:00:00+00:00"}])
def test_a_call_that_can_be_deferred_no_longer_is_dead_lettered(worker: Worker, headers: Any) -> None:
    worker.defer_unknown(**headers)
    worker.take(DEAD_LETTERS)


def test_a_deferred_call_that_reaches_its_release_too_late_is_dead_lettered(worker: Worker) -> None:
    worker.run("succeed", expires="2020-01-01T00:00:00+00:00", **{DEFERRED: 1})
    worker.take(DEAD_LETTERS)


def test_an_unknown_task_stays_in_the_node_while_the_broker_takes_no_copy(
    worker: Worker, faults: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Requeued at once, it would reach its delivery limit during an alarm."""
    is_blocked = iter([True, True])
    monkeypatch.setattr(failed_tasks, "_RETRY_INTERVAL", 0)
    monkeypatch.setattr(worker.keeper, "_is_still_blocked", lambda: next(is_blocked, False))
    worker.defer_unknown()
    assert faults.tap.settled == MOVED
    assert worker.take(DELAYED).headers["clusterkit-deferred"] == 5 * DELAY


def test_a_deferred_message_that_waits_for_the_broker_does_not_delay_a_failure(
    worker: Worker, faults: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failed_tasks, "_RETRY_INTERVAL", 0.01)
    monkeypatch.setattr(deferral, "_LONGEST_DELAY", DELAY)
    conf = worker.app.conf
    conf.clusterkit_cluster_file = replace(conf.clusterkit_cluster_file, unknown_task_timeout=10 * DELAY)
    with mock.patch.object(worker.keeper, "_is_still_blocked", return_value=True):
        deferred = worker.put(QUEUE, "unknown", **OF_NEXT_RELEASE)
        worker.start(worker.fetch())
        worker.put(QUEUE, "fail")
        worker.start(worker.fetch())
        eventually(lambda: len(worker.keeper._entries) == 1, what="the failure is settled", every=0.01)
        assert worker.keeper._entries[0].is_deferred
    worker.settle()
    worker.take(DEAD_LETTERS)
    worker.take(DELAYED, deferred)


def test_a_deferral_into_a_full_queue_does_not_delay_a_failure(
    worker: Worker, faults: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another attempt, or a backoff, would outlast the test."""
    monkeypatch.setattr(failed_tasks, "TIMEOUT", 10 * WAIT_TIMEOUT)
    monkeypatch.setattr(failed_tasks, "_RETRY_INTERVAL", 0.5)
    worker.keeper._backoff._seconds = WAIT_TIMEOUT
    with faults.full_queue(WAYS["defer_unknown"].exchange):
        worker.defer_unknown()
        worker.take(QUEUE)
        worker.fail()
    assert "no row" in str(worker.take(FAILED).headers[FAILURE])
    assert faults.tap.events.count("nack") == 1


@pytest.mark.parametrize(("task", "fault"), [("fail", "full_queue"), ("defer_unknown", "lost_connection")])
def test_a_copy_is_published_again_after_a_passing_fault(
    worker: Worker, faults: Faults, monkeypatch: pytest.MonkeyPatch, task: str, fault: str
) -> None:
    with contextlib.ExitStack() as passing:
        passing.callback(worker.keeper._leave_broker)
        monkeypatch.setattr(worker.keeper, "_leave_broker", passing.close)
        monkeypatch.setattr(failed_tasks, "_RETRY_INTERVAL", 0)
        passing.enter_context(getattr(faults, fault)(WAYS[task].exchange))
        getattr(worker, task)()
    assert (OF_A_PUBLISH[fault] in faults.tap.events, faults.tap.settled) == (True, MOVED)


def test_a_failure_is_dead_lettered_at_once_after_a_timeout(worker: Worker, faults: Faults) -> None:
    worker.keeper._backoff._seconds = WAIT_TIMEOUT
    move_despite("lost_connection", "fail", worker)
    worker.fail()
    assert faults.tap.events == ["cut", "reject", "reject"]


def test_a_failure_that_was_acknowledged_early_is_kept_and_settled_once(
    worker: Worker, faults: Faults
) -> None:
    worker.run("fail, acked early")
    assert faults.tap.settled == MOVED
    with faults.lost_connection():
        worker.run("fail, acked early")
    assert faults.tap.settled == [*MOVED, "ack"]


@pytest.mark.parametrize("task", ["fail", "succeed"])
def test_a_message_of_a_closed_channel_is_left_to_the_broker(
    worker: Worker, faults: Faults, task: str
) -> None:
    """The new channel has the same number, and soon the same delivery tags."""
    worker.put(QUEUE, task)
    with worker.keeper._working:
        worker.start(worker.fetch())
        worker.disconnect()
        worker.consumer.acks.track(worker.fetch())
    worker.settle()
    assert faults.tap.events == []
    worker.disconnect()
    worker.take(QUEUE)


@pytest.mark.parametrize("is_orphan", [True, False], ids=["queue deleted", "requeued"])
def test_a_task_without_a_message_is_copied_unless_it_was_requeued(worker: Worker, is_orphan: bool) -> None:
    worker.run("fail", meanwhile={"acknowledged": True, "is_orphan": is_orphan})
    assert worker.faults.tap.settled == ["confirm"] * is_orphan


@pytest.mark.parametrize("task", ["succeed", "fail"])
def test_nothing_else_settles_a_message_that_waits_for_its_acknowledgement(worker: Worker, task: str) -> None:
    worker.put(QUEUE, task)
    with worker.keeper._working:
        worker.start(worker.fetch())
        assert worker.app.last_request.acknowledged
    worker.settle()


@pytest.mark.parametrize("started", [False, True])
def test_a_returned_task_keeps_its_priority_and_expiry(worker: Worker, started: bool) -> None:
    worker.properties, before = {"priority": 7}, time.time()
    worker.run("hold", expires=in_an_hour())
    republish.to_queue(worker.held, QUEUE, pytest.fail, started=started)
    copy = worker.take(QUEUE)
    assert (copy.priority, copy.headers.get(REDELIVERED, False)) == (7, started)
    assert 3_599 - (time.time() - before) < int(copy.expiration) / 1_000 <= 3_600


def test_a_deferred_task_is_routed_back_to_its_queue(worker: Worker) -> None:
    worker.defer()
    assert worker.take(DELAYED).delivery_info["routing_key"] == ".".join([*f"{DELAY:028b}", QUEUE])


@pytest.mark.parametrize(("task", "headers"), [("unknown", {}), ("succeed", {"eta": "x"}), ("reject", {})])
def test_a_message_that_cannot_run_is_dead_lettered(worker: Worker, task: str, headers: Any) -> None:
    worker.run(task, **headers)
    assert worker.faults.tap.settled == ["reject"]
    worker.take(DEAD_LETTERS)


def test_a_message_that_arrives_during_a_shutdown_is_requeued(worker: Worker, faults: Faults) -> None:
    worker.consumer.blueprint.state = None
    worker.run("succeed")
    assert (faults.tap.settled, worker.app.runs) == (["requeue"], [])


@pytest.mark.parametrize("runs", [1, 2])
def test_a_skipped_duplicate_counts_in_its_chord(worker: Worker, runs: int, monkeypatch: Any) -> None:
    """The first run stores its result, but is not counted, as if its process had died in between.

    If the app can change the body's arguments, only a second run of the last header task may send the body.
    """
    monkeypatch.setattr(task_context, "can_change_arguments", lambda *_: runs == 2)
    worker.run("succeed", **(call := {SENT: time.time()}))
    part, body = worker.id, f"{worker.id}-body"
    worker.app.backend.set_chord_size(part, 1)
    callback = worker.app.signature("succeed", queue=OTHER, task_id=body)
    worker.body = json.dumps([["é"], {}, {"chord": callback}]).encode()
    worker.run("succeed", id=part, group=part, group_index=0, **call, **{REDELIVERED: True})
    assert (worker.app.runs, worker.faults.tap.settled) == ([part] * runs, ["ack", *MOVED])
    worker.take(OTHER, body)


# The commands.


@pytest.mark.parametrize("action", ["retry", "delete", "drop", "drop by task"])
def test_only_the_selected_dead_letters_are_removed(commands: Commands, action: str, tmp_path: Path) -> None:
    ids = [commands.put(DEAD_LETTERS, task, **DEATH) for task in ("before", "selected", "after")]
    if action.startswith("drop"):
        selection = Selection((ids[1],)) if action == "drop" else Selection(task="selected")
        found = dead_letters.survey(commands.model, selection, print)
        assert dead_letters.drop(commands.model, selection, found, tmp_path / "saved", print) == 1
        assert [message.headers["id"] for message in files.messages(tmp_path / "saved")] == [ids[1]]
    else:
        commands.job(ids[1], is_retry=action == "retry")
    assert commands.faults.tap.settled == (MOVED if action == "retry" else ["ack"])
    assert [
        letter.id for _, letter in dead_letters.read(commands.model, Selection(tuple(ids)), print)
    ] == ids[::2]
    commands.faults.channel.queue_purge(DEAD_LETTERS)


def test_a_retry_drops_only_a_duplicate_or_a_call_that_has_succeeded(
    worker: Worker, commands: Commands
) -> None:
    worker.run("succeed", **{SENT: 1.0})
    for queue in (FAILED, QUEUE):
        commands.faults.channel.queue_purge(queue)
    commands.headers = {FAILURE: Failure("KeyError", "", "", "node", QUEUE, "").to_header()}
    for task_id, sent in [(worker.id, 1.0), (worker.id, 2.0), ("a", 1.0), ("a", 1.0), ("a", 2.0), ("b", 2.0)]:
        commands.put(FAILED, id=task_id, **{SENT: sent})
    for _ in range(2):  # a stock producer sends no publish time, so these may be different calls
        commands.put(FAILED, id="c", **{SENT: None})
    commands.faults.tap.events.clear()
    done = dead_letters.replay(commands.model, Selection(source=FAILURES), report=print)
    assert (done.number, done.duplicates, done.succeeded) == (6, 1, 1)
    assert commands.faults.tap.settled.count("ack") == 8
    copies = iter(lambda: commands.faults.channel.basic_get(QUEUE, no_ack=True), None)
    assert [duplicate.headers["id"] for duplicate in copies] == [worker.id, *"aabcc"]


def test_a_confirm_that_overtakes_a_refusal_removes_only_its_own_message() -> None:
    connection, removed = mock.MagicMock(), []
    publisher = messages.Publisher(connection, mock.Mock(queues=()))
    answers = iter([(2, True), (1, False)])

    def answer(**_: Any) -> None:
        tag, is_accepted = next(answers)
        publisher._note(tag, False, is_accepted=is_accepted)

    connection.drain_events = answer
    moves = [(messages.Message(b"", {}, {}), functools.partial(removed.append, tag)) for tag in (1, 2)]
    with mock.patch("amqp.Channel.basic_publish"), pytest.raises(PublishTimeoutError, match="is full"):
        publisher.move_all(moves, QUEUE)
    assert removed == [2]


def test_a_job_leaves_the_failure_of_a_later_retry_alone(commands: Commands) -> None:
    for sent in (1.0, 2.0):
        commands.put(DEAD_LETTERS, id="twice", **{SENT: sent})
    commands.job("twice", is_retry=False, sent=1.0)
    ((_, left),) = dead_letters.read(commands.model, Selection(("twice",)), print)
    assert left.message.headers[SENT] == 2
    commands.faults.channel.queue_purge(DEAD_LETTERS)


def test_a_dead_letter_that_cannot_be_retried_stays(commands: Commands) -> None:
    job = commands.job(commands.put(DEAD_LETTERS), is_retry=True)
    assert (job.done.left.total(), commands.faults.tap.events) == (1, [])
    commands.take(DEAD_LETTERS)


def test_a_moved_dead_letter_keeps_its_origin(commands: Commands) -> None:
    commands.headers = DEATH
    commands.shovel(DEAD_LETTERS)
    assert commands.take(DEAD_LETTERS).headers["x-death"] == DEATH["x-death"]


def test_a_message_that_cannot_be_imported_stays(commands: Commands, monkeypatch: pytest.MonkeyPatch) -> None:
    real = importing.Import.__init__
    monkeypatch.setattr(
        importing.Import,
        "__init__",
        lambda job, cluster, file, *more: real(job, cluster, replace(file, max_message_size=1), *more),
    )
    assert (commands.forward(2).kept, commands.faults.tap.events) == ({OLD: 2}, [])
    commands.take(OLD)


def test_a_moved_task_keeps_its_delay(commands: Commands) -> None:
    commands.shovel(delay=DELAY)
    assert commands.take(DELAYED).delivery_info["routing_key"] == ".".join([*f"{DELAY:028b}", QUEUE])
    commands.headers = {"eta": in_an_hour()}
    assert commands.forward(2).delayed == {OLD: 2}
    assert commands.take("celery_delayed_11").delivery_info["routing_key"].endswith(f".{QUEUE}")


def test_a_dump_and_a_load_that_resumes_move_every_message(
    commands: Commands, faults: Faults, tmp_path: Path
) -> None:
    faults.channel.queue_purge(OTHER)
    ids, path = [commands.put(OTHER) for _ in range(3)], tmp_path / "dump"
    assert dump.dump(commands.model, OTHER, path, print) == 3
    with faults.lost_connection(), pytest.raises(ClusterkitError):
        dump.load(commands.model, path, "", print)
    assert dump.load(commands.model, path, "", print).now == 3
    assert faults.channel.queue_declare(OTHER, passive=True).message_count == 3
    assert [commands.take(OTHER, task_id).body for task_id in ids] == [BODY] * 3
