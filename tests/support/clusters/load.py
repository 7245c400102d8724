"""Load for a local cluster: `busy` saturates a queue, and `Load` records tasks of the `ledger` app."""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from celery import Celery
from redis import Redis

from clusterkit.runtime import client
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store.connection import store_client
from tests.support.commands import forkserver
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually

SOURCE = ROOT / "tests" / "apps" / "ledger"
#: Lines for `new_version`: the task `process` returns the version, two variables and the pool that runs it.
SHOW_PROCESS = (
    "import os, sys",
    "@app.task(name='process')",
    "def process():",
    "    return [VERSION, os.environ['MODE'], os.environ['TOKEN'], sys.argv[sys.argv.index('--pool') + 1]]",
)


@contextlib.contextmanager
def busy(app: Celery, queue: str, task: str = "tasks.probes.echo") -> Iterator[None]:
    """Send calls of ``task``, without arguments, to ``queue`` as fast as they finish."""
    stop = threading.Event()

    def produce() -> None:
        while not stop.is_set():
            submit_many(task, [()] * 100, app=app, queue=queue, ignore_result=True)
            app.send_task(task, queue=queue).get(timeout=WAIT_TIMEOUT)

    with ThreadPoolExecutor(1) as thread:
        producing = thread.submit(produce)
        try:
            yield
        finally:
            stop.set()
        producing.result()


def copy_source(folder: Path) -> Path:
    """Copy the app to ``folder``, and return that. Without its `pyproject.toml`, it builds in less time."""
    shutil.copytree(SOURCE / "ledger", folder / "ledger", ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "requirements.txt").write_text("celery\n")
    return folder


def new_version(source: Path, version: str, *more: str) -> None:
    """Rewrite the app in ``source`` with a new ``version``, and append the lines ``more``."""
    text = (SOURCE / "ledger" / "app.py").read_text().replace('VERSION = "one"', f'VERSION = "{version}"')
    (source / "ledger" / "app.py").write_text("\n".join([text, *more, ""]))


def bad_version(*body: str) -> tuple[str, ...]:
    """Return lines for `new_version` with which each task runs ``body`` just before it would end."""
    return (
        "import os",
        "from celery.exceptions import Reject",
        "good_record = record",
        "def record(task, run, number, what):",
        "    if what == 'end':",
        *(f"        {line}" for line in body),
        "    good_record(task, run, number, what)",
    )


def repair(cluster: LocalCluster, error: str) -> str:
    """Run the command that the ``error`` of a stopped release names, and return its output."""
    assert re.search(r"^next:  run clusterkit failed retry .* to run the tasks", error, re.MULTILINE), error
    return follow(error, "next:  run")


def advised(error: str, lead: str) -> list[str]:
    """Return the arguments of the `clusterkit` command that follows the words ``lead`` in ``error``."""
    (command,) = re.findall(rf"{lead} `?clusterkit (.*?--cluster [^\s;,`]+)", error)
    return shlex.split(command)


def follow(error: str, lead: str) -> str:
    """Run the `advised` command, and return its output."""
    arguments = advised(error, lead)
    done = subprocess.run(
        [BIN / "clusterkit", *arguments],
        cwd=ROOT,
        env=forkserver.environment(ENVIRONMENT),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def interrupt_release(cluster: LocalCluster, when: Callable[[], object]) -> str:
    """Run `cluster release`, press Ctrl-C once ``when()`` is true, and return the command's error."""
    command = [str(BIN / "clusterkit"), "cluster", "release", "--cluster", str(cluster.directory)]
    with tempfile.TemporaryFile("w+") as log:
        with subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT, stdout=log, stderr=log) as running:
            try:
                eventually(lambda: when() or running.poll() is not None, what="the canary runs", every=1)
            finally:
                running.send_signal(signal.SIGINT)
        log.seek(0)
        error = log.read()
    assert running.returncode == 130, error
    return error


@dataclass(frozen=True)
class Execution:
    """One record: task ``number`` started or finished (``what``) on ``node`` at Unix time ``at``."""

    number: int
    what: str
    node: str
    version: str
    at: float


class Load:
    """A context manager that sends ``rate`` short tasks per second until it exits.

    It first sends one long task for each duration in ``long``, in seconds. With ``checked``, it sends
    the task `flaky` instead of `work`, and the results are stored.
    """

    #: The duration of a short task.
    seconds = 0.01

    def __init__(
        self,
        cluster: LocalCluster,
        *,
        queue: str = "default",
        rate: float = 20,
        long: tuple[float, ...] = (),
        checked: bool = False,
    ) -> None:
        self.run = uuid.uuid4().hex
        self.sent = 0
        self._cluster = cluster
        self._queue = queue
        self._rate = rate
        self._long = long
        self._checked = checked
        self._unchecked: list[str] = []
        self._app: Celery = client.connect(path=cluster.model.state_dir / "client.json", timeout=WAIT_TIMEOUT)
        self._app.conf.clusterkit_publish_deadline = WAIT_TIMEOUT
        self._known: list[Execution] = []
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._send_on)

    def __enter__(self) -> Self:
        for seconds in self._long:
            self.send(seconds)
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join()

    def _send_on(self) -> None:
        while not self._stop.wait(1 / self._rate):
            self.send(self.seconds, "ledger.app.flaky" if self._checked else "ledger.app.work")

    def send(self, seconds: float, task: str = "ledger.app.work") -> int:
        """Send one task that runs for ``seconds``, and return its number."""
        with self._lock:  # keeps task numbers unique
            arguments = [self.run, self.sent, seconds]
            sent = self._app.send_task(task, arguments, queue=self._queue, ignore_result=not self._checked)
            if self._checked:
                self._unchecked.append(sent.id)
            self.sent += 1
            return self.sent - 1

    def fail(self, share: float) -> None:
        """Make this ``share`` of the runs of a ``checked`` load fail from now on, on every release."""
        with self._store() as store:
            store.set(f"clusterkit:executions:{self.run}:failing", share)

    def without_result(self) -> int:
        """Return the number of the confirmed tasks of a ``checked`` load whose result is not a success."""
        with self._lock, self._store() as store:
            ids = self._unchecked
            found: Any = store.mget([f"celery-task-meta-{task_id}" for task_id in ids]) if ids else []
            states = [encoded and self._app.backend.decode(encoded)["status"] for encoded in found]
            self._unchecked = [
                task_id for task_id, state in zip(ids, states, strict=True) if state != "SUCCESS"
            ]
            return len(self._unchecked)

    def _store(self) -> Redis:
        file = ClusterFile.load(self._cluster.model.operator_file)
        return store_client(file, retry_for=WAIT_TIMEOUT)

    def executions(self) -> list[Execution]:
        """Return all execution records, oldest first.

        Only new records are fetched: tests poll this, and a long run produces tens of thousands.
        """
        with self._store() as store:
            lines = store.lrange(f"clusterkit:executions:{self.run}", len(self._known), -1)
        self._known += [Execution(*json.loads(line)) for line in lines]
        return self._known

    def count(self, what: str) -> Counter[int]:
        """Count the records of kind ``what`` ("start" or "end") by task number."""
        return Counter(execution.number for execution in self.executions() if execution.what == what)

    def done(self) -> bool:
        """Return whether every task that was sent has finished."""
        return len(self.count("end")) == self.sent

    def lost(self) -> list[int]:
        """Return the numbers of the tasks that have not finished."""
        return sorted(set(range(self.sent)) - self.count("end").keys())

    def twice(self) -> list[int]:
        """Return the numbers of the tasks that started more than once."""
        return sorted(number for number, times in self.count("start").items() if times > 1)


def has_started(load: Load, count: int) -> bool:
    """Return whether at least ``count`` tasks have started."""
    return len(load.count("start")) >= count


def now() -> float:
    """Return the current time on the clock that execution records use."""
    return time.time()
