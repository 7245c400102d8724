"""Each pool process of a real worker has its own GPU, through replacements and resizes. CUDA is not used."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from celery import Celery

from tests.support.clusters.workers import ENTRY
from tests.support.harness import APP_MODULES, ENVIRONMENT, eventually
from tests.support.servers import resultstore
from tests.support.servers.ports import free_ports


class Worker:
    """A prefork worker of `gpuapp` that runs in ``folder``. Its broker is a Valkey, which starts quickly."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder, self.stack, self.log = folder, stack, folder / "log"
        (port,) = free_ports(1)
        self.url = f"redis://127.0.0.1:{port}"
        self._run(resultstore.program(), "--bind", "127.0.0.1", "--port", str(port), "--save", "")
        self.app = stack.enter_context(Celery(broker=self.url, set_as_current=False))
        (folder / "runs").touch()

    def _run(self, *command: str, **variables: str) -> None:
        with self.log.open("ab") as log:
            options: dict[str, Any] = {"stdout": log, "stderr": log, "start_new_session": True}
            self.process = subprocess.Popen(command, cwd=self.folder, env=ENVIRONMENT | variables, **options)
        self.stack.callback(self.process.wait)
        self.stack.callback(os.killpg, self.process.pid, signal.SIGKILL)

    def start(self, size: int, *options: str, **variables: str) -> None:
        self.resize(size)
        self.until(lambda: "Ready to accept" in self.log.read_text(), "the broker runs")
        self._run(
            *(sys.executable, "-m", "celery", "--app", ENTRY, "worker", "--loglevel", "INFO"),
            *("--without-gossip", "--without-mingle", *options),
            CELERY_BROKER_URL=self.url,
            CLUSTERKIT_APP="gpuapp:app",
            CLUSTERKIT_NODE_FILE=str(self.folder / "size"),
            PYTHONPATH=str(APP_MODULES),
            RUNS=str(self.folder / "runs"),
            **variables,
        )

    def until(self, condition: Callable[[], Any], what: str) -> Any:
        def check() -> Any:
            assert self.process.poll() is None, self.log.read_text()
            return condition()

        return eventually(check, what=what)

    def resize(self, size: int) -> None:
        (self.folder / "new").write_text(json.dumps({"concurrency": size}))
        (self.folder / "new").replace(self.folder / "size")

    def gpus(self) -> dict[int, str]:
        """Return the GPU of each running pool process, by process id."""
        lines = map(str.split, (self.folder / "runs").read_text().splitlines())
        return {int(pid): gpu for pid, gpu in lines if psutil.pid_exists(int(pid))}

    def settled(self, gpus: str, *, without: int = 0) -> dict[int, str]:
        """Wait until the processes have exactly ``gpus``, and the process ``without`` is gone."""

        def found() -> dict[int, str] | None:
            now = self.gpus()
            return now if sorted(now.values()) == gpus.split() and without not in now else None

        return dict(self.until(found, f"the processes have the GPUs {gpus}"))

    def hold(self, count: int) -> list[int]:
        """Start ``count`` tasks that run until `release`, and return their process ids."""
        for _ in range(count):
            self.app.send_task("hold")
        self.until(lambda: len(list(self.folder.glob("held-*"))) >= count, "the tasks run")
        return [int(path.name.removeprefix("held-")) for path in self.folder.glob("held-*")]

    def release(self, *pids: int) -> None:
        for pid in pids:
            (self.folder / f"held-{pid}").unlink()


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[Worker]:
    with contextlib.ExitStack() as stack:
        yield Worker(tmp_path, stack)


def test_a_replaced_process_passes_its_gpu_on(worker: Worker) -> None:
    worker.start(3, "--max-tasks-per-child", "1", CLUSTERKIT_GPUS="3")
    (recycled,) = worker.hold(1)  # first: Celery exits if a process dies before the event loop runs
    worker.release(recycled)
    (crashed,) = (pid for pid, gpu in worker.settled("0 1 2", without=recycled).items() if gpu == "1")
    psutil.Process(crashed).kill()
    before = worker.settled("0 1 2", without=crashed)
    worker.app.send_task("hold", time_limit=1)
    (timed_out,) = worker.until(lambda: before.keys() - worker.gpus().keys(), "the time limit is reached")
    worker.settled("0 1 2", without=timed_out)


def test_resizing_keeps_the_processes_spread_over_the_apps_own_list(worker: Worker) -> None:
    worker.start(2, CLUSTERKIT_GPUS="1", CUDA_VISIBLE_DEVICES="MIG-a,MIG-b")
    first = worker.settled("MIG-a MIG-b")
    worker.resize(4)
    added = worker.settled("MIG-a MIG-a MIG-b MIG-b").keys() - first.keys()
    worker.hold(4)
    worker.release(*first)  # only the processes that must stay are idle
    worker.resize(2)
    worker.until(lambda: "pool: from 4 to 2" in worker.log.read_text(), "the node has read its size")
    worker.release(*added)
    assert worker.settled("MIG-a MIG-b") == first
    worker.resize(1)
    worker.settled("MIG-a")
