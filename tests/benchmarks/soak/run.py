"""The benchmark `soak`: a busy day's tasks on a default cluster, with the operations of a month.

A step that fails is recorded, and the run goes on: the later steps still tell something, and a run is long.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import httpx
import psutil
import yaml

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import client
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.queries import Filter, History
from clusterkit.runtime.monitor.history.recorder import default_size
from clusterkit.runtime.monitor.history.tasks import UNFINISHED
from tests.benchmarks.processes import MeasureError
from tests.benchmarks.soak.ledger import FAILURES, Ledger, Runs
from tests.benchmarks.soak.record import Record, Sample, Step
from tests.support.harness import BIN, ENVIRONMENT, ROOT, LocalCluster, disown

NAME: Final = "soak"
APP: Final = Path(__file__).parent / "app"
_QUEUE: Final = "default"
_MIB: Final = 2**20
#: Seconds between samples, and samples between progress lines.
_SAMPLE_INTERVAL, _SAMPLES_PER_LINE = 5.0, 6
#: Seconds that a command may take, and seconds without progress after which a wait fails.
_COMMAND_TIMEOUT, _STALL_TIMEOUT = 600.0, 240.0
#: Outside the backlog, the producer waits while this many rounds are unfinished.
_ROUNDS_AHEAD: Final = 2


@dataclass(frozen=True)
class Size:
    """The least numbers of tasks in the run and in its backlog, and of MiB in the store at its restart."""

    tasks: int
    backlog: int
    store_mib: int
    round: int
    """Tasks that are sent together."""
    rest: float = 0
    """Seconds between rounds during an operation. Traffic continues for as long as the operation takes."""


FULL: Final = Size(tasks=2_500_000, backlog=500_000, store_mib=1_024, round=10_000)
QUICK: Final = Size(tasks=4_000, backlog=1_000, store_mib=1, round=200, rest=2)


@contextlib.contextmanager
def deployed(record: Record, size: Size, port_base: int, say: Callable[[str], None]) -> Iterator[Soak]:
    """Deploy a local cluster for the duration of the block. Keep its latest logs in ``record``.

    Raises:
        MeasureError: The cluster could not be deployed or destroyed.
    """
    with tempfile.TemporaryDirectory() as folder:
        cluster = _inventory(Path(folder), port_base)
        try:
            if cluster.home.exists():  # left by a run that was killed
                _clusterkit(cluster, record, "cluster", "destroy", "--yes")
            _clusterkit(cluster, record, "cluster", "up")
            yield Soak(cluster, record, size, say)
        finally:
            for log in cluster.home.glob("log/*.log"):
                with contextlib.suppress(OSError):
                    shutil.copy(log, record.directory)
            _clusterkit(cluster, record, "cluster", "destroy", "--yes")


def _inventory(folder: Path, port_base: int) -> LocalCluster:
    name = f"{NAME}{port_base}"
    disown(name)
    cluster = LocalCluster(name, folder / name)
    shutil.copytree(APP, folder / "app", ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "runs").touch()
    settings = {
        "celery_app": "soakapp:app",
        "app_source": str(folder / "app"),
        "service_backend": "supervisor",
        "port_base": port_base,
        "environment": {"SOAK_RUNS": str(folder / "runs")},
        "queues": {_QUEUE: {}},
        "worker_nodes": [{"name": "default", "queues": [_QUEUE]}],
    }
    cluster.variables.parent.mkdir(parents=True)
    cluster.variables.write_text(yaml.safe_dump(settings), encoding="utf-8")
    shutil.copy(ROOT / "deploy" / "clusters" / "local" / "hosts.yml", cluster.directory)
    return cluster


def _clusterkit(cluster: LocalCluster, record: Record, *words: str, accept: int = 0) -> str:
    """Run a command, log its output, and return its standard output. It must exit with 0 or ``accept``."""
    done = subprocess.run(
        [BIN / "clusterkit", *words, "--cluster", cluster.directory],
        cwd=ROOT,
        env={name: value for name, value in ENVIRONMENT.items() if name != "PYTHONPATH"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=_COMMAND_TIMEOUT,
        check=False,
    )
    with (record.directory / "commands.log").open("a", encoding="utf-8") as log:
        log.write(f"$ clusterkit {' '.join(words)}\n{done.stderr}{done.stdout}\n")
    if done.returncode not in {0, accept}:
        raise MeasureError(f"{' '.join(words[:2])} exited with {done.returncode}: {done.stderr[-1_000:]}")
    return done.stdout


def wait_until(condition: Callable[[], object], what: str) -> None:
    """Poll ``condition``. Raise `MeasureError` if it stays false for four minutes."""
    deadline = time.monotonic() + _STALL_TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise MeasureError(f"not within {_STALL_TIMEOUT:.0f} s: {what}")
        time.sleep(0.1)


class Soak:
    """One run on a deployed cluster. A step's method returns its outcome in words, or raises an error."""

    def __init__(self, cluster: LocalCluster, record: Record, size: Size, say: Callable[[str], None]) -> None:
        self.cluster = cluster
        self.model = cluster.model
        self.folder = cluster.directory.parent
        self.record = record
        self.size = size
        self.say = say
        self.command = partial(_clusterkit, cluster, record)
        self.ledger = Ledger(client.connect(path=self.model.state_dir / "client.json"))
        self.runs = Runs(self.folder / "runs")
        self.started = time.monotonic()

    def run(self) -> None:
        """Send the tasks, and then check the ledger, the commands and the pages."""
        with self.sampled():
            self.step("All tasks", self.work)
        self.step("Ledger", self.check_ledger)
        self.step("History", self.check_history)
        self.step("Kept failures", self.check_failures)
        self.step("`cluster status`", self.status)
        self.step("`cluster backup`", self.backup)
        self.step("`cluster doctor`", self.doctor)
        for name in ("workers", "tasks", "queues", "schedule"):
            self.step(f"Page {name.capitalize()}", partial(self.page, name))
        self.step("Home page", partial(self.page, ""))
        self.step("Page Worker", self.worker_page)
        self.step("Page Failures", self.failures_page)
        self.step("Page Task", self.task_page)
        self.step("Page Stack", self.stack_page)

    def step(self, name: str, action: Callable[[], str]) -> None:
        """Time ``action``, and record its outcome or its error."""
        began = time.monotonic()
        try:
            outcome = action()
        except Exception as error:  # noqa: BLE001 - recorded, and fails the run at its end
            self._failed(name, began, error)
        else:
            self._add(name, began, outcome, passed=True)

    def _failed(self, name: str, began: float, error: Exception) -> None:
        if not isinstance(error, MeasureError):
            traceback.print_exception(error)
        self._add(name, began, str(error) or repr(error), passed=False)

    def _add(self, name: str, began: float, outcome: str, *, passed: bool) -> None:
        seconds = time.monotonic() - began
        self.record.add(Step(name, began - self.started, seconds, passed, outcome))
        self.say(f"{name}: {'passed' if passed else 'FAILED'} after {seconds:.1f} s: {outcome}")

    def work(self) -> str:
        """Send all tasks. Most run between the two releases, so that a leak in a worker has time to show."""
        self.send_until(lambda: self.ledger.total >= 0.05 * self.size.tasks)
        self.step("Backlog", self.build_backlog)
        self.under_traffic("First release", self.release)
        self.send_until(lambda: self.ledger.total >= 0.8 * self.size.tasks)
        self.under_traffic("Second release", self.release)
        self.send_until(lambda: self.ledger.total >= 0.9 * self.size.tasks)
        self.under_traffic("Restart of the store", self.restart_store)
        self.send_until(lambda: self.ledger.total >= self.size.tasks)
        while self._unfinished() > 0:
            self._wait_for_progress()
        kinds = ", ".join(f"{count:,} {kind}" for kind, count in self.ledger.sent.most_common())
        return f"{self.ledger.total:,} tasks: {kinds}"

    def send_until(self, is_done: Callable[[], bool], rest: float = 0) -> None:
        """Keep the workers busy until ``is_done``."""
        while not is_done():
            if self._unfinished() >= _ROUNDS_AHEAD * self.size.round:
                self._wait_for_progress()
            else:
                wait_until(self._send_round, "the cluster accepts tasks")
                time.sleep(rest)

    def _send_round(self) -> bool:
        began = time.monotonic()
        try:
            self.ledger.send_mix(self.size.round)
        except Exception as error:  # noqa: BLE001 - as in `step`
            self._failed("Sending", began, error)
            time.sleep(5)
            return False
        return True

    def _unfinished(self) -> int:
        self.runs.update()
        return self.ledger.total - self.runs.finished

    def _wait_for_progress(self) -> None:
        before = self.ledger.total - self.runs.finished
        time.sleep(0.2)
        wait_until(lambda: self._unfinished() < before, f"one of {before:,} unfinished tasks runs")

    def under_traffic(self, name: str, action: Callable[[], str]) -> None:
        operation = threading.Thread(target=self.step, args=(name, action))
        operation.start()
        try:
            self.send_until(lambda: not operation.is_alive(), self.size.rest)
        finally:
            operation.join()

    def build_backlog(self) -> str:
        try:
            self.command("queue", "pause", _QUEUE, "--reason", "to build a backlog")
            for _ in range(2 * self.size.backlog // self.size.round):
                wait_until(self._send_round, "the cluster accepts tasks")
                if self._unfinished() < self.size.backlog:
                    continue
                if (waiting := self.cluster.waiting(_QUEUE)) >= self.size.backlog:
                    return f"{waiting:,} tasks waited in the paused queue"
            raise MeasureError(f"the paused queue did not reach {self.size.backlog:,} tasks")
        finally:
            self.command("queue", "resume", _QUEUE)

    def release(self) -> str:
        before = self.cluster.release_bin
        unfinished = self.ledger.total - self.runs.finished
        with (self.folder / "app" / "soakapp.py").open("a", encoding="utf-8") as source:
            source.write("# changed\n")
        verdict = json.loads(self.command("cluster", "release", "--json"))["verdict"]
        if self.cluster.release_bin == before:
            raise MeasureError("the previous release is still the current one")
        return f"began with {unfinished:,} unfinished tasks; canary: {verdict}"

    def restart_store(self) -> str:
        before = self._store_info()
        self.command("cluster", "restart", "valkey")
        after = self._store_info()
        if after["run_id"] == before["run_id"] or after["loading"]:
            raise MeasureError("the command ended before the store had restarted and loaded its data")
        held = before["used_memory"] / _MIB
        if held <= self.size.store_mib:
            raise MeasureError(f"the store held only {held:,.0f} MiB, not over {self.size.store_mib:,}")
        return f"it held {held:,.0f} MiB of {before['maxmemory'] / _MIB:,.0f}"

    def _store_info(self) -> Any:
        with session.store(self.model) as store:
            return store.info()

    def check_ledger(self) -> str:
        ledger = self.ledger
        self.runs.update()
        lost = sum(self.runs.missing(batch.numbers) for batch in ledger.batches)
        suspects = [batch for batch in ledger.batches if any(ledger.wrong_results(batch))]
        with contextlib.suppress(MeasureError):  # a task records its run before its result is stored
            wait_until(lambda: lost or not any(any(ledger.wrong_results(b)) for b in suspects), "results")
        wrong = [task_id for batch in suspects for task_id in ledger.wrong_results(batch)]
        outcome = (
            f"{lost:,} lost, {len(wrong):,} results missing or wrong, {self.runs.repeated:,} repeated runs"
        )
        if lost or wrong:
            (self.record.directory / "wrong-results.txt").write_text("\n".join(wrong), encoding="utf-8")
            raise MeasureError(outcome)
        return f"{outcome}; {self._store_info()['used_memory'] / ledger.total:,.0f} bytes of store per task"

    def check_history(self) -> str:
        """Require the history to catch up within its size. Only a gap excuses an unfinished task."""
        history = History(self.cluster.home / "flower" / "state" / schema.FILE)
        now = time.time()
        wait_until(lambda: history.coverage().until > now, "the recorder has caught up")
        size = sum(file.stat().st_size for file in history.path.parent.iterdir()) / _MIB
        unfinished = sum(history.count(Filter(state=state)) for state in UNFINISHED)
        gaps = len(history.gaps())
        tasks = history.count(Filter(), -1)
        outcome = f"{tasks:,} tasks in {size:,.0f} MiB, {unfinished:,} unfinished, {gaps} gaps"
        limit = self.model.history_max_mib or default_size(history.path.parent) / _MIB
        if size > limit or (unfinished and not gaps):
            raise MeasureError(outcome)
        return outcome

    def check_failures(self) -> str:
        if dead := self.cluster.waiting(DEAD_LETTERS):
            raise MeasureError(f"{dead:,} dead letters")
        expected = self.ledger.sent[FAILURES]
        wait_until(lambda: self.cluster.waiting(FAILED) >= expected, f"{expected:,} failed tasks are kept")
        return f"{self.cluster.waiting(FAILED):,}; no dead letters"

    def status(self) -> str:
        output = self.command("cluster", "status", "--json", accept=ClusterUnhealthyError.exit_code)
        if problems := json.loads(output)["problems"]:
            raise MeasureError("; ".join(problems))
        return "healthy"

    def backup(self) -> str:
        password = self.folder / "password"
        password.write_text("the password of a throw-away backup", encoding="utf-8")
        file = self.folder / "backup"
        self.command("cluster", "backup", str(file), "--password-file", str(password))
        return f"{file.stat().st_size // 1_000} kB"

    def doctor(self) -> str:
        """Accept findings: no default store could take this rate for a whole day."""
        output = self.command("cluster", "doctor", "--json", accept=ClusterUnhealthyError.exit_code)
        risks = [risk["what"] for risk in json.loads(output)["findings"] if risk["severity"] != "note"]
        return "; ".join(risks) or "no risks"

    def _get(self, path: str) -> str:
        response = httpx.get(
            f"http://127.0.0.1:{self.model.ports.flower}/{path}",
            auth=("admin", secrets.of(self.model).flower["admin"]),
            timeout=60,  # as the proxy on hosts
            trust_env=False,
            verify=False,  # noqa: S501 - plain HTTP; loading the CAs would count as the page's time
        )
        errors = re.findall(
            r'(?s)<div class="alert alert-danger[^>]* role="alert">(.*?)</div>', response.text
        )
        if errors or not response.is_success:
            raise MeasureError(f"/{path}: status {response.status_code} {' '.join(errors)}")
        return response.text

    def page(self, path: str, expected: str = "</html>") -> str:
        if expected not in self._get(path):
            raise MeasureError(f"/{path} does not show {expected!r}")
        return "shown"

    def worker_page(self) -> str:
        nodes = json.loads(self._get("workers?json=1"))["data"]
        name = next(node["hostname"] for node in nodes if node["status"])
        return self.page(f"worker/{name}", name)

    def failures_page(self) -> str:
        wait_until(lambda: "Retry all" in self._get("tasks?state=failed"), "the page lists the failed tasks")
        return "shown, grouped by error"

    def task_page(self) -> str:
        self.page(f"task/{self.ledger.batches[0].task_id(0)}", "ValueError")
        return "shown, for the oldest task"

    def stack_page(self) -> str:
        flag = self.folder / "held"
        task_id = self.ledger.app.send_task("hold", [str(flag)]).id
        try:
            wait_until(flag.exists, "the task has started")
            return self.page(f"stack/{task_id}", "soakapp.py")
        finally:
            flag.unlink(missing_ok=True)

    @contextlib.contextmanager
    def sampled(self) -> Iterator[None]:
        """Record samples and print the progress for the duration of the block."""
        stop = threading.Event()

        def watch() -> None:
            recent = [self._sample()]
            while not stop.wait(_SAMPLE_INTERVAL):
                recent.append(self._sample())
                if len(recent) > _SAMPLES_PER_LINE:
                    self.say(self._progress(recent[0], recent[-1]))
                    del recent[:-1]
            self._sample()

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            yield
        finally:
            stop.set()
            watcher.join()

    def _progress(self, before: Sample, now: Sample) -> str:
        rate = (now.finished - before.finished) / (now.at - before.at)
        return (
            f"{now.at / 60:.1f} min: {now.finished:,} of {self.size.tasks:,} finished ({rate:,.0f}/s),"
            f" {now.sent:,} sent; {sum(process['memory'] for process in now.processes):,.0f} MiB of memory,"
            f" {sum(now.disk.values()):,.0f} MiB of disk"
        )

    def _sample(self) -> Sample:
        processes = []
        for process in [*self.cluster.processes(), psutil.Process()]:
            with contextlib.suppress(psutil.Error):
                processes.append(_measure(process))
        at = time.monotonic() - self.started
        sample = Sample(at, self.ledger.total, self.runs.finished, processes, _disk_use(self.cluster.home))
        self.record.add(sample)
        return sample


def _measure(process: psutil.Process) -> dict[str, Any]:
    times = process.cpu_times()
    cpu = times.user + times.system
    service = process.environ().get("SUPERVISOR_PROCESS_NAME", "").partition(".")[0]
    if process == psutil.Process():
        service = "producer"
    elif service:  # a pool process may have been replaced
        cpu += times.children_user + times.children_system
    return {
        "service": service or "supervisord",
        "pid": process.pid,
        "memory": round(process.memory_info().rss / _MIB, 1),
        "files": process.num_fds(),
        "cpu": round(cpu, 2),
    }


def _disk_use(home: Path) -> dict[str, float]:
    """Return the MiB in use by the directories that grow with the traffic, and by all others together."""
    names = ["rabbitmq", "valkey", "log", "flower", "."]  # du counts a file only once
    done = subprocess.run(["du", "-sk", *names], cwd=home, capture_output=True, text=True, check=False)
    rows = (line.split() for line in done.stdout.splitlines())
    return {"other" if name == "." else name: round(int(size) / 1_024, 1) for size, name in rows}
