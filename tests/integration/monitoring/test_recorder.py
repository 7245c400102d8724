"""The task history with real producers and workers, while Flower is killed or cannot write."""

from __future__ import annotations

import contextlib
import itertools
import subprocess
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import psutil
import pytest

from clusterkit.ops.health import jobs
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.monitor.catalogue import Facts, Finding, Severity, diagnose
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.queries import Filter, History, HistoryError
from clusterkit.runtime.monitor.history.writer import Writer
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.harness import eventually

pytestmark = pytest.mark.live_services("flower")

#: The argument, the options, and the expected state and number of runs.
KINDS: list[tuple[str, dict[str, Any], str, int]] = [
    *[("succeed", {}, "SUCCESS", 1)] * 13,
    ("succeed", {"countdown": 1}, "SUCCESS", 1),
    ("succeed", {"countdown": 7_200}, "PENDING", 0),
    ("succeed", {"queue": "io"}, "PENDING", 0),
    ("succeed", {"countdown": 2, "expires": 1}, "REVOKED", 0),
    ("fail", {}, "FAILURE", 1),
    ("retry", {}, "SUCCESS", 2),
    ("retry later", {}, "RETRY", 1),
]


class Ledger:
    """The tasks that a test has sent, and what must become of them."""

    def __init__(self, workers: Workers) -> None:
        self.app = workers.cluster.producer()
        self.history = History(workers.cluster.home / "flower" / "state" / schema.FILE)
        self.file = workers.folder / "runs"
        self.file.write_text("")
        self.states: dict[str, str] = {}
        self.runs: Counter[str] = Counter()
        self.began = time.time()
        eventually(self._is_recording, what="the recorder has its queue")
        self.counts = self._counted_runs()

    def _counted_runs(self) -> int:
        return sum(sum(totals[:3]) for totals in self.history.by_name(0, time.time()).values())

    def _is_recording(self) -> bool:
        with contextlib.suppress(HistoryError):
            coverage = self.history.coverage()
            return coverage.until > coverage.since
        return False

    def send(self, count: int) -> None:
        for how, options, state, runs in itertools.islice(itertools.cycle(KINDS), count):
            task_id = str(uuid.uuid4())
            self.app.send_task("end", [how], task_id=task_id, ignore_result=True, **options)
            self.states[task_id] = state
            self.runs[task_id] = runs

    def wait_for_runs(self) -> None:
        eventually(
            lambda: Counter(self.file.read_text().split()) == self.runs, what="all have run", every=0.5
        )

    def check_history(self) -> None:
        def differences() -> list[tuple[str, str]]:
            tasks = self.history.search(Filter(since=self.began), limit=-1)
            listed = Counter((task.id, task.state.value) for task in tasks)
            listed.subtract(self.states.items())
            return sorted(entry for entry, excess in listed.items() if excess)

        with contextlib.suppress(AssertionError):  # the assertion below shows the tasks
            eventually(lambda: not differences(), what="the history has each task once", every=1)
        assert not [(state, self.history.task(task_id)) for task_id, state in differences()[:6]]
        eventually(lambda: not self.history.gaps(self.began), what="the history has no gap")
        assert self._counted_runs() - self.counts == self.runs.total()


@pytest.fixture(scope="module")
def workers(cluster: LiveCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    cluster.write_files({"end": "default"})
    with contextlib.closing(
        Workers(cluster, "default", tmp_path_factory.mktemp("w"), "historyapp")
    ) as workers:
        options = ("--concurrency", "2", "--task-events", "--pool")
        for name in [workers.launch("historyapp", *options, pool) for pool in ("prefork", "threads")]:
            workers.wait_until_ready(name)
        yield workers


def kill_flower(cluster: LiveCluster) -> None:
    eventually(lambda: cluster.is_ready("flower"), what="Flower serves")
    pid = cluster.pid_of("flower")
    psutil.Process(pid).kill()
    eventually(lambda: cluster.running().get("flower", pid) != pid, what="Flower starts again")


@pytest.mark.gate
def test_has_each_task_once_although_the_recorder_is_killed(cluster: LiveCluster, workers: Workers) -> None:
    ledger, tasks = Ledger(workers), 3 * len(KINDS)
    for _ in range(2):
        ledger.send(tasks)
        kill_flower(cluster)
    with cluster.without("flower"):
        ledger.send(tasks)
        ledger.wait_for_runs()
    ledger.send(tasks)
    ledger.wait_for_runs()
    ledger.check_history()


def test_the_status_the_doctor_and_the_overview_give_a_shortened_period(cluster: LiveCluster) -> None:
    flower: Any = SimpleNamespace(host="localhost", name="flower", state="running")
    path = cluster.home / "flower" / "state" / schema.FILE

    def findings() -> list[Finding]:
        return diagnose(Facts(*jobs.check(cluster.model, [flower], 0, print)))

    def set_progress(since: float, pruned: float) -> None:
        with contextlib.closing(Writer(path).database) as database, database:
            database.execute("UPDATE progress SET since = ?, pruned = ?", (since, pruned))
        kill_flower(cluster)  # a new recorder looks at once, and then only once a minute

    eventually(lambda: not findings(), what="Flower works", every=1)
    since = History(path).coverage().since
    set_progress(time.time() - 86_400, time.time() - 9 * 3_600)
    try:
        eventually(lambda: "history to 9h" in "".join(map(str, findings())), what="a remark", every=1)
        assert [finding.severity for finding in findings()] == [Severity.REMARK]
        assert "history to 9h" in str(jobs.short_histories(cluster.model))
        overview = httpx.get(
            f"http://127.0.0.1:{cluster.model.ports.flower}/",
            auth=("admin", secrets.of(cluster.model).flower["admin"]),
            timeout=60,
            trust_env=False,
        )
        assert "history to 9h" in overview.text
    finally:
        set_progress(since, 0)
        eventually(lambda: not findings(), what="Flower works again", every=1)


@contextlib.contextmanager
def size_limit(cluster: LiveCluster) -> Iterator[Callable[[bool], object]]:
    """Provide a switch that makes the kernel refuse Flower's writes. This needs no privileges."""
    flower = psutil.Process(cluster.pid_of("flower"))
    soft, hard = flower.rlimit(psutil.RLIMIT_FSIZE)
    yield lambda is_full: flower.rlimit(psutil.RLIMIT_FSIZE, (0 if is_full else soft, hard))


@contextlib.contextmanager
def small_disk(cluster: LiveCluster) -> Iterator[Callable[[bool], object]]:
    """Give Flower a file system of its own, and provide a switch that fills it."""
    state: Path = cluster.home / "flower" / "state"

    def fill(is_full: bool) -> None:
        with contextlib.suppress(OSError):
            (state / "filler").write_bytes(bytes(2**24 if is_full else 0))

    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", state], check=False).returncode:
        pytest.skip("this user may not mount a file system")
    try:
        kill_flower(cluster)
        yield fill
    finally:
        subprocess.run(["umount", "--lazy", state], check=True)
        kill_flower(cluster)


@pytest.mark.gate
@pytest.mark.parametrize("disk", [size_limit, pytest.param(small_disk, marks=pytest.mark.long)])
def test_tasks_run_while_the_recorders_disk_is_full(
    cluster: LiveCluster, workers: Workers, disk: Any
) -> None:
    flower: Any = SimpleNamespace(host="localhost", name="flower", state="running")

    def problems() -> str:
        return "".join(
            finding.what for finding in diagnose(Facts(*jobs.check(cluster.model, [flower], 0, print)))
        )

    with disk(cluster) as set_full:
        ledger = Ledger(workers)
        set_full(True)
        ledger.send(2 * len(KINDS))
        ledger.wait_for_runs()
        eventually(
            lambda: "history is not being recorded: cannot write" in problems(), what="a problem", every=1
        )
        set_full(False)
        eventually(lambda: not problems(), what="the recorder has resumed", every=1)
        ledger.check_history()
