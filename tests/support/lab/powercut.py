"""Cuts the power of a lab under a load of workflows, and checks all that the cluster had confirmed."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from celery import Celery, chain, chord
from celery.schedules import crontab
from redbeat import RedBeatSchedulerEntry

from clusterkit.extras.drills.drill import AWAY
from clusterkit.extras.lab import power
from clusterkit.extras.lab.machines import Lab
from clusterkit.ops.remote import session
from clusterkit.runtime import client
from clusterkit.runtime.errors import ClusterkitError
from tests.support.harness import ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster

ADD, ECHO = "tasks.hello.add", "tasks.probes.echo"
#: Seconds after which a revoked task is due: after the cut, if it was revoked shortly before.
_DUE = 10


class Ledger:
    """Sends each kind of work from its own thread, and remembers what the cluster has confirmed."""

    def __init__(self, cluster: LabCluster) -> None:
        self._cluster = cluster
        self._run = uuid.uuid4().hex
        self._numbers = itertools.count()
        self._interval = 0.3
        #: Task id -> the result that the task must get, and the result that a caller has read.
        self.expected: dict[str, Any] = {}
        self.read: dict[str, Any] = {}
        self.revoked: list[str] = []
        #: Keys of schedule entries.
        self.scheduled: list[str] = []

    def _call(self, app: Celery, number: int) -> None:
        sent = app.send_task(ECHO, [number])
        self.expected[sent.id] = number
        self.read[sent.id] = client.wait(sent, timeout=10)

    def _countdown(self, app: Celery, number: int) -> None:
        self.expected[app.send_task(ECHO, [number], countdown=number % 20 + 1).id] = number

    def _chain(self, app: Celery, number: int) -> None:
        steps = chain(app.signature(ADD, [number, 1]), app.signature(ADD, [1]), app.signature(ADD, [1]))
        self.expected[steps.apply_async().id] = number + 3

    def _chord(self, app: Celery, number: int) -> None:
        # The second task is late, so that many chords are half counted at any time.
        header = [app.signature(ECHO, [number]), app.signature(ECHO, [0], countdown=2)]
        self.expected[chord(header, app.signature(ECHO), app=app).apply_async().id] = [number, 0]

    def _revoke(self, app: Celery, number: int) -> None:
        due = time.monotonic() + _DUE
        sent = app.send_task(ECHO, [number], countdown=_DUE)
        app.control.revoke(sent.id)
        if time.monotonic() < due:
            self.revoked.append(sent.id)

    def _schedule(self, app: Celery, number: int) -> None:
        leap_day = crontab(minute=0, hour=0, day_of_month=29, month_of_year=2)
        entry = RedBeatSchedulerEntry(f"{self._run}-{number}", ECHO, leap_day, app=app)
        self.scheduled.append(entry.save().key)

    @contextlib.contextmanager
    def sending(self) -> Iterator[None]:
        """Send each kind of work about three times a second during the block."""
        stop = threading.Event()

        def repeat(send: Callable[[Celery, int], None], app: Celery) -> None:
            while not stop.wait(self._interval):
                with contextlib.suppress(ClusterkitError, TimeoutError, *AWAY):  # nothing was promised
                    send(app, next(self._numbers))

        kinds = (self._call, self._countdown, self._chain, self._chord, self._revoke, self._schedule)
        with ThreadPoolExecutor(len(kinds)) as pool:
            threads = [pool.submit(repeat, send, session.operator_app(self._cluster.model)) for send in kinds]
            try:
                eventually(
                    lambda: (
                        min(map(len, (self.read, self.revoked, self.scheduled))) >= 10
                        or any(thread.done() and thread.result() for thread in threads)
                    ),
                    what="the cluster confirms each kind of work",
                )
                yield
            finally:
                stop.set()
        for thread in threads:
            thread.result()

    def slow_down(self) -> None:
        """Send each kind of work once a second. Only the moment of a cut needs much work in flight."""
        self._interval = 1

    def check(self) -> None:
        """Wait for all confirmed work, and assert that nothing is lost. Remove the schedule entries."""
        app = session.operator_app(self._cluster.model)
        # It is due after all revoked tasks, so workers have received those once it has run.
        last = app.send_task(ECHO, ["last"], countdown=_DUE + 2)

        def stored(task_id: str) -> Any:
            meta = app.backend.get_task_meta(task_id, cache=False)
            return meta["result"] if meta["status"] == "SUCCESS" else meta["status"]

        assert {task_id: stored(task_id) for task_id in self.read} == self.read, "a result was forgotten"
        entries = [RedBeatSchedulerEntry.from_key(key, app=app) for key in self.scheduled]
        for entry in entries:
            entry.delete()
        assert client.wait(last, timeout=WAIT_TIMEOUT) == "last"
        for task_id, result in self.expected.items():
            assert client.wait(app.AsyncResult(task_id), timeout=WAIT_TIMEOUT) == result
        eventually(
            lambda: all(stored(task_id) != "PENDING" for task_id in self.revoked),
            what="workers have received the revoked tasks",
            every=1,
        )
        assert {stored(task_id) for task_id in self.revoked} == {"REVOKED"}, "a revoked task ran"


def cut(
    cluster: LabCluster,
    *,
    before: Callable[[], object] = lambda: None,
    then: Callable[[], object] | None = None,
) -> None:
    """Call ``before`` under load, cut the power of all hosts at once, and check the ledger after the boot.

    Without ``then``, the cluster must become healthy without a command. A cut that loses no data is repeated.
    """
    lab, hosts = Lab(cluster.name, ROOT), list(cluster.model.hosts)
    for _ in range(3):
        ledger = Ledger(cluster)
        with ledger.sending():
            before()
            is_real = power.cycle(lab, hosts)
            ledger.slow_down()
            booted, results = time.monotonic(), len(ledger.read)
            eventually(lambda: len(ledger.read) > results + 1, what="tasks run again", cluster=cluster)  # noqa: B023
            seconds = time.monotonic() - booted
        ledger.check()
        (then or cluster.healthy)()
        if is_real:
            MEASUREMENTS.append(
                f"power cut of {', '.join(hosts)}: tasks ran {seconds:.0f} s after the boot; kept all"
                f" {len(ledger.expected)} tasks and workflows, {len(ledger.read)} read results,"
                f" {len(ledger.revoked)} revokes and {len(ledger.scheduled)} schedule entries"
            )
            return
    raise AssertionError("three cuts lost no unflushed data: something keeps flushing this machine's disks")
