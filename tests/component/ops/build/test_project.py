"""Copying a project, and finding the files that a wheel lacks."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import zipfile
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import pytest

from clusterkit.ops.build.project import copy, left_out
from clusterkit.ops.build.release import tree_digest
from clusterkit.ops.common.errors import ReleaseError

UV = Path(sys.executable).parent / "uv"
PROJECT = """
[build-system]
requires = ["setuptools>=80"]
build-backend = "setuptools.build_meta"
[project]
name = "company"
version = "1"
[tool.setuptools]
"""
#: The settings recommended in docs/reference/init.md#how-the-app-is-built.
EVERYTHING = """
py-modules = ["settings"]
packages.find.include = ["company*"]
package-data."*" = ["**"]
"""


def make(project: Path, tables: str) -> Path:
    """Create a project with subpackages, data files and tests, and return its wheel."""
    for name in (
        "company/__init__.py",
        "company/tests/test_app.py",
        "company/build/__init__.py",
        "company/reports/__init__.py",
        "company/templates/mail/invoice.html",
        "company/rates.json",
        "build/lib/company/old.py",
        "settings.py",
        "scripts/unrelated.py",
        "setup.cfg",
    ):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).touch()
    (project / "company" / "app.py").write_text("import os\n\nimport settings\n")
    (project / "pyproject.toml").write_text(PROJECT + tables)
    subprocess.run([UV, "build", "-q", "--wheel", "--out-dir", project / "dist", project], check=True)
    return next((project / "dist").glob("*.whl"))


@pytest.mark.parametrize(
    ("tables", "lacks"),
    [
        (
            'packages = ["company"]',
            ["company/build/", "company/rates.json", "company/reports/", "company/templates/", "settings.py"],
        ),
        (EVERYTHING, []),
    ],
    ids=["one package", "as documented"],
)
def test_lists_the_files_missing_from_the_wheel(tmp_path: Path, tables: str, lacks: list[str]) -> None:
    assert left_out(tmp_path, make(tmp_path, tables)) == lacks


def test_a_script_with_the_name_of_an_imported_module_is_not_missing(tmp_path: Path) -> None:
    (tmp_path / "company").mkdir()
    (tmp_path / "tool").write_text("#!/bin/sh")
    with zipfile.ZipFile(tmp_path / "company.whl", "w") as wheel:
        wheel.writestr("company/__init__.py", "import tool")
    assert left_out(tmp_path, tmp_path / "company.whl") == []


def test_supports_the_src_layout(tmp_path: Path) -> None:
    make(tmp_path / "src", 'packages = ["company"]')
    wheel = next((tmp_path / "src" / "dist").glob("*.whl"))
    assert "src/company/reports/" in left_out(tmp_path, wheel)


@pytest.mark.parametrize("link", [False, True])
def test_copy_replaces_a_relative_symlink_with_its_content(tmp_path: Path, *, link: bool) -> None:
    source = tmp_path / "project"
    source.mkdir()
    (tmp_path / "shared.py").write_text("shared")
    (source / "settings.py").symlink_to("../shared.py")
    (source / "dangling").symlink_to("missing")
    (source / ".env").write_text("secret")
    copy(source, tmp_path / "build" / "copy", link=link)
    assert {path.name: path.read_text() for path in tmp_path.glob("build/copy/*")} == {
        "settings.py": "shared"
    }


@pytest.mark.parametrize("reader", ["copy", "link", "digest"])
def test_skips_files_and_folders_that_vanish_just_before_they_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reader: str
) -> None:
    source, target = tmp_path / "project", tmp_path / "copy"
    (source / "gone").mkdir(parents=True)
    for name in ("app.py", "gone.tmp"):
        (source / name).write_text(name)

    def delete_first(read: Any, path: Any, *args: Any, **options: Any) -> Any:
        if isinstance(path, (str, os.PathLike)) and Path(path).match("project/gone*") and Path(path).exists():
            (Path.rmdir if Path(path).is_dir() else Path.unlink)(Path(path))
        return read(path, *args, **options)

    for name in ("os.listdir", "os.scandir", "os.link", "io.open", "builtins.open"):
        monkeypatch.setattr(name, functools.partial(delete_first, resolve_name(name)))
    if reader == "digest":
        during = tree_digest(source)
        assert during == tree_digest(source)
    else:
        copy(source, target, link=reader == "link")
        assert [path.name for path in target.iterdir()] == ["app.py"]
    assert [path.name for path in source.iterdir()] == ["app.py"], "the others vanished"


def test_pipes_and_the_files_of_test_runs_are_not_part_of_a_project(tmp_path: Path) -> None:
    source = tmp_path / "project"
    (source / "empty").mkdir(parents=True)
    before = tree_digest(source)
    os.mkfifo(source / "pipe")
    for name in (".hypothesis", ".pytest_cache"):
        (source / name).mkdir()
        (source / name / "file").touch()
    copy(source, tmp_path / "copy")
    assert [path.name for path in (tmp_path / "copy").iterdir()] == ["empty"]
    assert tree_digest(source) == before


def test_an_unreadable_file_is_named_in_the_error(tmp_path: Path) -> None:
    source = tmp_path / "project"
    source.mkdir()
    (source / "data").symlink_to("/proc/self/mem")  # not even root can read its first page
    for read in (tree_digest, functools.partial(copy, target=tmp_path / "copy")):
        with pytest.raises(ReleaseError, match=f"cannot read or copy {source}/data: "):
            read(source)
