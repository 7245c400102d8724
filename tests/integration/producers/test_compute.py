"""Numeric work from a script: cancelling, exact values, pickled calls, joblib and BLAS threads."""

from __future__ import annotations

import functools
import itertools
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import warnings
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import CancelledError, ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import computeapp
import joblib
import numpy as np
import psutil
import pytest
from celery import Celery, chord
from celery.exceptions import SoftTimeLimitExceeded
from joblib.externals import loky

from clusterkit.ops.inventory.model import Producer
from clusterkit.ops.remote import session
from clusterkit.runtime.compute import attachments, calls, host_cache
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.contract import store_keys
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.errors import BadInputError, NotCallableError, ResultTooLargeError
from clusterkit.runtime.executor import ClusterExecutor
from clusterkit.runtime.joblib_backend import ClusterBackend
from clusterkit.runtime.util import capacity
from tests.support.checks import executorprograms
from tests.support.clusters.computenodes import SLOTS, node
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.harness import APP_MODULES, BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, eventually, printed_lines
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.stock import stockcelery

pytestmark = pytest.mark.live_services()
#: The calls of a map of `computeapp.held` over a range from 0 that start before it is released. The first
#: message starts first, but a node's batches can change the order of the others.
STARTED = 1 + SLOTS
#: The seeds of the generated programs that each test runs.
FIRST_SEED = int(os.environ.get("TEST_SEED") or 0) * 10_000
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("TEST_EXECUTOR_PROGRAMS") or 20))


@pytest.fixture(scope="module")
def workers(cluster: LiveCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    """A node of the queue `default`, without pickle."""
    with node(cluster, "default", tmp_path_factory.mktemp("json")) as started:
        yield started


@pytest.fixture(scope="module")
def pickling(cluster: LiveCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    """A node of the queue `io`, with pickle."""
    with node(cluster, "io", tmp_path_factory.mktemp("pickle"), "pickle") as started:
        yield started


@pytest.fixture
def executor(app: Celery, workers: Workers) -> Iterator[ClusterExecutor]:
    executor = ClusterExecutor(app=app)
    yield executor
    executor.shutdown(wait=False, cancel_futures=True)


@pytest.fixture
def trusted(cluster: LiveCluster) -> Iterator[Celery]:
    """A producer whose cluster file allows pickle."""
    file = replace(cluster.file("producer"), serializers=("pickle",))
    with join(configure(Celery("trusted", set_as_current=False)), file) as app:
        app.conf.clusterkit_publish_deadline = WAIT_TIMEOUT
        yield app


class Held:
    """Observes and releases the calls of `computeapp.held`."""

    def __init__(self, cluster: LiveCluster, workers: Workers, store: Any) -> None:
        self._cluster, self._store, self._folder, self._queue = cluster, store, workers.folder, workers.queue
        self._earlier = set(store.keys(f"{calls.CLAIM}*"))
        (self._folder / "runs").write_text("")
        (self._folder / "released").unlink(missing_ok=True)

    @property
    def started(self) -> list[int]:
        return [*map(int, (self._folder / "runs").read_text().split())]

    def wait_until_busy(self) -> None:
        eventually(lambda: len({*self.started} - {0}) >= SLOTS, what="every slot holds a call")
        eventually(lambda: self._cluster.waiting(self._queue) > 20, what="more calls are sent")

    def wait_until_cancelled(self) -> None:
        def is_cancelled() -> bool:
            keys = set(self._store.keys(f"{calls.CLAIM}*")) - self._earlier
            return bool(keys) and calls.CANCELLED in self._store.mget(keys)

        eventually(is_cancelled, what="the store has the cancellation")

    def release(self) -> None:
        (self._folder / "released").touch()

    def final_runs(self, app: Celery) -> int:
        self.release()
        eventually(lambda: not self._cluster.waiting(self._queue), what="the queue is empty")
        app.send_task("clusterkit.probe", queue=self._queue, ignore_result=False).get(timeout=WAIT_TIMEOUT)
        return len(self.started)


@pytest.fixture
def held(cluster: LiveCluster, workers: Workers) -> Iterator[Held]:
    with session.store(cluster.model) as store:
        observer = Held(cluster, workers, store)
        yield observer
        observer.release()


def environment(cluster: LiveCluster, **variables: str) -> dict[str, str]:
    own = {CONFIG_VARIABLE: str(cluster.model.state_dir / "client.json"), "PYTHONPATH": str(APP_MODULES)}
    return ENVIRONMENT | own | variables


IMPORTS = """
import signal, time
from concurrent.futures import ProcessPoolExecutor
from clusterkit.runtime import ClusterExecutor
from computeapp import held
signal.signal(signal.SIGINT, signal.default_int_handler)
"""
INTERRUPTED = {
    "in map": "with ClusterExecutor() as executor: list(executor.map(held, range(200)))",
    "in the block": "with ClusterExecutor() as pool: kept = pool.map(held, range(200)); time.sleep(600)",
    "in shutdown": "with ClusterExecutor() as executor: executor.map(held, range(200))",
    "without a block": "kept = ClusterExecutor().map(held, range(200)); time.sleep(600)",
    "at exit": "executor = ClusterExecutor(); executor.map(held, range(200))",
}


@pytest.mark.parametrize(
    "place", [pytest.param(name, marks=[pytest.mark.gate] * (name == "in map")) for name in INTERRUPTED]
)
def test_ctrl_c_stops_the_calls_that_have_not_started(
    place: str, cluster: LiveCluster, app: Celery, held: Held
) -> None:
    command = [sys.executable, "-c", IMPORTS + INTERRUPTED[place]]
    with subprocess.Popen(command, env=environment(cluster), stderr=subprocess.PIPE, text=True) as script:
        try:
            held.wait_until_busy()
            script.send_signal(signal.SIGINT)
            held.wait_until_cancelled()
            held.release()
            assert "KeyboardInterrupt" in script.communicate(timeout=WAIT_TIMEOUT)[1]
        finally:
            script.kill()
    assert held.final_runs(app) == STARTED


@pytest.mark.long
def test_ctrl_c_runs_no_more_calls_than_a_process_pool(
    cluster: LiveCluster, app: Celery, workers: Workers, held: Held
) -> None:
    counts = {}
    for kind in ("ProcessPoolExecutor", "ClusterExecutor"):
        (workers.folder / "runs").write_text("")
        held.release()
        program = f"""{IMPORTS}
with {kind}({SLOTS}) as executor:
    for number in executor.map(held, range(200)):
        if number == 19:
            signal.raise_signal(signal.SIGINT)
"""
        variables = environment(cluster, RUNS=str(workers.folder / "runs"))
        done = subprocess.run(
            [sys.executable, "-c", program], env=variables, timeout=WAIT_TIMEOUT, check=False
        )
        assert done.returncode == -signal.SIGINT
        counts[kind] = held.final_runs(app)
    MEASUREMENTS.append(f"calls run of 200, with Ctrl-C after the 20th result: {counts}")
    assert 20 <= counts["ClusterExecutor"] <= counts["ProcessPoolExecutor"] + SLOTS


@pytest.mark.gate
def test_break_cancels_only_its_own_map(app: Celery, executor: ClusterExecutor, held: Held) -> None:
    for _ in executor.map(computeapp.held, range(60), timeout=WAIT_TIMEOUT):
        held.wait_until_busy()
        other = executor.map(computeapp.echo, range(3), timeout=WAIT_TIMEOUT)
        break
    held.wait_until_cancelled()
    held.release()
    assert list(other) == [0, 1, 2]
    assert held.final_runs(app) == STARTED


@pytest.mark.gate
def test_cancel_futures_keeps_the_results_of_started_calls(
    app: Celery, executor: ClusterExecutor, held: Held, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = executor.map(computeapp.held, range(1, 60), timeout=WAIT_TIMEOUT)
    held.wait_until_busy()
    executor._work.measured("computeapp:echo", 1, 0.02)
    with monkeypatch.context() as paused:  # so that the calls share messages
        paused.setattr(executor._work, "next_chunk", lambda *_: None)
        futures = [executor.submit(computeapp.echo, number) for number in range(100)]
    eventually(futures[10].running, what="calls that share a message are sent")
    executor.shutdown(wait=False, cancel_futures=True)
    assert isinstance(futures[10].exception(WAIT_TIMEOUT), CancelledError)
    assert held.final_runs(app) == SLOTS
    kept = list(itertools.takewhile(held.started.__contains__, itertools.count(1)))
    assert list(itertools.islice(values, len(kept))) == kept != []
    with pytest.raises(CancelledError):
        next(values)


CONNECTED = """
import sys
from celery import Celery, current_app
from clusterkit.runtime import ClusterExecutor, configure, connect

def call(**options):
    with ClusterExecutor(**options) as executor:
        print(executor.submit("computeapp:echo", {1: (2,)}).result(), flush=True)

app = Celery("own")
app.conf.task_default_priority = 3
app.send_task("clusterkit.probe", ignore_result=True)
call()
call(app=app)
assert current_app.main == "own"
call(app=connect(app))
assert app.conf.task_default_priority == 3 and hasattr(app.backend, "fail_fast_client")
call(app=connect(configure(Celery("new"))))
call(app=connect())
assert "computeapp" not in sys.modules
"""


@pytest.mark.gate
@pytest.mark.parametrize("way", ["celery.env", "run"])
def test_works_with_celery_env_and_run(
    cluster: LiveCluster, workers: Workers, tmp_path: Path, way: str
) -> None:
    file, command = cluster.file("producer"), [sys.executable, "-P", "-c", CONNECTED]
    if way == "run":
        command[:0], variables = (
            [BIN / "clusterkit", "run", "--cluster", cluster.directory, "--"],
            ENVIRONMENT,
        )
    else:
        variables = stockcelery.export(Producer(name="client"), file, tmp_path)
    assert printed_lines(command, variables, ROOT if way == "run" else tmp_path) == ["{1: (2,)}"] * 5


@pytest.mark.gate
def test_lists_show_the_functions_name(workers: Workers, executor: ClusterExecutor) -> None:
    assert executor.submit(computeapp.echo, 1).result(WAIT_TIMEOUT) == 1
    (name,) = workers.nodes
    eventually(lambda: "Task computeapp:echo[" in workers.log(name), what="the log names the function")


@pytest.mark.gate
def test_warns_once_if_the_deployed_module_differs(
    executor: ClusterExecutor, app: Celery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)
        assert executor.submit(computeapp.echo, 1).result(WAIT_TIMEOUT) == 1
        assert not caught
        (edited := tmp_path / "computeapp.py").write_text(Path(computeapp.__file__).read_text() + "k = 3\n")
        monkeypatch.setattr(computeapp, "__file__", str(edited))
        with ClusterExecutor(app=app) as later:
            assert list(later.map(computeapp.echo, range(3), chunksize=1, timeout=WAIT_TIMEOUT)) == [0, 1, 2]
    (warning,) = caught
    assert "another version of the module computeapp" in str(warning.message)


VALUES = [np.arange(6.0).reshape(2, 3).T, np.int64(3), np.float64(0.5), {1: "a", "1": ("b",)}, Counter("aab")]


@pytest.mark.gate
def test_values_arrive_as_they_were_sent(executor: ClusterExecutor) -> None:
    assert repr(list(executor.map(computeapp.echo, VALUES, timeout=WAIT_TIMEOUT))) == repr(VALUES)
    assert repr(executor.submit(computeapp.echo, value=VALUES).result(WAIT_TIMEOUT)) == repr(VALUES)


def compare_programs(executor: ClusterExecutor, *, pickle: bool) -> None:
    with (
        executor,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as reference,
        mock.patch.object(executor._work, "measured", wraps=executor._work.measured) as measured,
    ):
        for seed in SEEDS:
            # In every other program, the largest arrays go through the store.
            with mock.patch.object(attachments, "LARGE", attachments.SMALLEST if seed % 2 else 2**19):
                executorprograms.compare(seed, reference, executor, pickle=pickle)
    sizes = [call.args[1] for call in measured.call_args_list]
    MEASUREMENTS.append(f"{len(SEEDS)} programs, {pickle=}: {sum(sizes)} calls in {len(sizes)} chunks")
    assert max(sizes) > 1, "no calls have shared a chunk"


@pytest.mark.gate
@pytest.mark.parametrize("queue", ["default", "io"], ids=["json", "pickle"])
def test_generated_programs_see_what_they_see_on_a_process_pool(
    queue: str, app: Celery, trusted: Celery, workers: Workers, pickling: Workers
) -> None:
    compare_programs(
        ClusterExecutor(app=trusted if queue == "io" else app, queue=queue), pickle=queue == "io"
    )


@pytest.mark.long
def test_generated_programs_see_the_same_on_gevent(
    cluster: LiveCluster, app: Celery, trusted: Celery, tmp_path: Path
) -> None:
    with node(cluster, "cpu", tmp_path, "pickle", pool="gevent"):
        compare_programs(ClusterExecutor(app=app, queue="cpu"), pickle=False)
        compare_programs(ClusterExecutor(app=trusted, queue="cpu"), pickle=True)


@pytest.mark.gate
def test_generated_programs_see_what_they_see_on_joblibs_own_backend(
    trusted: Celery, pickling: Workers
) -> None:
    try:
        for seed in SEEDS[::4]:
            executorprograms.compare_joblib(seed, ClusterBackend(app=trusted, queue="io"))
    finally:
        loky.get_reusable_executor(reuse=True).shutdown()


@pytest.mark.gate
def test_each_allowed_difference_is_documented() -> None:
    section = (ROOT / "docs/reference/differences.md").read_text().partition("## The executor")[2]
    assert [row for row in executorprograms.DIFFERENCES if f"\n| {row} |" not in section] == []


@pytest.mark.gate
@pytest.mark.parametrize("queue", ["default", "io"], ids=["json", "pickle"])
def test_large_arrays_arrive_as_they_were_sent(
    queue: str, app: Celery, trusted: Celery, workers: Workers, pickling: Workers
) -> None:
    arrays = [np.arange(size) * size for size in (2**17, *range(2**11 - 5, 2**11 + 50))]
    with ClusterExecutor(app=trusted if queue == "io" else app, queue=queue) as executor:
        futures = [executor.submit(computeapp.echo, array) for array in arrays]
        np.testing.assert_equal([future.result(WAIT_TIMEOUT) for future in futures], arrays)
        pairs = executor.map(functools.partial(computeapp.pair, arrays[-1]), arrays, timeout=WAIT_TIMEOUT)
        np.testing.assert_equal(list(pairs), [(arrays[-1], array) for array in arrays])


def test_a_message_with_a_large_array_is_redelivered_and_fails_like_any_other(
    executor: ClusterExecutor, tmp_path: Path
) -> None:
    array = np.arange(2**15)
    future = executor.submit(computeapp.dies_once, array, str(tmp_path / "died"))
    assert np.array_equal(future.result(WAIT_TIMEOUT), array)
    with pytest.raises(SoftTimeLimitExceeded):
        executor.submit(computeapp.times_out, array).result(WAIT_TIMEOUT)


@pytest.mark.gate
def test_tasks_take_and_return_numpy_values(app: Celery, workers: Workers) -> None:
    first, second, last = (app.signature("returned", args) for args in ([VALUES[0]], [VALUES[1]], []))
    assert repr(first.delay().get(timeout=WAIT_TIMEOUT)) == repr(VALUES[0])
    workflow = chord([first | last.clone(), second], last, app=app)
    assert repr(workflow.delay().get(timeout=WAIT_TIMEOUT)) == repr(VALUES[:2])


@pytest.fixture
def store(cluster: LiveCluster) -> Iterator[Any]:
    """The operator's client. The store's size is restored afterwards."""
    with session.store(cluster.model) as client:
        size = client.info("memory")["maxmemory"]
        yield client
        client.config_set("maxmemory", size)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("queue", "is_remote"),
    [("default", True), ("io", True), ("default", False)],
    ids=["json", "pickle", "same host"],
)
@pytest.mark.usefixtures("workers", "pickling")
def test_a_large_value_travels_once_and_is_then_deleted(  # noqa: PLR0913, PLR0917
    queue: str, is_remote: bool, app: Celery, trusted: Celery, store: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    host_cache.attend()  # the exit of any other test's node undoes this
    if is_remote:
        monkeypatch.setattr(host_cache, "offer", lambda *_: None)
    array, text, before = (
        np.full(3 * 2**20, np.random.default_rng().integers(2**30)),
        "\u00fc" * 2**19,
        store.info("stats"),
    )
    with ClusterExecutor(app=trusted if queue == "io" else app, queue=queue) as executor:
        keys = f"{executor._dispatcher._uploads.folder}*"
        futures = [executor.submit(computeapp.changes_and_counts, array) for _ in range(4)]
        sums = executor.map(
            functools.partial(computeapp.changes_and_counts, array), range(4), timeout=WAIT_TIMEOUT
        )
        assert len({future.result(WAIT_TIMEOUT) for future in futures}) == len({*sums}) == 1, (
            "a write was seen"
        )
        for direction, times in (("total_net_input_bytes", 1), ("total_net_output_bytes", int(is_remote))):
            assert (store.info("stats")[direction] - before[direction]) // array.nbytes == times
        array[-1] = 7
        np.testing.assert_equal(
            executor.submit(computeapp.pair, array, text).result(WAIT_TIMEOUT), (array, text)
        )
        assert {store.ttl(key) > 0 for key in store.keys(keys)} == {True}
    assert not store.keys(keys)
    host_cache.sweep(idle=0)


@pytest.mark.gate
def test_an_argument_that_the_store_has_lost_is_sent_again(executor: ClusterExecutor, store: Any) -> None:
    array = np.random.default_rng().random(2**17)
    assert executor.submit(computeapp.changes_and_counts, array).result(WAIT_TIMEOUT)
    store.delete(*store.keys(f"{store_keys.VALUES}*"))
    assert np.array_equal(executor.submit(computeapp.echo, array).result(WAIT_TIMEOUT), array)


@pytest.mark.gate
def test_large_values_leave_room_in_the_store(trusted: Celery, pickling: Workers, store: Any) -> None:
    store.config_set("maxmemory", store.info("memory")["used_memory"] + 40 * 2**20)
    arrays = [np.full(2**20, number) for number in range(8)]
    with ClusterExecutor(app=trusted, queue="io") as executor:
        with pytest.raises(BadInputError, match=r"64\.0 MiB, but the result store has room for"):
            executor.map(len, [[], np.concat(arrays)])
        with pytest.raises(ResultTooLargeError, match="raise `result_memory`"):
            executor.submit(computeapp.zeros, 2**23).result(WAIT_TIMEOUT)
        assert list(executor.map(np.max, arrays, timeout=WAIT_TIMEOUT)) == [*range(8)]
    parallel = joblib.Parallel(2, ClusterBackend(app=trusted, queue="io"), batch_size=8, timeout=WAIT_TIMEOUT)
    assert parallel(joblib.delayed(np.max)(array) for array in arrays * 4)[-8:] == [*range(8)]
    assert "errorstat_OOM" not in store.info("errorstats")
    host_cache.sweep(idle=0)


@pytest.mark.gate
def test_errors_and_warnings_arrive(executor: ClusterExecutor) -> None:
    with pytest.warns(RuntimeWarning, match="about to parse") as shown:
        errors = [
            executor.submit(computeapp.warns_and_parses, "{x").exception(WAIT_TIMEOUT) for _ in range(3)
        ]
    assert [(type(error), error.colno) for error in errors] == [(json.JSONDecodeError, 2)] * len(shown)


class Touch:
    """Creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return Path.touch, (self.path,)


@pytest.mark.gate
def test_without_pickle_a_pickled_call_is_refused_and_not_loaded(
    app: Celery, trusted: Celery, workers: Workers, pickling: Workers, tmp_path: Path
) -> None:
    marker = Touch(tmp_path / "loaded")
    with ClusterExecutor(app=trusted) as executor:
        for function in (computeapp.echo, "computeapp:echo", lambda _: marker):
            with pytest.raises(NotCallableError, match="do not load a pickled call"):
                executor.submit(function, marker).result(WAIT_TIMEOUT)
    assert not marker.path.exists()
    with pytest.raises(NotCallableError, match="add pickle to the inventory"):
        ClusterExecutor(app=app).submit(lambda: 1)
    with pytest.raises(NotCallableError, match="add pickle to the inventory"):
        ClusterBackend(app=app)
    with ClusterExecutor(app=trusted, queue="io") as executor:
        executor.submit(computeapp.echo, marker).result(WAIT_TIMEOUT)
    assert marker.path.exists()


@pytest.mark.gate
def test_with_pickle_any_function_and_value_can_be_sent(trusted: Celery, pickling: Workers) -> None:
    def refuse(limit: int) -> None:
        error = computeapp.OutOfRangeError("too high")
        error.limit = limit
        raise error

    with ClusterExecutor(app=trusted, queue="io") as executor:
        run = functools.partial(executor.map, timeout=WAIT_TIMEOUT)
        assert list(run(lambda a, b: {a + b}, range(500), range(500))) == [{2 * n} for n in range(500)]
        futures = [executor.submit(lambda base=base: base + 1) for base in range(3)]
        assert [future.result(WAIT_TIMEOUT) for future in futures] == [1, 2, 3]
        assert repr(list(run("computeapp:echo", VALUES, chunksize=2))) == repr(VALUES)
        assert executor.submit(computeapp.returned, {4}).result(WAIT_TIMEOUT) == {4}
        error = executor.submit(refuse, 7).exception(WAIT_TIMEOUT)
        assert (type(error), error.limit) == (computeapp.OutOfRangeError, 7)
        assert "in refuse" in str(error.__cause__)
        assert "not picklable" in str(executor.submit(lambda: (n for n in ())).exception(WAIT_TIMEOUT))


@pytest.mark.gate
def test_joblib_runs_on_the_cluster(trusted: Celery, pickling: Workers) -> None:
    by_name = {"cluster": functools.partial(ClusterBackend, app=trusted, queue="io")}
    with mock.patch.dict(joblib.parallel.BACKENDS, by_name):
        parallel = joblib.Parallel(backend="cluster", timeout=WAIT_TIMEOUT)
        with pytest.raises(BadInputError, match="initializer"):
            joblib.Parallel(backend="cluster", initializer=print)([])
        with pytest.raises(ZeroDivisionError):
            parallel(joblib.delayed(divmod)(1, number) for number in range(3))
        with pytest.raises(BadInputError, match="not picklable"):
            parallel(joblib.delayed(id)(item) for item in [*range(150), (n for n in ())])
        results = parallel(joblib.delayed(lambda n: (n, os.getpid()))(number) for number in range(300))
    assert [number for number, _ in results] == list(range(300))
    assert os.getpid() not in {pid for _, pid in results}
    assert "Task builtins:divmod[" in pickling.log(*pickling.nodes)


def test_pool_processes_share_the_cores_among_their_blas_threads(cluster: LiveCluster) -> None:
    cluster.start("worker-cpu")
    pool = psutil.Process(cluster.pid_of("worker-cpu")).children()
    assert len(pool) >= capacity.cores_of(Path("/"))
    variables = pool[0].environ()
    assert variables["OMP_NUM_THREADS"] == "1"
    program = "import os, numpy; numpy.linalg.inv(numpy.eye(500)); print(len(os.listdir('/proc/self/task')))"
    assert printed_lines([sys.executable, "-c", program], variables) == ["1"]
