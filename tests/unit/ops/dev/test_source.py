"""Which folder `clusterkit dev` runs, and which changes restart it."""

from __future__ import annotations

import contextlib
import os
import py_compile
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.console import Console

from clusterkit.ops.dev import session
from clusterkit.ops.dev.source import Source, changes, remove_bytecode
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.errors import BadInputError
from tests.support.harness import WAIT_TIMEOUT
from tests.unit.ops.conftest import Inventory


def write(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def until(watcher: Iterator[set[Path]], path: Path) -> set[Path]:
    """Return all changes up to that of ``path``."""
    seen: set[Path] = set()
    deadline = time.monotonic() + WAIT_TIMEOUT
    while path not in seen:
        assert time.monotonic() < deadline, seen
        seen |= next(watcher)
    return seen


@pytest.fixture
def watcher(tmp_path: Path) -> Iterator[Iterator[set[Path]]]:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    write(tmp_path / ".gitignore", "media/\n")
    write(tmp_path / "env" / "pyvenv.cfg")
    write(tmp_path / "shop" / "app.py")
    with contextlib.closing(changes(tmp_path)) as found:
        assert (next(found), next(found)) == (set(), set())
        yield found


def test_temporary_and_generated_files_are_not_changes(watcher: Iterator[set[Path]], tmp_path: Path) -> None:
    editors = (".app.py.swp", "app.py~", "#app.py#", ".#app.py", "4913", "app.py___jb_tmp___", "sedAb12Cd")
    tools = (".git/x", ".venv/x.py", "env/x.py", ".cluster/local/x", "shop/__pycache__/app.pyc", "build/x.py")
    for name in (*(f"shop/{name}" for name in editors), *tools, "media/a.png", "db.sqlite3-wal", "app.log"):
        write(tmp_path / name, "x")
    saved = write(tmp_path / "shop" / "app.py", "x = 1")
    assert until(watcher, saved) == {saved}


def test_files_in_new_folders_and_deletions_are_changes(watcher: Iterator[set[Path]], tmp_path: Path) -> None:
    template = write(tmp_path / "shop" / "templates" / "mail" / "order.html")
    until(watcher, template)
    assert next(watcher) == set()
    until(watcher, write(template, "edited"))
    template.unlink()
    template.parent.rmdir()
    until(watcher, template)
    until(watcher, write(tmp_path / "shop" / "app.py", "x = 1"))


def test_removes_only_the_bytecode_of_changed_modules(tmp_path: Path) -> None:
    changed, other = write(tmp_path / "app.py"), write(tmp_path / "apps.py")
    cached = [Path(str(py_compile.compile(str(path)))) for path in (changed, other)]
    remove_bytecode([changed])
    assert [path.exists() for path in cached] == [False, True]


@pytest.mark.parametrize(
    ("file", "root"), [("tasks/app.py", "."), ("src/tasks/app.py", "src"), ("backend/tasks.py", "backend")]
)
def test_finds_the_directory_to_import_from(inventory: Inventory, file: str, root: str) -> None:
    write(inventory.root / "project" / file)
    found = Source.of(inventory.load(), "project[extra]")
    assert found == Source(inventory.root / "project", inventory.root / "project" / root)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("git+https://example.org/app@v1", "is not a folder"),
        ("shop==1", "shop==1 is not a folder"),
        ("missing", "is not a folder"),
        ("deploy", "does not contain the module 'tasks'"),
    ],
)
def test_refuses_a_source_without_the_app(inventory: Inventory, source: str, message: str) -> None:
    with pytest.raises(BadInputError, match=message) as refused:
        Source.of(inventory.load(), source)
    assert "--app-source" in refused.value.next_step


def test_accepts_a_settings_folder_beside_requirements(inventory: Inventory) -> None:
    inventory.settings(app_source="app_source: [shop==1, deploy]")
    assert Source.of(inventory.load()).import_root == inventory.root / "deploy"


def test_refuses_a_cluster_on_hosts_before_any_change(inventory: Inventory) -> None:
    with pytest.raises(BadInputError, match="needs a local cluster, but 'test' has service_backend: systemd"):
        session.run(inventory.load(), "", Console(), Console(), allow_missing=False)
    assert not (inventory.root / ".cluster").exists()


def test_deploys_a_release_only_if_dependencies_may_have_changed(inventory: Inventory) -> None:
    module, requirements = (write(inventory.root / name) for name in ("tasks/app.py", "requirements.txt"))
    os.utime(requirements, (0, 0))
    cluster = inventory.load()
    source = Source.of(cluster)
    assert session.needs_release(cluster, source), "there is no release"
    cluster.state_dir.mkdir(parents=True)
    Record.load(cluster).deployed("abc", "up", cluster.app_source, {})
    later = (time.time() + 60,) * 2
    os.utime(module, later)
    assert not session.needs_release(cluster, source)
    assert session.needs_release(cluster.model_copy(update={"app_source": "other"}), source)
    os.utime(requirements, later)
    assert session.needs_release(cluster, source)
