"""Tests for the `file_set` module."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from ansible.module_utils import clusterkit_files

from tests.support.servers import cutdisk

Call = Callable[..., dict[str, Any]]


def wanted(place: Path, content: str = "one\n", **more: Any) -> dict[str, Any]:
    file = {"path": str(place / "etc" / "a.conf"), "content": content, **more}
    return {"directories": [{"path": str(place / "etc")}], "files": [file]}


def test_creates_private_paths_idempotently(call: Call, tmp_path: Path) -> None:
    first = call("file_set", **wanted(tmp_path))
    file = tmp_path / "etc" / "a.conf"
    assert first["changed_paths"] == [str(tmp_path / "etc"), str(file)]
    assert file.read_text() == "one\n"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert stat.S_IMODE(file.parent.stat().st_mode) == 0o700
    assert call("file_set", **wanted(tmp_path))["changed"] is False


@pytest.mark.component
def test_each_change_survives_a_power_cut(call: Call, tmp_path: Path) -> None:
    with cutdisk.mounted(tmp_path) as disk:
        for content, mode in (("one\n", "0600"), ("two\n", "0600"), ("two\n", "0644")):
            arguments = wanted(disk.path / "home", content, mode=mode)
            assert call("file_set", **arguments)["changed"]
            disk.cut()
            assert call("file_set", **arguments)["changed_paths"] == []


def test_reports_only_the_changed_path(call: Call, tmp_path: Path) -> None:
    call("file_set", **wanted(tmp_path))
    file = tmp_path / "etc" / "a.conf"
    assert call("file_set", **wanted(tmp_path, "two\n"))["changed_paths"] == [str(file)]
    assert file.read_text() == "two\n"
    file.chmod(0o644)
    assert call("file_set", **wanted(tmp_path, "two\n"))["changed_paths"] == [str(file)]
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_check_mode_writes_nothing(call: Call, tmp_path: Path) -> None:
    result = call("file_set", check_mode=True, **wanted(tmp_path))
    assert result["changed"] is True
    assert list(tmp_path.iterdir()) == []


def test_keeps_old_file_when_validation_fails(call: Call, tmp_path: Path) -> None:
    call("file_set", **wanted(tmp_path))
    result = call("file_set", **wanted(tmp_path, "two\n", validate="/bin/grep --quiet one %s"))
    assert result["failed"]
    assert "a.conf is not valid; the file is unchanged" in result["msg"]
    assert [path.name for path in (tmp_path / "etc").iterdir()] == ["a.conf"]
    assert (tmp_path / "etc" / "a.conf").read_text() == "one\n"


@pytest.mark.parametrize("check_mode", [False, True])
def test_result_never_includes_file_content(call: Call, tmp_path: Path, check_mode: bool) -> None:
    assert "xyzzy" not in str(call("file_set", check_mode=check_mode, **wanted(tmp_path, "secret xyzzy")))


needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")


def owners(place: Path) -> list[tuple[int, int]]:
    status = [(place / "etc").stat(), (place / "etc" / "a.conf").stat()]
    return [(s.st_uid, s.st_gid) for s in status]


@pytest.fixture
def accounts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the user database with two users, `one` and `two`."""
    known = {
        "one": SimpleNamespace(pw_uid=4001, pw_gid=5001),
        "two": SimpleNamespace(pw_uid=4002, pw_gid=5002),
    }
    monkeypatch.setattr(clusterkit_files, "pwd", SimpleNamespace(getpwnam=known.__getitem__))


@pytest.mark.component
@needs_root
@pytest.mark.usefixtures("accounts")
def test_applies_default_owner_unless_overridden(call: Call, tmp_path: Path) -> None:
    call("file_set", owner="one", **wanted(tmp_path, owner="two"))
    assert owners(tmp_path) == [(4001, 5001), (4002, 5002)]
    assert call("file_set", owner="one", **wanted(tmp_path, owner="two"))["changed"] is False
    again = call("file_set", owner="one", **wanted(tmp_path))
    assert again["changed_paths"] == [str(tmp_path / "etc" / "a.conf")]
    assert owners(tmp_path) == [(4001, 5001)] * 2


@pytest.mark.usefixtures("accounts")
def test_reports_unknown_owner(call: Call, tmp_path: Path) -> None:
    result = call("file_set", owner="three", **wanted(tmp_path))
    assert result["failed"]
    assert "etc to three: no such user" in result["msg"]
    # In check mode, an earlier task might not have created the user yet.
    assert call("file_set", check_mode=True, owner="three", **wanted(tmp_path))["failed"] is False


@pytest.mark.component
@needs_root
@pytest.mark.usefixtures("accounts")
def test_rejects_symlink_in_another_users_directory(call: Call, tmp_path: Path) -> None:
    (tmp_path / "of-one").mkdir()
    (tmp_path / "target").mkdir()
    os.chown(tmp_path / "of-one", 4001, 5001)
    (tmp_path / "of-one" / "etc").symlink_to(tmp_path / "target")
    result = call("file_set", owner="one", **wanted(tmp_path / "of-one"))
    assert result["failed"]
    assert "is a symbolic link in another user's directory" in result["msg"]
    assert (tmp_path / "target").stat().st_uid == 0


def test_replaces_symlink_instead_of_following_it(call: Call, tmp_path: Path) -> None:
    call("file_set", **wanted(tmp_path))
    file, target = tmp_path / "etc" / "a.conf", tmp_path / "target"
    target.write_text("one\n")
    file.unlink()
    file.symlink_to(target)
    assert call("file_set", **wanted(tmp_path))["changed_paths"] == [str(file)]
    assert not file.is_symlink()
