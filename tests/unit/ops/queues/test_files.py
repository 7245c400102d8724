"""Dump files round-trip exactly, detect corruption, and stay readable when truncated."""

from __future__ import annotations

import subprocess
import sys
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import pytest

from clusterkit.ops.queues import files
from clusterkit.ops.queues.transport import Message
from clusterkit.runtime.errors import BadInputError

pytestmark = pytest.mark.component
MESSAGE = Message(
    b"\x00\xffbody",
    {"content_type": "application/json", "priority": 0, "timestamp": 12},
    {
        "x-death": [{"time": datetime(2026, 1, 2), "count": 1}],  # noqa: DTZ001 - as py-amqp gives it
        "raw": b"\xff",
        "table": {"$bytes": "no such thing", "plain": None},
        "amount": Decimal("1.50"),
        "list": [1, 2.5, True, "text"],
    },
    "celery",
    "cpu",
)


def write(path: Path, *messages: Message) -> Path:
    with files.Writer(path, "test", "cpu") as file:
        for message in messages:
            file.add(message)
    return path


def test_round_trips_a_message(tmp_path: Path) -> None:
    path = write(tmp_path / "dump", MESSAGE, MESSAGE)
    assert list(files.messages(path)) == [MESSAGE, MESSAGE]
    assert files.check(path) == files.Summary("test", "cpu", 2, complete=True)
    assert path.stat().st_mode & 0o777 == 0o600


def test_does_not_overwrite_a_file(tmp_path: Path) -> None:
    path = write(tmp_path / "dump", MESSAGE)
    with pytest.raises(BadInputError, match="already exists"):
        write(path)
    assert files.check(path).messages == 1


def test_reads_the_complete_lines_of_a_truncated_file(tmp_path: Path) -> None:
    path = write(tmp_path / "dump", MESSAGE, MESSAGE)
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:2]) + lines[2][:20])
    assert files.check(path) == files.Summary("test", "cpu", 1, complete=False)
    assert list(files.messages(path)) == [MESSAGE]


@pytest.mark.parametrize("line", [0, 1, 2, 3])
def test_detects_a_changed_byte_in_any_line(line: int, tmp_path: Path) -> None:
    path = write(tmp_path / "dump", MESSAGE, MESSAGE)
    lines = path.read_bytes().splitlines(keepends=True)
    lines[line] = lines[line].replace(b"a", b"b", 1)
    path.write_bytes(b"".join(lines))
    with pytest.raises(BadInputError, match=f"line {line + 1}"):
        files.check(path)


def test_detects_a_missing_line(tmp_path: Path) -> None:
    path = write(tmp_path / "dump", MESSAGE, MESSAGE)
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join([lines[0], lines[1], lines[3]]))
    with pytest.raises(BadInputError, match="expected 2 messages, found 1"):
        files.check(path)


@pytest.mark.parametrize("content", [b"", b"text\n", b"{}\n", b"[1]\n", b"\xff\xfe\n"])
def test_rejects_other_files(content: bytes, tmp_path: Path) -> None:
    path = tmp_path / "other"
    path.write_bytes(content)
    with pytest.raises(BadInputError, match=r"not a message dump|not a valid line"):
        files.check(path)


#: Writes messages with a file size limit of 4 kB, to simulate a full disk.
_FULL = """
import resource, sys
from pathlib import Path
from clusterkit.ops.queues.transport import Message
from clusterkit.ops.queues.files import Writer
from clusterkit.runtime.errors import BadInputError
resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096))
try:
    with Writer(Path(sys.argv[1]), "test", "cpu") as file:
        for _ in range(int(sys.argv[2])):
            file.add(Message(bytes(1000), {}, {}))
except BadInputError as error:
    print(error)
"""


@pytest.mark.parametrize("messages", [3, 100])
def test_reports_a_full_disk_on_write_and_on_close(messages: int, tmp_path: Path) -> None:
    path = tmp_path / "dump"
    done = subprocess.run(
        [sys.executable, "-c", _FULL, str(path), str(messages)], capture_output=True, text=True, check=False
    )
    assert done.stdout == f"cannot write {path}: File too large\n", done.stderr
    assert files.check(path).messages == 2
    assert not files.check(path).complete


def test_strips_broker_headers_before_republishing() -> None:
    message = Message(
        b"",
        {"user_id": "worker", "priority": 1},
        {"x-delivery-count": 3, "x-death": [{}], "x-first-death-queue": "cpu", "mine": 1},
    )
    assert message.without_deaths().headers == {"x-delivery-count": 3, "mine": 1}
    assert message.to_publish().properties == {
        "application_headers": {"x-death": [{}], "x-first-death-queue": "cpu", "mine": 1},
        "priority": 1,
    }
