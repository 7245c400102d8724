"""Moving from an older Debian to a Debian 14 cluster loses nothing.

The tests share one move, which is interrupted once and runs while a producer publishes. Each test checks one
kind of data that had to move.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from threading import Event
from typing import Any

import pytest
from celery import Celery, chord
from celery.exceptions import TaskRevokedError
from celery.schedules import schedule
from redbeat import RedBeatSchedulerEntry

from clusterkit.ops.health import checks
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import session
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.errors import ClusterkitError, DeadLetterError, NotAllowedError
from tests.support.commands.maketargets import MAKE
from tests.support.harness import (
    ENVIRONMENT,
    ROOT,
    WAIT_TIMEOUT,
    LocalCluster,
    eventually,
)
from tests.support.lab.labcluster import LAB, MEASUREMENTS, LabCluster, new_lab

pytestmark = [pytest.mark.long, pytest.mark.debian14]

ECHO = "tasks.probes.echo"
#: The queue that the old cluster stops consuming, and the number of tasks waiting in it.
PARKED, BACKLOG = "cpu", 1_000
#: A countdown in seconds that starts in delay level 17. Any shorter one starts in level 16.
DELAY = 2**17
WEEK = 7 * 86_400


@pytest.fixture(scope="module")
def old() -> Iterator[LabCluster]:
    """The example app on three hosts of Debian 12."""
    with new_lab(f"{LAB}-bookworm", 3, "bookworm") as lab:
        lab.up()
        yield lab


def leave_work(cluster: LocalCluster) -> dict[str, str]:
    """Create one of each kind of data that has to move, and return the task ids."""
    app, operator = cluster.producer(), session.operator_app(cluster.model)
    nodes = len(cluster.model.expected_nodes())
    operator.control.cancel_consumer(PARKED, reply=True, limit=nodes, timeout=WAIT_TIMEOUT)
    parts = [app.signature(ECHO, [queue], queue=queue) for queue in ("default", PARKED)]
    sent = {
        "done": app.send_task(ECHO, ["done"]),
        "dead": app.send_task("tasks.nobody.knows", queue="default"),
        "revoked": app.send_task(ECHO, ["revoked"], queue=PARKED),
        "delayed": app.send_task(ECHO, ["delayed"], queue="io", countdown=DELAY),
        "chord": chord(parts, app.signature(ECHO, queue="default"), app=app).apply_async(),
    }
    operator.control.revoke(sent["revoked"].id)
    for result in (sent["done"], sent["dead"], sent["chord"].parent.results[0]):
        result.get(timeout=WAIT_TIMEOUT, propagate=False)
    RedBeatSchedulerEntry(cluster.name, ECHO, schedule(WEEK), app=operator).save()
    return {name: result.id for name, result in sent.items()}


@contextlib.contextmanager
def sending(app: Celery, confirmed: list[str]) -> Iterator[None]:
    """Publish tasks during the block, half of them delayed. Assert that the producer is then locked out."""
    stop = Event()

    def send() -> None:
        while not stop.wait(0.1):
            delay = len(confirmed) % 2 * 30
            confirmed.append(app.send_task(ECHO, ["steady"], queue="io", countdown=delay).id)

    with ThreadPoolExecutor(1) as thread:
        sender = thread.submit(send)
        try:
            yield
            assert isinstance(sender.exception(WAIT_TIMEOUT), NotAllowedError)
        finally:
            stop.set()


@dataclass(frozen=True)
class Move:
    """A finished move: the tasks sent, the commands' output, and a producer for the new cluster."""

    ids: dict[str, str]
    confirmed: list[str]
    refusal: str
    schedule: dict[str, Any]
    interruption: str
    app: Celery

    def result(self, name: str) -> Any:
        return self.app.AsyncResult(self.ids[name]).get(timeout=WAIT_TIMEOUT)


def interrupted_move(old: LocalCluster, new: LocalCluster, *variables: str) -> str:
    """Start a move, press Ctrl-C once messages are moving, and return the output."""
    before = old.waiting(PARKED)
    command = [*MAKE, "cluster-import", f"CLUSTER={new.directory}", *variables]
    with subprocess.Popen(
        command, cwd=ROOT, env=ENVIRONMENT, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as moving:
        assert moving.stderr
        output = ""
        while not output.endswith("] Messages\n"):
            line = moving.stderr.readline()
            assert line, output
            output += line
        eventually(lambda: moving.poll() or old.waiting(PARKED) < before, what="messages move", cluster=old)
        os.killpg(moving.pid, signal.SIGINT)
        return output + moving.stderr.read()


def has_a_producer(cluster: LocalCluster) -> bool:
    return {"user": f"{cluster.model.name}.producer"} in cluster.broker().items("connections", "user")


@pytest.fixture(scope="module")
def move(old: LocalCluster, forky: LabCluster) -> Move:
    ids, app = leave_work(old), old.producer()
    confirmed = [result.id for result in submit_many(ECHO, range(BACKLOG), app=app, queue=PARKED)]
    source = (f"FROM={old.directory}", "YES=yes")
    forky.healthy()
    schedule_report = json.loads(
        forky.make("cluster-import", *source, "SCHEDULE_ONLY=yes", "JSON=yes").stdout
    )
    with sending(app, confirmed):
        eventually(lambda: has_a_producer(old), what="the broker lists the producer", cluster=old)
        refusal = forky.make("cluster-import", *source, code=4).stderr
        started = time.monotonic()
        # An unacknowledged message keeps the move from finishing, however late Ctrl-C arrives.
        with transport.connected(old.model) as connection, transport.Reader(connection, PARKED, 1) as reader:
            assert reader.next(WAIT_TIMEOUT)
            interruption = interrupted_move(old, forky, *source, "FORCE=yes", "ALLOW_MISSING=yes")
    left = {service.name for service in checks.services(old.model) if service.state != "missing"}
    assert not [name for name in left if name.startswith(("worker-", "scheduler"))], "a boot would start them"
    assert "is empty" in forky.make("cluster-import", *source, "FORCE=yes", "ALLOW_MISSING=yes").stdout
    seconds = time.monotonic() - started
    MEASUREMENTS.append(
        f"{old.name} moved to Debian 14, interrupted once: {len(confirmed)} tasks, {seconds:.0f} s"
    )
    return Move(ids, confirmed, refusal, schedule_report, interruption, forky.producer())


def test_move_is_refused_while_a_producer_is_connected(move: Move, old: LocalCluster) -> None:
    assert f"is still connected to {old.name}" in move.refusal


@pytest.mark.release
def test_every_confirmed_task_has_a_result_in_the_new_cluster(move: Move) -> None:
    assert "run the same command to resume" in move.interruption
    values = [move.app.AsyncResult(task).get(timeout=WAIT_TIMEOUT) for task in move.confirmed]
    assert values[:BACKLOG] == list(range(BACKLOG))
    assert set(values[BACKLOG:]) == {"steady"}
    assert move.result("done") == "done"


def test_chord_split_across_both_clusters_completes(move: Move) -> None:
    assert move.result("chord") == ["default", PARKED]


def test_a_revoked_task_does_not_run_in_the_new_cluster(move: Move) -> None:
    backend = move.app.backend
    eventually(lambda: backend.get(backend.get_key_for_task(move.ids["revoked"])), what="a worker had it")
    with pytest.raises(TaskRevokedError):
        move.result("revoked")


def test_delayed_task_keeps_its_remaining_delay(move: Move, forky: LabCluster) -> None:
    assert_delayed(move, forky)


def assert_delayed(move: Move, cluster: LocalCluster) -> None:
    with (
        transport.connected(cluster.model) as connection,
        transport.Reader(connection, "celery_delayed_16") as reader,
    ):
        found = [reader.next(WAIT_TIMEOUT) for _ in range(reader.ready)]
    (message,) = (letter for letter in found if letter and letter.headers["id"] == move.ids["delayed"])
    *bits, queue = message.routing_key.split(".")
    left = datetime.fromisoformat(message.headers["eta"]).timestamp() - time.time()
    assert left <= int("".join(bits), 2) < DELAY
    assert queue == "io"


def test_a_dead_letter_keeps_its_reason(move: Move, forky: LabCluster) -> None:
    shown = forky.make("failed-show", "DEAD=1", f"ID={move.ids['dead']}").stdout
    assert all(word in shown for word in ("rejected", "default", "NotRegistered")), shown
    with pytest.raises(DeadLetterError):
        move.result("dead")


def test_schedule_entries_added_at_run_time_are_moved(
    move: Move, old: LocalCluster, forky: LabCluster
) -> None:
    assert move.schedule["schedule"] == [old.name]
    operator = session.operator_app(forky.model)
    entry = RedBeatSchedulerEntry.from_key(f"clusterkit:redbeat:{old.name}", app=operator)
    assert entry.schedule.seconds == WEEK


@pytest.mark.usefixtures("move")
def test_the_old_cluster_has_stopped(old: LocalCluster) -> None:
    with pytest.raises(ClusterkitError):
        old.waiting(PARKED)


def test_moving_back_to_the_old_cluster_keeps_the_data(
    move: Move, old: LocalCluster, forky: LabCluster
) -> None:
    old.up()
    try:
        old.make("cluster-import", f"FROM={forky.directory}", "YES=yes", "FORCE=yes", "ALLOW_MISSING=yes")
    finally:
        forky.up()
    assert old.producer().AsyncResult(move.ids["chord"]).get(timeout=WAIT_TIMEOUT) == ["default", PARKED]
    assert_delayed(move, old)
    assert "NotRegistered" in old.make("failed-show", "DEAD=1", f"ID={move.ids['dead']}").stdout
