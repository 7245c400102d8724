"""Loading a dump: resuming, locking and truncated files."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from clusterkit.ops.queues import dump, files
from clusterkit.ops.queues.dump import _Progress
from clusterkit.ops.queues.transport import Message
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.errors import BadInputError, NoClusterError
from tests.unit.ops.conftest import Inventory


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "dump"
    with files.Writer(path, "lab", "cpu") as writer:
        writer.add(Message(b"", {}, {}))
    return path


def truncate(path: Path) -> None:
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:-1]))


def test_resumes_a_load(file: Path) -> None:
    with _Progress(file, "lab", "cpu") as progress:
        assert progress.confirmed == 0
        progress.keep(7)
    with _Progress(file, "lab", "cpu") as progress:
        assert progress.confirmed == 7


@pytest.mark.parametrize(("cluster", "queue"), [("prod", "cpu"), ("lab", "io")])
def test_rejects_the_progress_of_another_cluster_or_queue(cluster: str, queue: str, file: Path) -> None:
    with _Progress(file, "lab", "cpu") as progress:
        progress.keep(7)
    with pytest.raises(BadInputError, match="another cluster or queue"), _Progress(file, cluster, queue):
        pass


def test_rejects_a_concurrent_load(file: Path) -> None:
    with (
        _Progress(file, "lab", "cpu"),
        pytest.raises(BadInputError, match=f"another command is loading {file}"),
        _Progress(file, "lab", "cpu"),
    ):
        pass
    with _Progress(file, "lab", "cpu"):
        pass


def test_rejects_a_truncated_file_before_connecting(file: Path, inventory: Inventory) -> None:
    truncate(file)
    cluster = inventory.load()
    with pytest.raises(BadInputError, match=r"is truncated.* in queue cpu of cluster 'lab'"):
        dump.load(cluster, file, "io", print)
    with pytest.raises(NoClusterError):
        dump.load(cluster, file, "io", print, force=True)


def test_rejects_an_internal_queue_that_the_file_did_not_come_from(file: Path, inventory: Inventory) -> None:
    with pytest.raises(BadInputError, match="it is internal"):
        dump.load(inventory.load(), file, "celery.failed", print)


@pytest.mark.parametrize(("queue", "kept"), [(DEAD_LETTERS, True), (NOTIFICATIONS, True), ("cpu", False)])
def test_keeps_x_death_only_for_dead_letters_and_notifications(
    queue: str, kept: bool, inventory: Inventory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    publisher = MagicMock()
    monkeypatch.setattr(dump, "connected", MagicMock())
    monkeypatch.setattr(dump, "check_queue", lambda *_: None)
    monkeypatch.setattr(dump, "Publisher", lambda *_: publisher)
    with files.Writer(tmp_path / "dump", "lab", queue) as writer:
        writer.add(Message(b"", {}, {"x-death": [{"queue": "cpu"}]}))
    dump.load(inventory.load(), tmp_path / "dump", "", print)
    message, *_ = publisher.move.call_args.args
    assert ("x-death" in message.headers) == kept
