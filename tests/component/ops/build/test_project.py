"""Copying a project."""

from __future__ import annotations

import functools
import os
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import pytest

from clusterkit.ops.build.project import copy
from clusterkit.ops.build.release import tree_digest
from clusterkit.ops.common.errors import ReleaseError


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
