"""Tests for reading service logs incrementally."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from ansible.module_utils import clusterkit_systemd, clusterkit_units

Call = Callable[..., dict[str, Any]]


@pytest.fixture
def read(tmp_path: Path, call: Call) -> Call:
    """Return a function that reads a directory of logs with the supervisor backend."""

    def run(**more: Any) -> dict[str, Any]:
        return call("service_logs", backend="supervisor", log_directory=str(tmp_path), **more)

    return run


def append(path: Path, text: str) -> None:
    with path.open("a", encoding="utf-8") as file:
        file.write(text)


def only(result: dict[str, Any]) -> tuple[list[str], dict[str, str]]:
    """Return the lines of the only log, and the cursors for the next read."""
    assert result["failed"] is False
    (log,) = result["logs"]
    return log["lines"], {log["service"]: log["cursor"]}


def test_returns_tail_then_new_lines(read: Call, tmp_path: Path) -> None:
    log = tmp_path / "a.log"
    append(log, "one\ntwo\nthree\n")
    lines, cursors = only(read(lines=2))
    assert lines == ["two", "three"]
    assert only(read(cursors=cursors)) == ([], cursors)
    append(log, "four\nfive\n")
    lines, cursors = only(read(cursors=cursors))
    assert lines == ["four", "five"]


def test_holds_back_incomplete_line(read: Call, tmp_path: Path) -> None:
    log = tmp_path / "a.log"
    append(log, "one\ntw")
    lines, cursors = only(read())
    assert lines == ["one"]
    append(log, "o\n")
    assert only(read(cursors=cursors))[0] == ["two"]


def test_leaves_lines_over_limit_for_next_read(read: Call, tmp_path: Path) -> None:
    log = tmp_path / "a.log"
    append(log, "one\n")
    _, cursors = only(read())
    append(log, "two\nthree\nfour\n")
    lines, cursors = only(read(cursors=cursors, lines=2))
    assert lines == ["two", "three"]
    assert only(read(cursors=cursors, lines=2))[0] == ["four"]


def test_a_rotation_loses_no_line(read: Call, tmp_path: Path) -> None:
    log = tmp_path / "a.log"
    append(log, "one\n")
    _, cursors = only(read())
    append(log, "two\n")
    log.rename(tmp_path / "a.log.1")
    append(log, "three\n")
    lines, cursors = only(read(cursors=cursors))
    assert lines == ["two"]
    lines, cursors = only(read(cursors=cursors))
    assert lines == ["three"]
    assert only(read(cursors=cursors))[0] == []


def test_reads_only_whole_lines_from_end_of_long_log(read: Call, tmp_path: Path) -> None:
    lines = [f"{number:04} " + "x" * 95 for number in range(1000)]
    append(tmp_path / "a.log", "".join(line + "\n" for line in lines))
    assert only(read(lines=5))[0] == lines[-5:]


def test_ignores_unknown_services(read: Call, tmp_path: Path) -> None:
    append(tmp_path / "a.log", "one\n")
    append(tmp_path / "b.log", "two\n")
    result = read(services=["b", "c"])
    assert [log["service"] for log in result["logs"]] == ["b"]
    assert result["services"] == ["a", "b"]


def test_finds_task_entries_and_tracebacks_in_rotated_logs(read: Call, tmp_path: Path) -> None:
    at = "[2026-01-01 00:00:0{}: INFO/MainProcess]"
    received, other = f"{at.format('1,250')} Task a[7] received", f"{at.format('2,000')} Task a[8] received"
    failed = [f"{at.format('3,000')} Task a[7] raised:", "Traceback (most recent call last):", "KeyError: 7"]
    append(tmp_path / "a.log.2", f"the end of a rotated entry\n{received}\n")
    append(tmp_path / "a.log.1", f"{other}\n")
    append(tmp_path / "a.log", "\n".join([*failed, other, ""]))
    (log,) = read(task_id="a[7]")["logs"]
    assert [entry["lines"] for entry in log["entries"]] == [[received], failed]
    first, last = (entry["time"] for entry in log["entries"])
    assert last - first == 1.75
    (log,) = read(task_id="a[7]", lines=1)["logs"]
    assert [entry["lines"] for entry in log["entries"]] == [failed]
    assert (log["omitted"], log["begins"]) == (1, first)


def test_finds_the_lines_that_name_a_task_in_the_apps_own_format(read: Call, tmp_path: Path) -> None:
    append(tmp_path / "a.log", "<INFO> a[7] starts\n<INFO> a[8] starts\n<INFO> a[7] ends\n")
    (log,) = read(task_id="a[7]")["logs"]
    assert [entry["lines"] for entry in log["entries"]] == [["<INFO> a[7] starts"], ["<INFO> a[7] ends"]]


def test_counts_the_lines_that_a_long_entry_loses(read: Call, tmp_path: Path) -> None:
    append(tmp_path / "a.log", "[2026-01-01 00:00:00,000: INFO/MainProcess] a[7]: table\n" + "row\n" * 520)
    (log,) = read(task_id="a[7]")["logs"]
    assert log["entries"][0]["lines"][-2:] == ["row", "... 21 more lines ..."]


@pytest.mark.parametrize(
    ("wanted", "found"),
    [("order-1", "order-1"), ("1adc7e9e-5b0c", "1adc7e9e-5b0c-4a3e"), ("1adc7e9e-5b", "1adc7e9e-5b0c-4a3e")],
)
def test_omits_the_entries_and_crashes_of_other_tasks(
    read: Call, tmp_path: Path, wanted: str, found: str
) -> None:
    ids = "order-10", "order-1-b", "reorder-1", "order-1", "1adc7e9e-5b0c-4a3e"
    lines = {
        task_id: f"[2026-01-01 00:00:00,000: INFO/MainProcess] Task a[{task_id}] received" for task_id in ids
    }
    dump = 'Fatal Python error: Segmentation fault\n\n  File "other.py", line 1 in other\n'
    append(tmp_path / "a.log", "".join(f"{line}\n{dump}" for line in lines.values()))
    (log,) = read(task_id=wanted)["logs"]
    assert [entry["lines"] for entry in log["entries"]] == [[lines[found]]]


def test_json_log_times_are_utc(read: Call, tmp_path: Path) -> None:
    line = '{"time": "1970-01-01T00:01:00.500+00:00", "message": "Task a[7] received"}'
    append(tmp_path / "a.log", f"{line}\n")
    (log,) = read(task_id="a[7]")["logs"]
    assert log["entries"] == [{"time": 60.5, "lines": [line]}]


def test_reads_journal_after_cursor(tmp_path: Path, call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "clusterkit-a.service").write_text("X-ClusterkitSet=one\n", encoding="utf-8")
    commands = []
    answers = ["one\ntwo\n-- cursor: s=1;i=2\n", ""]

    def run(command: list[str], **_: Any) -> SimpleNamespace:
        commands.append(command)
        return SimpleNamespace(returncode=0, stdout=answers[len(commands) - 1], stderr="")

    monkeypatch.setattr(clusterkit_systemd, "subprocess", SimpleNamespace(run=run, DEVNULL=-3))
    monkeypatch.setattr(clusterkit_units, "UNITS", tmp_path)
    lines, cursors = only(call("service_logs", backend="systemd", lines=2))
    assert (lines, cursors) == (["one", "two"], {"a": "s=1;i=2"})
    # journalctl prints no cursor when there are no new entries.
    again = call("service_logs", backend="systemd", cursors=cursors)
    assert only(again) == ([], cursors)
    assert "--after-cursor=s=1;i=2" in commands[1]
    assert "--unit=clusterkit-a.service" in commands[1]
