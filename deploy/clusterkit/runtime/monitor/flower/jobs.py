"""Retries, drops or restores the messages of failed tasks in the background.

The history says which tasks are meant. Only a job reads the queues, to find the messages of those tasks.

AMQP cannot read part of a queue, and a read excludes other readers and counts as a delivery of each message.
A confirmation fixes its tasks in Flower's memory, since their ids may not fit in a form. It keeps the time at
which each failed message was sent, so a task that was retried meanwhile and has failed again stays.

A restore sends a dropped message to its task's queue, because Flower may not publish to the queues of
failures.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import socket
import threading
import time
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from amqp.exceptions import AMQPError
from kombu.exceptions import OperationalError

from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.contract.attempts import number
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.core.publish import connecting
from clusterkit.runtime.errors import ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.monitor.queues import dump_file
from clusterkit.runtime.monitor.queues.dead_message import DEAD, FAILURES, DeadLetter, Source
from clusterkit.runtime.monitor.queues.messages import Publisher, SoleReader, check_delivery_limit, declared
from clusterkit.runtime.monitor.queues.replay import Destination, Replayed, Results

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from celery import Celery
    from kombu import Connection

    from clusterkit.runtime.contract.cluster_file import ClusterFile
    from clusterkit.runtime.monitor.history.queries import Kept
    from clusterkit.runtime.monitor.queues.messages import Message, Reader
    from clusterkit.runtime.monitor.queues.replay import OnTask

logger = logging.getLogger(__name__)

_CONNECT_TIMEOUT: Final = 10.0  # seconds
#: Seconds by which the history may round the time at which a message was sent.
_ROUNDING: Final = 1e-5
#: The most ids or names in a job's entry of the audit log.
_LISTED: Final = 50
_acting: Final = threading.Lock()


class _File:
    """Stands in for the `Reader` of a restore. A file of dropped messages is never changed."""

    def remove(self, message: Message) -> None:
        """Keep the message."""


@dataclass(eq=False)
class Job:
    """A retry or drop of ``tasks``, which are keyed by id, and its progress."""

    is_retry: bool
    tasks: dict[str, Kept]
    state: Path = field(default_factory=Path.cwd)
    """Flower's state folder, which is its working directory."""
    subject: str = ""
    """Names the tasks in the job's message."""
    is_restore: bool = False
    """Whether this retry reads the files of dropped messages, and not the broker."""
    on_task: OnTask = lambda *_: None
    seen: set[str] = field(default_factory=set)
    removed: dict[str, str] = field(default_factory=dict)
    """The name of each task that was retried or dropped, by its id."""
    saved: list[Path] = field(default_factory=list)
    """The files with the dropped messages."""
    done: Replayed = field(default_factory=Replayed)
    warnings: list[str] = field(default_factory=list)
    error: ClusterkitError | None = None
    ended: float = 0.0

    @property
    def verb(self) -> str:
        """The action, as the audit log names it."""
        return "restore" if self.is_restore else "retry" if self.is_retry else "drop"

    def run(self, app: Celery, file: ClusterFile, query: Callable[[str], Any]) -> None:
        """Carry out this job after all earlier jobs. A message is removed once its copy is safe.

        ``file`` has the credentials of the user `retry`. ``query`` requests a path of RabbitMQ's HTTP API.
        """
        sources = {DEAD if task.is_dead else FAILURES for task in self.tasks.values()}
        try:
            with _acting, Results(file, self.warnings.append) as results:
                if self.is_restore:
                    self._restore(app, file, results)
                for source in () if self.is_restore else sources:
                    size = check_delivery_limit(query, file.vhost, source.queue)
                    self._read(source, size, app, file, results)
        except ClusterkitError as error:
            self.error = copy.copy(error)  # without the traceback, which would keep the messages in memory
        except Exception as error:
            logger.exception("cannot read a queue of failures")
            self.error = ClusterkitError(f"unexpected {type(error).__name__}", next_step="see Flower's log")
        self.ended = time.time()

    def _read(
        self, source: Source, size: int | None, app: Celery, file: ClusterFile, results: Results
    ) -> None:
        with (
            connected(app, file) as connection,
            connected(app, file) as publishing,
            SoleReader(connection, source.queue, size) as reader,
        ):
            if not self.is_retry:
                self._drop(reader, source, file)
                return
            self._replay(self._selected(reader.messages(reader.ready)), reader, publishing, file, results)

    def _restore(self, app: Celery, file: ClusterFile, results: Results) -> None:
        def letters() -> Iterator[DeadLetter]:
            found: set[str] = set()
            for path in sorted((self.state / dump_file.DROPPED).glob("*.jsonl"), reverse=True):
                for dead in self._selected(dump_file.messages(path)) if len(found) < len(self.tasks) else ():
                    if dead.id not in found:
                        found.add(dead.id)
                        yield dead

        with connected(app, file) as publishing:
            self._replay(letters(), cast("Reader", _File()), publishing, file, results)

    def _replay(
        self,
        letters: Iterable[DeadLetter],
        reader: Reader,
        connection: Connection,
        file: ClusterFile,
        results: Results,
    ) -> None:
        publisher = Publisher(connection, file)
        destination = Destination(results.deployed_tasks(), file.queues)
        results.replay(letters, destination, publisher, reader, self.done, self._note)

    def _drop(self, reader: Reader, source: Source, file: ClusterFile) -> None:
        """Move the selected messages to a new file."""
        selected = (dead.message for dead in self._selected(reader.messages(reader.ready)))
        if first := next(selected, None):
            path = dump_file.new_drop(self.state)
            with dump_file.Writer(path, file.cluster, source.queue) as writer:
                self.saved.append(path)
                for dead in map(DeadLetter.of, dump_file.drop(chain([first], selected), reader, writer)):
                    self._note(dead, Outcome.DONE)

    def _note(self, dead: DeadLetter, outcome: Outcome) -> None:
        if outcome is not Outcome.REFUSED:
            self.removed[dead.id] = dead.task
        self.seen.add(dead.id)
        self.on_task(dead.id, outcome)

    def _selected(self, messages: Iterable[Message]) -> Iterator[DeadLetter]:
        for message in messages:
            if not threading.main_thread().is_alive():  # Flower waits for this thread
                raise ClusterkitError("Flower is stopping")
            # Parsing takes most of a read's time. Only message protocol 1 has the id in the body.
            if isinstance(task_id := message.headers.get("id"), str) and task_id not in self.tasks:
                continue
            if self._is_confirmed(dead := DeadLetter.of(message)):
                yield dead

    def _is_confirmed(self, dead: DeadLetter) -> bool:
        """Return whether ``dead`` is one of the tasks, and not the failure of a later retry."""
        if dead.id not in self.tasks:
            return False
        confirmed, sent = self.tasks[dead.id].sent, number(dead.message.headers.get(SENT))
        if not confirmed or not sent:
            return True
        # A file also has the messages of earlier drops, which may have been restored since.
        return abs(sent - confirmed) <= _ROUNDING if self.is_restore else sent <= confirmed + _ROUNDING

    def summary(self) -> str:
        """Return a sentence about the progress. Any thread may call this."""
        seen = len(self.seen)
        sent = min(sum(dict(self.done.queues).values()), seen)  # a task can have two messages
        done = f"Retried {sent:,}" if self.is_retry else f"Dropped {seen:,}"
        done = f"Restored {sent:,}" if self.is_restore else done
        return f"{done} of {len(self.tasks):,}: {self.subject}."

    def result(self) -> Result:
        """Return the result of a job that has ended."""
        if self.error and not self.seen:
            failure = Result.of_error(self.error)
            return failure._replace(message=f"{self.summary()} {failure.message}")
        missing = 0 if self.error else len(self.tasks) - len(self.seen)
        outcome, message, _ = self.done.result(self.summary(), 0 if self.is_restore else missing)
        if self.is_restore and missing:
            outcome = Outcome.PARTLY if self.done.number else Outcome.REFUSED
            message += (
                f" {missing:,} were not dropped on this monitor. The drop's audit entry names their file, for"
                " clusterkit queue load."
            )
        if self.seen and not self.is_retry:
            outcome = Outcome.of_parts([outcome, Outcome.DONE])
        host = socket.gethostname()
        texts = [
            message,
            *(f"Saved in {path} on {host}; clusterkit queue load restores them." for path in self.saved),
        ]
        texts += [f"Warning: {warning.removesuffix('.')}." for warning in self.warnings]
        if self.error:
            outcome = Outcome.INTERRUPTED
            texts += ["The rest are still kept.", Result.of_error(self.error).message]
        names = sorted(set(self.removed.values()))[:_LISTED]
        affected = f"count={len(self.removed)}", *(self.removed if len(self.removed) <= _LISTED else names)
        return Result(outcome, " ".join(texts), (*affected, *(f"saved={path}" for path in self.saved)))


def lengths(app: Celery, file: ClusterFile) -> tuple[int, int] | None:
    """Return the numbers of failed tasks and dead letters in the broker, without reading any.

    Return None while a queue has a reader, because the broker does not count the messages that it holds.
    """
    with connected(app, file) as connection:
        failed, dead = (declared(connection, source.queue) for source in (FAILURES, DEAD))
        connection.close()  # or the broker logs a warning for each view
    return (
        None if failed.consumer_count or dead.consumer_count else (failed.message_count, dead.message_count)
    )


@contextlib.contextmanager
def connected(app: Celery, file: ClusterFile) -> Iterator[Connection]:
    """Connect to the broker as the user of ``file``. Raise `ClusterUnreachableError` for its errors."""
    connection = app.connection_for_write(file.broker_url, heartbeat=0)
    try:
        connecting.connect(connection, _CONNECT_TIMEOUT)
        yield connection
    except (OSError, AMQPError, OperationalError) as error:
        raise ClusterUnreachableError(
            f"the broker is not responding, or denied access: {error!r}",
            next_step="check clusterkit status; clusterkit up restores Flower's permissions",
        ) from error
    finally:
        connection.collect()  # requeues the messages that were read
