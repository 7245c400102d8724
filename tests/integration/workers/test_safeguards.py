"""A worker's safeguards start on the Pythons that a release can ship, and the status reports a failure."""

from __future__ import annotations

import contextlib
import os
import platform
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path

import psutil
import pytest
from celery import Celery

from clusterkit.ops.build import interpreter
from clusterkit.ops.inventory.model.fields import PYTHONS
from tests.support.clusters import everypool
from tests.support.clusters.workers import Workers
from tests.support.harness import BIN, ROOT, WAIT_TIMEOUT, LocalCluster, eventually

SETTINGS = everypool.SETTINGS
pytestmark = pytest.mark.redeploys(SETTINGS)
QUEUE = "default"
#: Long enough that the watchdog never kills a worker on a busy machine.
WATCHED = {"CLUSTERKIT_WATCHDOG": "3600"}


@pytest.fixture
def workers(cluster: LocalCluster, queue_without_node: str, tmp_path: Path) -> Iterator[Workers]:
    with contextlib.closing(Workers(cluster, queue_without_node, tmp_path, "keysapp")) as found:
        yield found


def commands_in_session(leader: int) -> str:
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if os.getsid(process.pid) == leader:
                found += process.cmdline()
    return " ".join(found)


# 3.11 is the oldest. conda-forge builds 3.12 for an old C library, without functions such as `os.pidfd_open`.
@pytest.mark.parametrize("python", ["3.11", "3.12", pytest.param(max(PYTHONS), marks=pytest.mark.long)])
def test_a_worker_and_its_safeguards_start_on_a_shipped_python(
    cluster: LocalCluster, app: Celery, workers: Workers, python: str
) -> None:
    shipped = interpreter.pinned(python, platform.machine())
    assert shipped
    executable, modules = shipped.install(), workers.folder / "modules"
    wanted = [f"{name}=={version(name)}" for name in ("celery", "redis")]
    wanted += ["--requirements", str(ROOT / "deploy/clusterkit/runtime/pyproject.toml")]
    install = ["pip", "install", "--quiet", "--python", str(executable), "--target", str(modules)]
    subprocess.run([BIN / "uv", *install, *wanted], check=True)
    (runtime,) = cluster.release_bin.parent.glob("lib/*/site-packages/clusterkit")
    shutil.copytree(runtime, modules / "clusterkit")

    workers.celery = [str(executable), "-m", "celery"]
    node = workers.launch("keysapp", "--concurrency", "1", **WATCHED)
    workers.wait_until_ready(node)
    assert app.send_task("echo", [python], queue=QUEUE).get(timeout=WAIT_TIMEOUT) == python
    main = workers.nodes[node].pid
    assert Path(psutil.Process(main).exe()) == executable.resolve()
    assert "watchdog.py" in commands_in_session(main), workers.log(node)
    eventually(lambda: "deadletter_notifier" in commands_in_session(main), what="the notifier runs")
    assert "Traceback" not in workers.log(node)
    if python == "3.15":
        lazy = workers.launch("keysapp", "--concurrency", "1", PYTHON_LAZY_IMPORTS="all")
        assert workers.nodes[lazy].wait(WAIT_TIMEOUT)
        assert "lazy imports are on for the whole process" in workers.log(lazy)


def test_the_status_reports_each_safeguard_that_did_not_start(
    cluster: LocalCluster, app: Celery, workers: Workers
) -> None:
    """The worker's helper processes exit at once, and the packages for tracing are missing."""
    lines = "import sys", "sys.executable = '/bin/false'", "sys.modules['opentelemetry'] = None"
    (workers.folder / "modules/unguarded.py").write_text("\n".join([*lines, "from keysapp import app"]))
    workers.file = replace(workers.file, traces=SETTINGS["traces"])
    workers.wait_until_ready(workers.launch("unguarded", "--concurrency", "1", **WATCHED))
    assert app.send_task("echo", [1], queue=QUEUE).get(timeout=WAIT_TIMEOUT) == 1

    def reported() -> bool:
        problems = "\n".join(cluster.status()["problems"])
        return all(
            f"worker node default@localhost runs without {name}: " in problems
            for name in ("the watchdog", "the dead-letter notifier", "tracing")
        )

    eventually(reported, what="the status reports the safeguards", every=1)
