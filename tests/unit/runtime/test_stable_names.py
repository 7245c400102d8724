"""Names that cross versions: one version of the kit starts, inspects or reads from a release of another."""

from __future__ import annotations

import base64
import importlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from resultstore import Store, running

from clusterkit.runtime._store.exception_names import STORED_MODULES
from clusterkit.runtime.errors import NotCallableError

ROOT = Path(__file__).parents[3]
RUNTIME = ROOT / "deploy/clusterkit/runtime"
#: Every release has these modules. Never remove one.
COMMANDS = {"base.environment", "base.hook", "manifest", "exporter", "outbox", "app"}


def python(*arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CLUSTERKIT_")}
    return subprocess.run(
        [sys.executable, *arguments],
        input=stdin,
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )


def test_roles_and_ops_start_only_modules_with_stable_names() -> None:
    files = [*(ROOT / "ansible").rglob("*"), *(ROOT / "deploy/clusterkit/ops").rglob("*.py")]
    text = "\n".join(file.read_text() for file in files if file.suffix in {".py", ".yml", ".j2"})
    assert set(re.findall(r"""(?:-m|--app)['", ]+clusterkit\.runtime\.([\w.]+)""", text)) == COMMANDS


def test_environment_command_runs_the_program() -> None:
    done = python("-I", "-m", "clusterkit.runtime.base.environment", "/bin/echo", "started")
    assert done.stdout == "started\n", done.stderr


def test_hook_command_runs_a_request_of_version_0_2() -> None:
    request = {
        "commands": ["echo ok"],
        "time_limit": 60,
        "cluster_file": "{}",
        "variables": {},
        "secrets": [],
    }
    packed = base64.b64encode(json.dumps(request).encode()).decode()
    done = python("-I", "-m", "clusterkit.runtime.base.hook", stdin=packed)
    assert json.loads(done.stdout) == [{"command": "echo ok", "code": 0, "output": "ok\n"}], done.stderr


def test_manifest_command_lists_the_tasks() -> None:
    done = python("-m", "clusterkit.runtime.manifest", "tasks.app:app")
    assert "tasks.probes.echo" in json.loads(done.stdout)["tasks"], done.stderr


def test_manifest_can_be_imported_by_make_dev() -> None:
    assert callable(importlib.import_module("clusterkit.runtime.manifest").manifest)


def test_exporter_command_reads_its_options_file() -> None:
    assert "no-options.json" in python("-m", "clusterkit.runtime.exporter", "no-options.json").stderr


def test_outbox_command_prints_its_help() -> None:
    assert "usage: python -m" in python("-m", "clusterkit.runtime.outbox", "--help").stdout


def test_celery_loads_the_bare_app() -> None:
    done = python("-m", "celery", "--app", "clusterkit.runtime.app:app", "report")
    assert done.returncode == 0, done.stderr


def test_the_file_that_marks_releases_with_an_entry_point_exists() -> None:
    assert (RUNTIME / "entry.py").is_file()


def test_the_file_that_enables_the_watchdog_exists() -> None:
    assert (RUNTIME / "base/watchdog.py").is_file()


def test_every_exception_with_a_stored_module_name_exists() -> None:
    source = "".join(file.read_text() for file in RUNTIME.rglob("*.py"))
    assert [name for name in STORED_MODULES if f"\nclass {name}(" not in source] == []


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with running(tmp_path, replicated=False) as one:
        yield one


def test_a_moved_exception_is_stored_under_its_old_module_and_rebuilt_as_itself(store: Store) -> None:
    backend = store.app("worker").backend
    stored = backend.prepare_exception(NotCallableError("refused"))
    assert stored["exc_module"] == "clusterkit.runtime.builtin.calls"
    assert type(backend.exception_to_python(stored)) is NotCallableError


def test_an_exception_of_the_app_with_the_same_name_keeps_its_module(store: Store) -> None:
    backend = store.app("worker").backend
    stored = backend.prepare_exception(type("NotCallableError", (Exception,), {"__module__": "shop"})())
    assert stored["exc_module"] == "shop"
    assert not isinstance(backend.exception_to_python(stored), NotCallableError)
