"""joblib's and scikit-learn's own tests on the cluster, and a search on 500 MB with and without faults."""

import contextlib
import json
import os
import subprocess
import sys
import sysconfig
import time
from collections import Counter
from dataclasses import replace

import psutil
import pytest

from clusterkit.ops.config import cluster_files
from clusterkit.ops.remote import session
from clusterkit.runtime.compute import host_cache
from clusterkit.runtime.contract import store_keys
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from tests.support.clusters import computenodes
from tests.support.harness import APP_MODULES, ENVIRONMENT, MAKE_TIMEOUT, WAIT_TIMEOUT, eventually, kill
from tests.support.inputs import extrapackages
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers import storehosts

pytestmark = [pytest.mark.long, pytest.mark.alone]
LIVE = {"result_memory": "2G", "has_delays": False}
#: The bytes of the table of `searching`.
SIZE = 500 * 10**6
#: Each of joblib's tests that may fail, and why.
NEED_ONE_MACHINE = {
    "test_error_capture": "It inspects the caller's pool of processes.",
    "test_dispatch_multiprocessing": "Its calls connect to a `multiprocessing.Manager` of the caller.",
    "test_auto_memmap_on_arrays_from_generator": "It expects a `memmap` of a file in the caller's folder.",
    "test_memmapping_leaks": "It expects such files too.",
    "test_initializer_context": "An initializer runs in the processes that the caller starts.",
    "test_initializer_parallel": "It needs an initializer too.",
}


@pytest.fixture(scope="module")
def path():
    """The `$PYTHONPATH` of callers and workers. The calls are functions of the tests, which import pytest."""
    folders = APP_MODULES, extrapackages.installed("compute"), sysconfig.get_path("purelib")
    yield os.pathsep.join(map(str, folders))
    host_cache.sweep(idle=0)


def caller(live, folder, path, change=lambda file: file):
    """Return the variables of a producer that may send pickles."""
    cluster_files.write(
        change(replace(live.file("producer"), serializers=("pickle",))), folder / "caller.json"
    )
    return ENVIRONMENT | {CONFIG_VARIABLE: str(folder / "caller.json"), "PYTHONPATH": path}


def outcomes_of(live, folder, path, select, *modules):
    (folder / "site").mkdir()
    (folder / "site/sitecustomize.py").write_text("import joblibplugin\n")
    variables = caller(live, folder, f"{folder / 'site'}{os.pathsep}{path}")
    variables |= {
        "SELECT": select,
        "OUTCOMES": str(folder / "outcomes"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-pjoblibplugin", "-ppytest_timeout", "--tb=short"]
    command += [f"--timeout={WAIT_TIMEOUT}", "--pyargs", *modules]
    slots = ("--concurrency=4",)  # as `n_jobs` expects, while an earlier test's abandoned call still runs
    with computenodes.node(live, "default", folder, "pickle", options=slots, PYTHONPATH=path) as workers:
        subprocess.run(command, cwd=folder, env=variables, timeout=MAKE_TIMEOUT, check=False)
        calls = workers.log(*workers.nodes).count(" succeeded in ")
    outcomes = json.loads((folder / "outcomes").read_text())
    MEASUREMENTS.append(f"{modules[0]}: {dict(Counter(outcomes.values()))}; {calls} tasks")
    assert calls > len(outcomes)
    return outcomes


@pytest.mark.release
def test_joblibs_own_tests_pass_unless_they_need_one_machine(live, tmp_path, path):
    outcomes = outcomes_of(live, tmp_path, path, "backend", "joblib.test.test_parallel")
    assert len(outcomes) > 100
    failed = {name.partition("[")[0] for name, outcome in outcomes.items() if outcome == "failed"}
    assert failed == NEED_ONE_MACHINE.keys()


@pytest.mark.release
def test_scikit_learns_tests_of_parallel_model_selection_pass(live, tmp_path, path):
    outcomes = outcomes_of(live, tmp_path, path, "n_jobs", "sklearn.model_selection")
    assert "passed" in outcomes.values()
    assert [name for name, outcome in outcomes.items() if outcome == "failed"] == []


def search(where, variables):
    command = [sys.executable, "-P", "-m", "searching", where]
    return subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True)


def scores_of(process):
    with process:
        try:
            output, _ = process.communicate(timeout=MAKE_TIMEOUT)
        finally:
            process.kill()
    assert process.returncode == 0
    return json.loads(output)


@pytest.fixture(scope="module")
def local_scores(path):
    return pytest.approx(scores_of(search("local", ENVIRONMENT | {"PYTHONPATH": path})), rel=1e-9)


def copies():
    """Return the number of files in this host's cache that have the size of the table."""
    with contextlib.suppress(FileNotFoundError):
        return sum(file.stat().st_size >= SIZE for file in host_cache._directory().iterdir())
    return 0


def test_a_search_on_500_mb_sends_its_data_once(live, tmp_path, path, local_scores):
    def round_trip():
        began = time.monotonic()
        assert app.send_task("returned", [1], queue="io").get(WAIT_TIMEOUT) == 1
        time.sleep(0.05)
        return time.monotonic() - began - 0.05

    (tmp_path / "io").mkdir()
    app, most_copies, busy = live.producer(), 0, []
    with (
        computenodes.node(live, "default", tmp_path, "pickle", PYTHONPATH=path),
        computenodes.node(live, "io", tmp_path / "io"),
        session.store(live.model) as store,
    ):
        _, *idle = (round_trip() for _ in range(100))
        before, process = store.info("stats"), search("cluster", caller(live, tmp_path, path))
        while process.poll() is None:
            busy.append(round_trip())
            most_copies = max(most_copies, copies())
        assert scores_of(process) == local_scores
        sent, fetched = (
            (store.info("stats")[name] - before[name]) / SIZE
            for name in ("total_net_input_bytes", "total_net_output_bytes")
        )
        MEASUREMENTS.append(
            f"two searches on 500 MB: sent {sent:.2f} times, and fetched {fetched:.2f} times; the slowest of"
            f" {len(busy)} other tasks took {max(busy):.2f} s, and {max(idle):.2f} s before"
        )
        # Each search stores the table, and the second finds it on the host.
        assert (round(sent), round(fetched), most_copies) == (2, 1, 1)
        assert not store.keys(f"{store_keys.VALUES}*")
    host_cache.sweep(idle=0)


def test_a_search_outlasts_a_worker_and_the_master_and_its_data_not_the_caller(
    live, tmp_path, path, local_scores
):
    def pieces(host):
        return stores.run(host, "KEYS", f"{store_keys.VALUES}*")

    with storehosts.running(tmp_path / "stores", result_memory="2G") as stores:
        variables = caller(live, tmp_path, path, stores.used_by)
        with computenodes.node(
            live, "default", tmp_path, "pickle", change=stores.used_by, PYTHONPATH=path
        ) as workers:
            process = search("cluster", variables)
            eventually(lambda: len(pieces("h1")) > 100, what="the upload is under way", needs=[process])
            stores.cut("h1")
            eventually(copies, what="a call runs", needs=[process])
            workers.kill(*workers.nodes)
            computenodes.launch(workers, PYTHONPATH=path)
            assert scores_of(process) == local_scores
            master = stores.settle("h2", "h3")
            assert pieces(master) == []

            with search("cluster", variables) as process:
                eventually(lambda: len(pieces(master)) > 100, what="the upload is under way", needs=[process])
                kill([psutil.Process(process.pid)])
            assert min(stores.run(master, "TTL", key) for key in pieces(master)) > 0
