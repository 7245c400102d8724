"""Move a queue's messages to a file and back. Each message is always in the queue, the file or both."""

import fcntl
import hashlib
import json
import math
import os
import re
import time
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Self
lazy from collections.abc import Callable
lazy from pathlib import Path

from clusterkit.ops.queues import files, shovel
from clusterkit.ops.queues.dead_letters import sole_reader
from clusterkit.ops.queues.files import Writer, writing
from clusterkit.ops.queues.transport import (
    Message,
    Publisher,
    Reader,
    check_destination,
    check_queue,
    connected,
    interruptible,
)
from clusterkit.ops.remote import session
from clusterkit.runtime.contract.actions import Outcome
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.queues import DELAY, DELAY_PREFIX
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError, WaitTimeoutError
from clusterkit.runtime.monitor.queues.dead_message import DeadLetter
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.monitor.queues.replay import OnTask, Report

#: The number of messages to sync to disk before acknowledging them.
_BATCH: Final = 500
#: Seconds without a delivery before checking whether the queue is empty.
_IDLE_TIMEOUT: Final = 1.0
#: Celery's internal queues, whose messages are meaningless in any other queue.
INTERNAL_QUEUES: Final = re.compile(r"celery_delayed_.*|celeryev.*|.*pidbox")
#: Stands for the delayed tasks of all queues. They share Celery's delay queues, where selecting some would
#: requeue the others, and count against their delivery limit.
DELAYED: Final = "celery.delayed"
#: A header only in the file: the Unix time at which a delayed task is due.
_DUE: Final = "clusterkit-due"


def dump(cluster: Cluster, queue: str, path: Path, report: Report) -> int:
    """Move all messages from ``queue`` to the new file ``path`` and return their number.

    Messages are synced to disk before they are acknowledged, so killing the command can leave up to 500
    messages in both the file and the queue. Workers that consume from the queue are not stopped.
    ``queue`` may be `DELAYED`.

    Raises:
        BadInputError: the queue does not exist or is internal to Celery, the file exists, or another command
            is reading the failed tasks or dead letters.
        InterruptedByUserError: Ctrl-C was pressed; the file is valid and has the messages moved so far.
        WaitTimeoutError: some delayed tasks cannot be read; the file is valid and has the others.
    """
    if _is_delayed(cluster, queue):
        return _dump_delayed(cluster, path, report)
    if INTERNAL_QUEUES.fullmatch(queue):
        raise BadInputError(
            f"cannot dump {queue!r}: it is an internal Celery queue whose messages are in transit",
            next_step=f"choose {DELAYED} for all delayed tasks, or one of the app's queues:"
            f" {cluster.command('status')} lists them",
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
        raise _interrupted(taken, path, queue)
    return taken


def _interrupted(taken: int, path: Path, queue: str) -> InterruptedByUserError:
    return InterruptedByUserError(
        f"interrupted: saved {taken} messages in {path}; the rest are still in queue {queue}",
        next_step="dump the rest to another file",
    )


def _is_delayed(cluster: Cluster, queue: str) -> bool:
    return queue == DELAYED and queue not in cluster.queues


def _dump_delayed(cluster: Cluster, path: Path, report: Report) -> int:
    broker = session.administrator(cluster)
    routes = shovel.routes(broker.declared()["bindings"])

    def with_time(level: int, message: Message) -> Message:
        now, key = time.time(), DELAY.sub("", message.routing_key, count=1)
        due = now + shovel.seconds_left(message, level, now)
        queue = key if key in cluster.queues else routes.get(key, key)
        return replace(message, headers=message.headers | {_DUE: due}, routing_key=queue)

    taken, left, deadline = 0, list[str](), time.monotonic() + shovel.STATS_TIMEOUT
    with Writer(path, cluster.name, DELAYED) as file, interruptible() as interrupted:
        while not interrupted():
            with connected(cluster) as connection:
                filled = [name for name in shovel.LEVELS if check_queue(connection, name)]
            for name in (name for name in filled if not interrupted()):
                # Only closing the connection requeues a message that arrived after the last read.
                with connected(cluster) as connection, Reader(connection, name, 2 * _BATCH) as reader:
                    taken += _drain(
                        reader, file, interrupted, report, partial(with_time, shovel.LEVELS[name])
                    )
                deadline = time.monotonic() + shovel.STATS_TIMEOUT
            if not filled:
                # A message in transit between two queues shows up only in the broker's counts.
                left = [
                    name
                    for name, queue in broker.queues().items()
                    if name.startswith(DELAY_PREFIX) and queue.messages
                ]
                if not left or time.monotonic() > deadline:
                    break
                report("waiting for the broker to update its message counts")
                time.sleep(_IDLE_TIMEOUT)
    if interrupted():
        raise _interrupted(taken, path, DELAYED)
    if left:
        raise WaitTimeoutError(
            f"saved {taken} delayed tasks in {path}, but cannot read the rest in {', '.join(left)}: another"
            " consumer holds them, or they are due and their queue is full or missing",
            next_step=f"check {cluster.command('status')}, then dump the rest to another file",
        )
    return taken


def _drain(
    reader: Reader,
    file: Writer,
    interrupted: Callable[[], bool],
    report: Report,
    convert: Callable[[Message], Message] = lambda message: message,
) -> int:
    taken, last = 0, None
    while not interrupted():
        message = reader.next(_IDLE_TIMEOUT)
        if message:
            file.add(convert(message))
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


def load(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    path: Path,
    queue: str,
    report: Report,
    *,
    force: bool = False,
    on_task: OnTask = lambda *_: None,
) -> Loaded:
    """Publish the messages in ``path``, with confirms, to ``queue`` (default: their original queue).

    A delayed task waits for the rest of its delay, and is queued at once if it is overdue. ``on_task`` is
    told of each failed task or dead letter that is restored.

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
    is_delayed, chosen, queue = _is_delayed(cluster, summary.queue), queue, queue or summary.queue
    if is_delayed:
        _check_delayed(
            cluster, {chosen} if chosen else {message.routing_key for message in files.messages(path)}
        )
    elif queue != summary.queue:  # dropped dead letters and failed tasks may return to their own queue
        check_destination(cluster, queue)
    is_dead = queue in {DEAD_LETTERS, NOTIFICATIONS}
    with connected(cluster) as connection:
        publisher = Publisher(connection, cluster)
        if not is_delayed:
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
                delay = max(math.ceil(copy.headers.pop(_DUE) - time.time()), 0) if is_delayed else 0
                target = message.routing_key if is_delayed and not chosen else queue
                publisher.move(copy, target, partial(progress.keep, number), delay=delay)
                if summary.queue in {FAILED, DEAD_LETTERS}:
                    on_task(DeadLetter.of(message).id, Outcome.DONE)
                report(f"{number} of {summary.messages} messages")
    return Loaded(queue, summary.messages - before, before, summary.complete)


def _check_delayed(cluster: Cluster, queues: set[str]) -> None:
    # The broker would accept such a task, but could not route it when it is due.
    if missing := sorted(queues - cluster.queues.keys()):
        raise BadInputError(
            f"nothing was loaded: the delayed tasks need queues that the cluster lacks: {', '.join(missing)}",
            next_step=f"add them to the inventory and run {cluster.command('up')}, or send all the"
            " tasks to one of its queues with --queue",
        )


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
        except ValueError, KeyError, AttributeError:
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
