"""The pytest plugin, installed from wheels into the environment of a separate project."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from clusterkit.ops.build import release
from tests.support.commands import userproject
from tests.support.harness import BIN, ROOT, eventually

pytestmark = pytest.mark.alone
OLDEST = ("celery==5.5.0", "kombu==5.5.2", "pytest==8.0.0")
UNUSED = """
import sys

def test_unused(pytestconfig):
    plugin = sys.modules["clusterkit.runtime.testing"]
    assert [loaded for _, loaded in pytestconfig.pluginmanager.list_name_plugin()].count(plugin) == 1
    loaded = {name for name in sys.modules if name.startswith(("celery", "kombu", "clusterkit."))}
    assert loaded == {"clusterkit.runtime", "clusterkit.runtime.testing"}
"""


def uv(*arguments: str | Path) -> None:
    subprocess.run([BIN / "uv", "--quiet", *arguments], check=True)


def install(folder: Path, *requirements: str) -> str:
    """Create an environment with the runtime, but without the command or pytest-celery; return its Python."""
    python = str(folder / "venv/bin/python")
    uv("venv", "--python", sys.executable, folder / "venv")
    uv("pip", "install", "--python", python, release.runtime_wheel(ROOT), "pytest", *requirements)
    return python


def leftovers(project: Path) -> list[object]:
    processes = [
        process
        for process in psutil.process_iter(["environ"])
        if (process.info["environ"] or {}).get("CLUSTERKIT_HOME", "").startswith(str(project))
    ]
    return [*processes, *project.glob(".cluster/pytest-*"), *project.glob(".cluster/.pytest/*")]


def test_task_queue_works_with_the_oldest_versions(tmp_path: Path) -> None:
    userproject.run(
        userproject.create(tmp_path), *userproject.WITHOUT_SERVERS, python=install(tmp_path, *OLDEST)
    )


def test_plugin_loads_once_and_needs_nothing_until_it_is_used(tmp_path: Path) -> None:
    project, python = userproject.create(tmp_path), install(tmp_path)
    (project / "test_unused.py").write_text(UNUSED)
    userproject.run(project, "test_unused.py", python=python)
    assert "nor on PATH" in userproject.run(project, "test_cluster.py", python=python, code=1, PATH="")
    assert "extra `containers`" in userproject.run(project, "containers", python=python, code=4)
    uv("pip", "install", "--python", python, "--no-deps", ROOT)
    userproject.run(project, "test_unused.py", python=python)


@pytest.mark.long
def test_local_cluster_runs_tasks_and_is_removed(tmp_path: Path) -> None:
    project, python = userproject.create(tmp_path), install(tmp_path, *OLDEST)
    tests = ("test_cluster.py", "test_local_cluster.py", "-k", "not kills")
    output = userproject.run(project, *tests, python=python, code=1)
    assert "1 failed, 9 passed" in output, output
    assert "FAILED test_local_cluster.py::test_fails_on_purpose" in output
    assert "shop.total" in output.partition("Captured worker-")[2], output
    assert "ERROR test_" not in output, output
    assert leftovers(project) == []
    assert not (project / ".cluster/local").exists()


@pytest.mark.long
def test_local_cluster_is_removed_when_pytest_is_killed(tmp_path: Path) -> None:
    project = userproject.create(tmp_path)
    userproject.run(project, "test_local_cluster.py", "-x", "-k", "not purpose", code=-signal.SIGKILL)
    eventually(lambda: not leftovers(project), what="the cluster is removed", every=1)
