"""Runs Celery's own integration tests, unmodified, against a clusterkit worker node.

The tests come from the source of the pinned Celery version. `tests/apps/celery_suite` replaces their worker
and broker fixtures with the cluster's.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import celery
import pytest

from tests.support.harness import ENVIRONMENT, ROOT, LocalCluster
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.servers.ports import free_ports
from tests.support.servers.resultstore import program

pytestmark = [pytest.mark.long, pytest.mark.redeploys(), pytest.mark.release]

PROJECT = ROOT / "tests/apps/celery_suite"
#: Excludes `test_inspect.py`, which hard-codes its worker's name, and tests of other brokers and backends.
FILES = ("test_canvas.py", "test_group_chains.py", "test_tasks.py")
#: Timeout in seconds for the whole suite, which took 24 minutes on two shared cores.
SUITE_TIMEOUT = 3_600
#: The suite skips this many by itself. It skips over 100 more if it does not recognize the result backend.
MAX_SKIPPED = 3
#: These tests need the worker to run as a thread of the test process.
_IN_PROCESS = "inspects the worker's memory, log or signals"
_STORE = "reads the result store past the app"
_RACE = "Celery's `get` raises the part's error or a ChordError that names it, whichever it sees first"
#: Node id prefix of each deselected test -> reason.
LEFT_OUT = {
    "test_canvas.py::test_chord::test_chord_on_error": _STORE,
    "test_canvas.py::test_chord::test_error_propagates_to_chord_from_chain_tail": _RACE,
    "test_canvas.py::test_chord::test_error_propagates_to_chord_from_simple": _RACE,
    "test_canvas.py::test_chord::test_mutable_errback_called_by_chord_from_group_fail_multiple_on_body": (
        "gives the last of 42 callbacks no time, which is too little on a busy machine"
    ),
    "test_canvas.py::test_stamping_mechanism::test_err_linking_stamped_sig": _IN_PROCESS,
    "test_canvas.py::test_stamping_mechanism::test_linking_stamped_sig": _IN_PROCESS,
    "test_canvas.py::test_stamping_mechanism::test_task_received_has_access_to_stamps": _IN_PROCESS,
    "test_tasks.py::test_class_based_tasks": "registers a task in a worker that runs",
    "test_tasks.py::test_signal_bound_method_receivers": _IN_PROCESS,
    "test_tasks.py::test_task_redis_result_backend::test_asyncresult_forget_cancels_subscription": _STORE,
    "test_tasks.py::test_task_redis_result_backend::test_asyncresult_get_cancels_subscription": _STORE,
    "test_tasks.py::test_task_redis_result_backend::test_retry_preserves_ignore_result_false": _IN_PROCESS,
    "test_tasks.py::test_task_redis_result_backend::test_retry_preserves_ignore_result_true": _IN_PROCESS,
    "test_tasks.py::test_task_replacement::test_replaced_task_nesting_chain": _IN_PROCESS,
    "test_tasks.py::test_task_replacement::test_replaced_task_nesting_level_0": _IN_PROCESS,
    "test_tasks.py::test_task_replacement::test_replaced_task_nesting_level_1": _IN_PROCESS,
    "test_tasks.py::test_tasks::test_retry": "counts its tries in the memory of a single pool process",
    "test_tasks.py::test_tasks::test_revoke_by_stamped_headers_no_match": (
        "the kit's answer to a revoke has other words"
    ),
    "test_tasks.py::test_tasks::test_revoke_keeps_state_of_task_started_elsewhere": (
        "a task that was revoked before it was sent is REVOKED after a minute, not at once"
    ),
    "test_tasks.py::test_tasks::test_revoked_by_headers_simple_canvas": _IN_PROCESS,
    "test_tasks.py::test_tasks::test_send_task_without_ignore_result_stores_result": _IN_PROCESS,
    "test_tasks.py::test_tasks::test_send_task_without_ignore_result_uses_task_ignore_result": _IN_PROCESS,
    "test_tasks.py::test_tasks::test_task_retried_priority": (
        "a retry is a delayed message, which the kit sends to RabbitMQ 4.2 without its priority"
    ),
    "test_tasks.py::test_tasks::test_task_sent_event_respects_publish_retry_limit": (
        "the kit tries again until its deadline, regardless of `task_publish_retry_policy`"
    ),
    "test_tasks.py::test_trace_log_arguments": _IN_PROCESS,
}


@pytest.fixture(scope="module")
def scratch_store_port() -> Iterator[int]:
    """The port of a separate Valkey server, which the suite's tasks use to record their calls."""
    (port,) = free_ports(1)
    with subprocess.Popen([program(), "--port", str(port), "--bind", "127.0.0.1", "--save", ""]) as server:
        yield port
        server.kill()


@pytest.fixture(scope="module")
def suite(tmp_path_factory: pytest.TempPathFactory, scratch_store_port: int) -> Path:
    """An app directory that contains Celery's integration tests and their tasks."""
    folder = tmp_path_factory.mktemp("celery")
    wanted = f"celery=={celery.__version__}"
    fetch = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary=:all:", wanted]
    subprocess.run(fetch, cwd=folder, check=True)
    with tarfile.open(next(folder.glob("celery-*.tar.gz"))) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(folder)  # noqa: S202 - Celery's sdist; unfiltered before 3.11.4
    source = next(path for path in folder.iterdir() if path.is_dir())
    shutil.copytree(PROJECT, folder / "app")
    others = shutil.ignore_patterns("unit", "smoke")
    shutil.copytree(source / "t", folder / "app/t", ignore=others)
    (folder / "app/celery_suite/store_port.py").write_text(f"PORT = {scratch_store_port}\n")
    with (folder / "app/t/integration/conftest.py").open("a") as conftest:
        conftest.write(
            (PROJECT / "fixtures.py").read_text().replace("from __future__ import annotations\n", "")
        )
    return folder / "app"


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, suite: Path) -> LocalCluster:
    shared.ensure_deployed(
        celery_app="celery_suite.app:app",
        app_source=str(suite),
        queues={"celery": {}},
        default_queue="celery",
        accepted_findings=["soft-limit-above-hard"],  # a task of the suite has these limits on purpose
        worker_nodes=[{"name": "celery", "pool": "prefork", "queues": ["celery"], "concurrency": 4}],
    )
    return shared


def test_celerys_own_integration_tests_pass(cluster: LocalCluster, suite: Path) -> None:
    left_out = [f"--deselect=t/integration/{name}" for name in LEFT_OUT]
    files = [f"t/integration/{name}" for name in FILES]
    log = suite / "suite.log"  # can be followed while the tests run
    with log.open("w") as output:
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-c", "suite.ini", *left_out, *files],
            cwd=suite,
            env={**ENVIRONMENT, "CLUSTERKIT_SUITE": str(cluster.home / "operator.json")},
            stdout=output,
            stderr=subprocess.STDOUT,
            timeout=SUITE_TIMEOUT,
            check=False,
        )
    text = log.read_text()
    assert done.returncode == 0, text[-30_000:]
    found = re.search(r"\d+ passed.*", text)
    assert found
    skipped = re.search(r"(\d+) skipped", found[0])
    assert int(skipped[1] if skipped else 0) <= MAX_SKIPPED, text[-30_000:]
    MEASUREMENTS.append(f"Celery's own integration tests: {found[0].strip('= ')}, {len(LEFT_OUT)} left out")
