"""Pool processes are replaced at their task or memory limit, and no task waits for that."""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from kombu.asynchronous import Hub
from kombu.asynchronous.timer import Timer

from clusterkit.runtime.compat.worker.prefork import Pool
from clusterkit.runtime.util.memory import resident

TIMEOUT = 120
KIB = 1024
held: list[bytes] = []


def use(mebibytes: int, *, keep: bool) -> int:
    """Allocate memory in a pool process, and return its pid."""
    memory = b"x" * (mebibytes * KIB * KIB)
    if keep:
        held.append(memory)
    return os.getpid()


class Looped:
    """A pool with two processes, whose event loop runs only inside `until`."""

    def __init__(self, **limits: Any) -> None:
        self.hub = Hub(timer=Timer())
        self.pool = Pool(2, threads=False, **{"proc_alive_timeout": TIMEOUT, **limits})
        self.pool.register_with_event_loop(self.hub)
        self.until(lambda: len(self.pool._all_inqueues) == 2)

    def until(self, condition: Callable[[], Any]) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < deadline
            self.hub.run_once()

    def run(self, task: Callable[..., int], *args: Any, **kwargs: Any) -> int:
        job = self.pool.apply_async(task, args, kwargs)
        self.until(job.ready)
        return int(job.get())

    def lose(self) -> None:
        """Make a process exit, and wait until the pool has noticed."""
        before = self.pool.replaced["died"]
        self.pool.apply_async(os._exit, (1,))
        self.until(lambda: self.pool.replaced["died"] > before)


@pytest.fixture
def looped() -> Iterator[Callable[..., Looped]]:
    made: list[Looped] = []

    def make(**limits: Any) -> Looped:
        made.append(Looped(**limits))
        return made[-1]

    yield make
    for node in made:
        node.pool.terminate()
        node.hub.close()


def test_a_process_at_max_tasks_per_child_gets_no_further_task(
    looped: Callable[..., Looped], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    node = looped(maxtasksperchild=1)
    ran_in = [node.run(os.getpid) for _ in range(6)]
    assert len(set(ran_in)) == 6, "none got a task after its last one"
    assert node.pool.replaced == {"tasks": 6, "memory": 0, "died": 0}
    assert f"pool process {ran_in[0]} is replaced after 1 tasks: max_tasks_per_child" in caplog.messages


def test_the_memory_limit_applies_to_current_memory_not_the_peak(
    looped: Callable[..., Looped], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    # A forked process uses less memory than this one: mapped files count only once they are touched.
    limit = resident(looped().run(os.getpid)) + 50 * KIB
    node = looped(max_memory_per_child=limit)
    for _ in range(4):
        node.run(use, 100, keep=False)
    assert "is replaced" not in caplog.text
    large = node.run(use, 100, keep=True)
    assert node.pool.replaced["memory"] == 1
    assert f"pool process {large} is replaced after" in caplog.text
    assert f"more than the {limit // KIB} MiB of max_memory_per_child" in caplog.text
    assert large not in {node.run(os.getpid) for _ in range(4)}


def test_a_process_that_was_killed_is_counted(looped: Callable[..., Looped]) -> None:
    node = looped()
    os.kill(node.run(os.getpid), signal.SIGKILL)
    node.until(lambda: node.pool.replaced["died"])
    node.until(lambda: len(node.pool._all_inqueues) == 2)
    assert node.pool.replaced == {"tasks": 0, "memory": 0, "died": 1}


def test_a_process_that_exits_is_replaced_at_once(
    looped: Callable[..., Looped], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Pool, "timers", {})  # Celery checks all processes every 5 s
    node = looped()
    for _ in range(10):
        node.lose()


@pytest.mark.parametrize("slow_from_the_start", [True, False])
def test_a_process_that_starts_slowly_can_be_replaced(
    looped: Callable[..., Looped], tmp_path: Path, slow_from_the_start: bool
) -> None:
    slow = tmp_path / "slow"
    if slow_from_the_start:
        slow.touch()
    node = looped(proc_alive_timeout=0.1, initializer=lambda: time.sleep(0.5 if slow.exists() else 0))
    first = {process.pid for process in node.pool._pool}
    slow.touch()
    node.lose()
    node.until(
        lambda: (
            {process.pid for process in node.pool._fileno_to_inq.values()} - first
            or node.pool.replaced["died"] > 5
        )
    )
    assert node.pool.replaced["died"] <= 5
