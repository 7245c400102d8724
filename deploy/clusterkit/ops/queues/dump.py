"""Move a queue's messages to a file and back. Each message is always in the queue, the file or both."""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, Self

from clusterkit.ops.queues import files
from clusterkit.ops.queues.dead_letters import sole_reader
from clusterkit.ops.queues.files import Writer, writing
from clusterkit.ops.queues.transport import (
    Publisher,
    Reader,
    check_destination,
    check_queue,
    connected,
    interruptible,
)
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.queues.transport import Message
    from clusterkit.runtime._queues.replay import Report

#: The number of messages to sync to disk before acknowledging them.
_BATCH: Final = 500
#: Seconds without a delivery before checking whether the queue is empty.
_IDLE_TIMEOUT: Final = 1.0
#: Celery's internal queues, whose messages are meaningless in any other queue.
INTERNAL_QUEUES: Final = re.compile(r"celery_delayed_.*|celeryev.*|.*pidbox")


def dump(cluster: Cluster, queue: str, path: Path, report: Report) -> int:
    """Move all messages from ``queue`` to the new file ``path`` and return their number.

    Messages are synced to disk before they are acknowledged, so killing the command can leave up to 500
    messages in both the file and the queue. Workers that consume from the queue are not stopped.

    Raises:
        BadInputError: the queue does not exist or is internal to Celery, the file exists, or another command
            is reading the failed tasks or dead letters.
        InterruptedByUserError: Ctrl-C was pressed; the file is valid and has the messages moved so far.
    """
    if INTERNAL_QUEUES.fullmatch(queue):
        raise BadInputError(
            f"cannot dump {queue!r}: it is an internal Celery queue whose messages are in transit",
            next_step=f"choose one of the app's queues: {cluster.command('cluster status')} lists them",
        )
    with connected(cluster) as connection:
        check_queue(connection, queue)
        # Flower holds all the messages of these queues while it lists them, so the queue would seem empty.
        is_listed = queue in {FAILED, DEAD_LETTERS}
        reader = (
            sole_reader(cluster, connection, queue) if is_listed else Reader(connection, queue, 2 * _BATCH)
        )
        # Create the file first: requeueing a message counts against its delivery limit.
        with Writer(path, cluster.name, queue) as file, reader, interruptible() as interrupted:
            taken = _drain(reader, file, interrupted, report)
    if interrupted():
        raise InterruptedByUserError(
            f"interrupted: saved {taken} messages in {path}; the rest are still in queue {queue}",
            next_step="dump the rest to another file",
        )
    return taken


def _drain(reader: Reader, file: Writer, interrupted: Callable[[], bool], report: Report) -> int:
    taken, last = 0, None
    while not interrupted():
        message = reader.next(_IDLE_TIMEOUT)
        if message:
            file.add(message)
            taken, last = taken + 1, message
        if last and (message is None or taken % _BATCH == 0):
            _settle(reader, file, last)
            last = None
            report(f"{taken} messages, {reader.left()} left")
        if message is None and not reader.left():
            break
    if last:
        _settle(reader, file, last)
    return taken


def _settle(reader: Reader, file: Writer, last: Message) -> None:
    file.sync()
    reader.remove(last, all_before=True)


@dataclass(frozen=True)
class Loaded:
    """The number of messages loaded into ``queue`` by this run (``now``) and by earlier runs (``before``)."""

    queue: str
    now: int
    before: int
    complete: bool
    """Whether the dump had finished. If not, the file's last messages may also be in the original queue."""


def load(cluster: Cluster, path: Path, queue: str, report: Report, *, force: bool = False) -> Loaded:
    """Publish the messages in ``path``, with confirms, to ``queue`` (default: their original queue).

    Progress is saved next to the file, so a rerun resumes. Killing the command can duplicate one message. A
    power failure can duplicate the messages that were published just before the failure.

    Raises:
        BadInputError: the queue does not exist, or the file is corrupt, already loaded or being loaded.
            Also raised if the file is truncated and ``force`` is not set, or if ``queue`` is an internal
            queue other than the one that the file was dumped from.
        PublishTimeoutError: the queue is full, or the broker is blocking publishers.
        InterruptedByUserError: Ctrl-C was pressed; some messages have not been loaded yet.
    """
    report("checking the file")
    summary = files.check(path)
    if not (summary.complete or force):
        raise BadInputError(
            f"{path} is truncated because the command that wrote it was killed; its last messages may also"
            f" still be in queue {summary.queue} of cluster {summary.cluster!r}",
            next_step="if it is safe for those tasks to run twice, repeat this command with --force",
        )
    queue = queue or summary.queue
    if queue != summary.queue:  # dropped dead letters and failed tasks may return to their own queue
        check_destination(cluster, queue)
    is_dead = queue in {DEAD_LETTERS, NOTIFICATIONS}
    with connected(cluster) as connection:
        publisher = Publisher(connection, cluster)
        check_queue(connection, queue)
        with _Progress(path, cluster.name, queue) as progress, interruptible() as interrupted:
            before = progress.confirmed
            if summary.messages and before >= summary.messages:
                raise BadInputError(
                    f"all {before} messages in {path} were already loaded into {queue}",
                    next_step=f"delete {progress.path} to load them again",
                )
            for number, message in enumerate(files.messages(path), 1):
                if number <= before:
                    continue
                if interrupted():
                    raise InterruptedByUserError(
                        f"interrupted: loaded {number - 1} of {summary.messages} messages from {path}"
                        f" into queue {queue}",
                        next_step="run the same command to resume",
                    )
                copy = message if is_dead else message.without_deaths()
                publisher.move(copy, queue, partial(progress.keep, number))
                report(f"{number} of {summary.messages} messages")
    return Loaded(queue, summary.messages - before, before, summary.complete)


class _Progress:
    """The number of messages loaded so far, saved in `FILE.loaded` after each message.

    An flock on that file keeps a concurrent load from publishing everything twice.
    """

    def __init__(self, path: Path, cluster: str, queue: str) -> None:
        self._file = path
        self._identity = {"cluster": cluster, "queue": queue, "file": _file_id(path)}
        self.path = path.with_name(f"{path.name}.loaded")
        self.confirmed = 0
        self._synced = 0.0

    def __enter__(self) -> Self:
        with writing(self.path):
            self._handle = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                self._lock()
                self.confirmed = self._read()
            except BaseException:
                os.close(self._handle)
                raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            with writing(self.path):
                os.fsync(self._handle)
        finally:
            os.close(self._handle)

    def _lock(self) -> None:
        try:
            fcntl.flock(self._handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BadInputError(
                f"another command is loading {self._file}", next_step="wait for that command to finish"
            ) from None

    def _read(self) -> int:
        text = os.pread(self._handle, 10_000, 0)
        if not text:
            return 0
        try:
            saved = json.loads(text)
            confirmed = int(saved.pop("confirmed"))
        except (ValueError, KeyError, AttributeError):
            saved, confirmed = None, 0
        if saved != self._identity:
            raise BadInputError(
                f"cannot load {self._file}: an earlier load saved its position in {self.path}, but that file"
                " is damaged, or is for a different dump, or for another cluster or queue",
                next_step="to resume the earlier load, use the same cluster and queue as before;"
                f" to start again from the first message, delete {self.path}",
            )
        return confirmed

    def keep(self, confirmed: int) -> None:
        # A fixed width lets a single write replace the line.
        line = json.dumps({**self._identity, "confirmed": f"{confirmed:12}"}) + "\n"
        with writing(self.path):
            os.pwrite(self._handle, line.encode(), 0)
            if time.monotonic() - self._synced >= 1:
                os.fsync(self._handle)
                self._synced = time.monotonic()


def _file_id(path: Path) -> str:
    """Return an id for a dump file: the digest of its first line, which contains the creation time."""
    with path.open("rb") as file:
        return hashlib.sha256(file.readline()).hexdigest()
