"""A history file that the recorder cannot use is set aside, for a limited time."""

from __future__ import annotations

import contextlib
import os
import shutil
import sqlite3
import time
import zlib
from dataclasses import fields
from pathlib import Path
from typing import Any

import kombu
import pytest

from clusterkit.runtime.contract.attempts import Attempt, Link
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.queries import Filter, History, HistoryError
from clusterkit.runtime.monitor.history.recorder import Recorder
from clusterkit.runtime.monitor.history.tasks import Doubt, Task
from clusterkit.runtime.monitor.history.writer import Writer
from tests.support.inputs.task_events import record, run

OLD = "history.old.db"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return record(tmp_path / schema.FILE, run("first", time.time())).path


def sql(path: Path, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(path)) as database:
        return database.execute(statement).fetchall()


def start_recorder(path: Path) -> list[str]:
    """Open the file as the recorder does, and return the reasons of its gaps."""
    recorder = Recorder(kombu.Connection(), path, days=7, max_mib=32, reserve_mib=0, arguments=True)
    with contextlib.ExitStack() as stack:
        recorder._open(stack)
    return [gap.reason for gap in History(path).gaps()]


def test_a_change_of_the_schema_needs_a_new_version() -> None:
    links = (Link("chord", "header", position=0), Link("task", "body"))
    task = Task("id", "name", args="args", kwargs="kwargs", error="error", parent_id="parent", links=links)
    layout = f"{schema.TABLES}{' '.join(schema.STATES)}{schema.words(task)}{schema.steps(task)}"
    assert (schema.VERSION, zlib.crc32(layout.encode())) == (2, 370_609_373)


def test_a_new_value_in_a_row_needs_a_new_version() -> None:
    """The previous release would take such a row for damage, and discard the history after a rollback."""
    values = [*(field.name for field in fields(Attempt)), *Link._fields, *Doubt]
    assert (schema.VERSION, zlib.crc32(" ".join(values).encode())) == (2, 2_442_073_603)


def test_sets_aside_an_older_file(path: Path) -> None:
    change, reason = "PRAGMA user_version = 1", "schema version 1"
    with contextlib.closing(sqlite3.connect(path)) as database:  # while it is open, the change is in the log
        database.execute(change)
        with pytest.raises(HistoryError, match=reason):
            History(path).task("first")
        (gap,) = start_recorder(path)
        assert reason in gap
        assert [task.id for task in record(path, run("second", time.time())).search(Filter())] == ["second"]
        assert sql(path.with_name(OLD), "SELECT id FROM tasks") == [("first",)]
        with pytest.raises(HistoryError, match=reason):
            History(path.with_name(OLD)).task("first")


def test_keeps_only_the_latest_damaged_file(path: Path) -> None:
    for content in (b"earlier", b"later"):
        path.write_bytes(content * 1_000)
        with pytest.raises(HistoryError):
            History(path).task("first")
        assert start_recorder(path) == ["the history's file was damaged"]
    assert [file.read_bytes() for file in path.parent.glob("*old.db")] == [b"later" * 1_000]


def test_a_failed_start_does_not_set_the_new_file_aside(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path.with_suffix(schema.DAMAGED).touch()
    with monkeypatch.context() as patch:
        patch.setattr(Writer, "add_gap", lambda writer, *_: writer.database.execute("cannot write"))
        with pytest.raises(sqlite3.OperationalError):
            start_recorder(path)
    assert start_recorder(path) == ["the history's file was damaged"]
    assert History(path.with_name(OLD)).task("first")


@pytest.mark.parametrize(("days", "free_mib", "is_kept"), [(6, 100, True), (8, 100, False), (0, 10, False)])
def test_deletes_the_old_file_when_it_expires_or_the_disk_fills(
    path: Path, monkeypatch: pytest.MonkeyPatch, days: int, free_mib: int, *, is_kept: bool
) -> None:
    sql(path, "PRAGMA user_version = 1")
    start_recorder(path)
    os.utime(path.with_name(OLD), (0, time.time() - days * 86_400))
    disk = shutil.disk_usage(path)._replace(free=free_mib * 2**20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    start_recorder(path)
    assert path.with_name(OLD).exists() == is_kept
