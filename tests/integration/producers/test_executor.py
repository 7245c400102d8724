"""`ClusterExecutor` on a real cluster, including CPython's own concurrent.futures tests."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import subprocess
import threading
import time
import unittest
import uuid
from collections.abc import Iterable, Iterator
from concurrent.futures import BrokenExecutor, as_completed, wait
from pathlib import Path
from typing import Any

import cpython_tests
import psutil
import pytest
from celery import Celery

from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.compute import calls
from clusterkit.runtime.errors import BadInputError, NotCallableError
from clusterkit.runtime.executor import ClusterExecutor
from tasks import compute, probes
from tests.support.clusters.workers import Workers, vacated
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually, kill


@pytest.fixture
def executor(app: Celery) -> Iterator[ClusterExecutor]:
    with ClusterExecutor(app=app, queue="cpu") as executor:
        yield executor


@pytest.mark.gate
def test_map_returns_results_in_order_for_any_chunk_size(executor: ClusterExecutor) -> None:
    expected = [compute._fibonacci(n % 50) for n in range(3_000)]
    numbers = [n % 50 for n in range(3_000)]
    assert list(executor.map(compute.fibonacci, numbers)) == expected
    assert list(executor.map(compute.fibonacci, numbers, chunksize=700)) == expected
    assert list(executor.map(compute.fibonacci, iter(numbers[:5]), chunksize=1)) == expected[:5]


@pytest.mark.parametrize("chunksize", [None, 2])
def test_arguments_arrive_unchanged(executor: ClusterExecutor, chunksize: int | None) -> None:
    values = [{"a": [1], "k": {}}, [2, [3]], None, 'a "text" \u00fc', "x" * 60_000]
    assert list(executor.map(probes.echo, values, chunksize=chunksize)) == values
    counted = executor.map(functools.partial(compute.count_primes, 0), [10, 100], chunksize=chunksize)
    assert list(counted) == [4, 25]
    counted = executor.map(functools.partial(compute.count_primes, stop=100), [0, 90], chunksize=chunksize)
    assert list(counted) == [25, 1]
    assert list(executor.map(compute.count_primes, [0, 90], [10, 100], chunksize=chunksize)) == [4, 1]


def test_futures_work_with_wait_and_as_completed(executor: ClusterExecutor) -> None:
    futures: dict[Any, int] = {executor.submit(compute.fibonacci, n): n for n in range(200)}
    assert {futures[done]: done.result() for done in as_completed(futures, timeout=WAIT_TIMEOUT)} == {
        n: compute._fibonacci(n) for n in range(200)
    }
    assert not wait(futures, timeout=0).not_done


def test_raises_the_original_exception_with_the_remote_traceback(executor: ClusterExecutor) -> None:
    with pytest.raises(RuntimeError, match="on purpose") as failure:
        executor.submit(probes.fail, "on purpose").result(timeout=WAIT_TIMEOUT)
    assert "probes.py" in str(failure.value.__cause__)
    values = executor.map(compute.fibonacci, [1, 2, -1, 3])
    assert list(itertools.islice(values, 2)) == [1, 1]
    with pytest.raises(Exception, match="greater than or equal to 0"):
        next(values)


def test_refuses_a_function_outside_the_app(app: Celery, executor: ClusterExecutor) -> None:
    with pytest.raises(BadInputError, match="do not call posix:system"):
        executor.submit(os.system, "true").result(timeout=WAIT_TIMEOUT)


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        ("tasks.compute:_fibonacci", "private"),
        ("tasks.text:count_words", "add 'tasks.text' to app.conf.clusterkit_callables"),
        ("tasks.compute:checked", "not defined in tasks.compute"),
        ("tasks.compute:fibonacci.run", "top level"),
    ],
)
@pytest.mark.gate
def test_worker_refuses_a_function_that_is_not_opted_in(
    function: str, reason: str, executor: ClusterExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "reference", lambda _: function)  # a producer can name anything
    with pytest.raises(NotCallableError, match=reason):
        executor.submit(print, 1).result(timeout=WAIT_TIMEOUT)


@pytest.mark.parametrize("function", ["posix:system", "os:system", "tasks.probes:os.system"])
@pytest.mark.gate
def test_worker_refuses_a_forged_message_that_calls_os_system(
    function: str, app: Celery, tmp_path: Path
) -> None:
    path = tmp_path / "made"
    app.send_task("clusterkit.call", [function, [[f"touch {path}"]], "celery-task-meta-x"], queue="cpu")
    assert (
        app.send_task("clusterkit.probe", ["after"], queue="cpu").get(timeout=WAIT_TIMEOUT)["note"] == "after"
    )
    time.sleep(0.5)  # the node's other pool process may have received the call
    assert not path.exists()


def test_invalid_calls_raise_before_anything_is_sent(executor: ClusterExecutor) -> None:
    with pytest.raises(BadInputError, match="lambda"):
        executor.submit(lambda: 1)
    with pytest.raises(BadInputError, match="JSON"):
        executor.submit(compute.fibonacci, object())
    with pytest.raises(BadInputError, match="JSON"):
        executor.map(compute.fibonacci, [1, {1, 2}])
    with pytest.raises(ValueError, match="chunksize"):
        executor.map(compute.fibonacci, [1], chunksize=0)


def test_texts_may_exceed_the_size_of_a_message(executor: ClusterExecutor) -> None:
    large = "x" * (17 * 2**20)
    assert list(executor.map(probes.echo, [1, large, 2], timeout=WAIT_TIMEOUT)) == [1, large, 2]


def test_killed_pool_process_during_map_loses_no_call(
    cluster: LocalCluster, executor: ClusterExecutor
) -> None:
    main = psutil.Process(cluster.pid_of("worker-cpu"))
    killed: list[psutil.Process] = []
    found = []
    for number in executor.map(probes.sleep, [0.01 + n / 1e6 for n in range(600)], chunksize=10):
        found.append(number)
        if len(found) in {50, 300}:
            kill(pool := main.children())
            killed += pool
    assert killed
    assert found == [0.01 + n / 1e6 for n in range(600)]


def test_broker_restart_during_map_loses_no_call(cluster: LocalCluster, app: Celery) -> None:
    with ClusterExecutor(app=app, queue="cpu") as executor:
        values = executor.map(probes.sleep, [0.02 + n / 1e6 for n in range(400)], chunksize=4)
        found = list(itertools.islice(values, 20))
        cluster.kill_broker()
        found += values
    assert found == [0.02 + n / 1e6 for n in range(400)]


def test_cancels_a_call_that_has_not_started(cluster: LocalCluster, app: Celery) -> None:
    with ClusterExecutor(app=app, queue="cpu") as executor:
        cores = os.cpu_count() or 1
        seconds = [8] * cores + [0] * cores  # keeps `last` queued until it is cancelled
        busy = [executor.submit(probes.sleep, duration) for duration in seconds]
        last = executor.submit(probes.fail, "it was not to run")
        eventually(busy[0].running, what="the first call has started", cluster=cluster)
        assert not busy[0].cancel()
        assert last.cancel()
        assert last.cancelled()
        assert [future.result(timeout=WAIT_TIMEOUT) for future in busy] == seconds


def test_shutdown_cancels_calls_that_have_not_started(cluster: LocalCluster, app: Celery) -> None:
    executor = ClusterExecutor(app=app, queue="cpu")
    futures = [executor.submit(probes.sleep, 1) for _ in range(100)]
    first = futures[0]
    eventually(lambda: first.running() or first.done(), what="the first call has started", cluster=cluster)
    executor.shutdown(cancel_futures=True)
    assert sum(future.cancelled() for future in futures) > 20
    assert [future.result() for future in futures if not future.cancelled()].count(1) > 0
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(probes.sleep, 1)


def test_late_result_raises_timeout_error(executor: ClusterExecutor) -> None:
    with pytest.raises(TimeoutError):
        list(executor.map(probes.sleep, [0, 8], timeout=1, chunksize=1))
    with pytest.raises(TimeoutError):
        executor.submit(probes.sleep, 8).result(timeout=0.5)


def test_call_that_always_kills_its_process_raises_broken_executor(executor: ClusterExecutor) -> None:
    future = executor.submit(probes.crash, again=True)
    with pytest.raises(BrokenExecutor, match="died"):
        future.result(timeout=WAIT_TIMEOUT)
    assert executor.submit(compute.fibonacci, 10).result(timeout=WAIT_TIMEOUT) == 55


SCRIPT = """
import sys
from clusterkit.runtime import client
from clusterkit.runtime.executor import ClusterExecutor
from tasks.probes import sleep
executor = ClusterExecutor(app=client.connect(cluster=sys.argv[1]), queue="cpu")
executor.submit(sleep, 1).add_done_callback(lambda future: print(future.result(), flush=True))
"""


def test_program_waits_for_its_calls_at_exit(cluster: LocalCluster) -> None:
    done = subprocess.run(
        [BIN / "python", "-c", SCRIPT, cluster.name],
        cwd=ROOT,
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "1.0\n", "")


@pytest.fixture(scope="module")
def _worker_for_cpython(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Replace the `io` node with a worker that may call the functions used by CPython's tests."""
    workers = Workers(cluster, "io", tmp_path_factory.mktemp("calls"), "callsapp", "cpython_tests")
    with vacated(cluster, "io"), contextlib.closing(workers):
        node = workers.launch("callsapp", "--concurrency", "5", CPYTHON_TESTS=str(cpython_tests.UNPACKED))
        workers.wait_until_ready(node)
        yield


#: CPython tests that are skipped, with the reason for each.
LEFT_OUT = {
    "test_no_stale_references": "submits an object's method",
    "test_free_reference": "returns an object of its own class",
    "test_interpreter_shutdown": "prints in the worker, and makes its executor by its class's name",
    "test_submit_after_interpreter_shutdown": "makes its executor by its class's name",
    "test_hang_gh83386": "prints in the worker, and makes its executor by its class's name",
    "test_cancel_futures": "wants a call to have run by then; here all are cancelled in time",
    "test_swallows_falsey_exceptions": "passes a class as an argument",
    "test_hang_gh94440": "makes its executor with a multiprocessing context",
}
GROUPS = {
    "wait": "WaitTests",
    "as_completed": "AsCompletedTests",
    "executor": "ExecutorTest",
    "shutdown": "ExecutorShutdownTest",
    "process_pool": "ProcessPoolExecutorTest",
}
#: The ProcessPoolExecutor tests that apply to any executor.
GENERIC_PROCESS_POOL_TESTS = {"test_map_chunksize"}


#: Tests that check which calls are still running shortly after they started.
TIMING_SENSITIVE = {"test_future_times_out", "test_map_timeout"}


class FileEvent:
    """An event that a call on a worker can wait for."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / uuid.uuid4().hex
        self.set = self.file.touch
        self.wait = functools.partial(cpython_tests.wait_for, str(self.file))


class WithEvents(ClusterExecutor):
    """Replaces CPython's `wait_and_raise(event)`, whose argument is not JSON."""

    def submit(self, fn: Any, /, *args: Any, **kwargs: Any) -> Any:
        if args and isinstance(args[0], FileEvent):
            return super().submit(args[0].wait, fails=True)
        return super().submit(fn, *args, **kwargs)


class Sleepy(ClusterExecutor):
    """Extends nonzero `time.sleep` calls by 4 s, because a test may check late on a busy machine."""

    def submit(self, fn: Any, /, *args: Any, **kwargs: Any) -> Any:
        return super().submit(fn, *(_longer(args) if fn is time.sleep else args), **kwargs)

    def map(self, fn: Any, *iterables: Any, **options: Any) -> Any:
        return super().map(fn, *(map(_longer, iterables) if fn is time.sleep else iterables), **options)


def _longer(seconds: Iterable[float]) -> list[float]:
    return [duration + 4 if duration else duration for duration in seconds]


def cpython_cases() -> list[Any]:
    try:
        found = cpython_tests.modules()
    except ModuleNotFoundError:
        reason = "the interpreter has no tests of its own: make test-integration fetches Debian's"
        return [pytest.param("", "", marks=pytest.mark.skip(reason=reason))]
    return [
        pytest.param(
            place, name, marks=[pytest.mark.skip(reason=LEFT_OUT[name])] if name in LEFT_OUT else [], id=name
        )
        for place, group in GROUPS.items()
        for name in unittest.TestLoader().getTestCaseNames(getattr(found[place], group))
        if place != "process_pool" or name in GENERIC_PROCESS_POOL_TESTS
    ]


@pytest.mark.usefixtures("_worker_for_cpython")
@pytest.mark.parametrize(("place", "name"), cpython_cases())
def test_passes_cpython_test(place: str, name: str, app: Celery, tmp_path: Path) -> None:
    found = cpython_tests.modules()

    def executor_type(max_workers: int, **_: Any) -> ClusterExecutor:
        executor = Sleepy if name in TIMING_SENSITIVE else WithEvents
        return executor(max_workers, app=app, queue="io")

    bases = (
        found["util"].ExecutorMixin,
        getattr(found[place], GROUPS[place]),
        # Not CPython's BaseTestCase: it can collect garbage for minutes, and only warns of leftover threads.
        unittest.TestCase,
    )
    methods = {"executor_type": staticmethod(executor_type), "create_event": lambda _: FileEvent(tmp_path)}
    case = type("ClusterExecutorTest", bases, methods)
    result = unittest.TestResult()
    before = threading.active_count()
    case(name).run(result)
    assert not [*result.errors, *result.failures], "\n".join(
        text for _, text in result.errors + result.failures
    )
    announcer.finish()  # that thread belongs to the process, not to the executor
    eventually(lambda: threading.active_count() <= before, what="its threads have exited")
