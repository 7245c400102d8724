"""What a command has written is still there after a power cut. Each test discards the unflushed data."""

from __future__ import annotations

import base64
import hashlib
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from clusterkit.ops.build import wheels
from clusterkit.ops.queues import files
from clusterkit.ops.queues.transport import Message
from clusterkit.ops.state.credentials import vault
from clusterkit.ops.state.sharing.host_agent import Agent
from clusterkit.runtime.monitor.history.writer import Writer
from tests.support.inputs import task_events
from tests.support.servers import cutdisk


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[cutdisk.Disk]:
    with cutdisk.mounted(tmp_path) as mounted:
        yield mounted


def test_the_disk_returns_although_another_mount_namespace_holds_it(disk):
    vault.write_private(disk.path / "kept", b"flushed")
    command = ["unshare", "--mount", "sh", "-c", "echo holding; read line"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"holding\n"
        disk.cut()
        assert (disk.path / "kept").read_bytes() == b"flushed"


def test_a_secret_file_survives(disk: cutdisk.Disk) -> None:
    path = disk.path / "new/folder/vault.yml"
    for content in (b"first", b"second"):
        with vault.locked(path.parent):
            vault.write_private(path, content)
        disk.cut()
        assert path.read_bytes() == content


def test_a_cached_folder_is_complete_or_missing(disk: cutdisk.Disk) -> None:
    def create(folder: Path) -> None:
        folder.mkdir()
        (folder / "one.whl").write_text("wheel")

    wheels.cached_folder(disk.path / "wheels", create)
    vault.write_private(disk.path / "other", b"")  # commits the rename
    disk.cut()
    assert (disk.path / "wheels/one.whl").read_text() == "wheel"


def test_a_dump_survives(disk: cutdisk.Disk) -> None:
    path = disk.path / "dumps/cpu"
    with files.Writer(path, "lab", "cpu") as writer:
        writer.add(Message(b"body", {}, {}))
    disk.cut()
    assert base64.b64encode(b"body") in path.read_bytes()


def test_the_shared_state_survives_with_its_release(disk: cutdisk.Disk) -> None:
    agent = Agent(disk.path, "lab", "/opt/clusterkit")
    assert agent.lock("{}", 0)
    agent.write("first")
    chunk = base64.b64encode(b"release").decode()
    agent.put(chunk)
    agent.write("second")
    agent.append(["a command"])
    agent.unlock()
    disk.cut()
    stored = agent.read([])
    assert (stored["state"], stored["audit"]) == ("second", ["a command"])
    assert agent.get(hashlib.sha256(b"release").hexdigest()) == chunk


def test_the_history_keeps_each_committed_event(disk: cutdisk.Disk) -> None:
    path = disk.path / "history"
    writer = Writer(path)
    with writer.database:
        writer.record(task_events.run("one", time.time()))
    disk.cut(then=writer.database.close)
    with closing(Writer(path).database) as database:
        assert database.execute("SELECT count(*) FROM tasks").fetchall() == [(1,)]
