"""Flower's in-memory list of a queue of failures, and the bulk actions on it (docs/decisions/0036).

The list only advises. An action reads the queue itself, and finds its messages by `DeadLetter.key`.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import sys
import threading
import time
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from amqp.exceptions import AMQPError
from kombu.exceptions import OperationalError
from redis.exceptions import RedisError

from clusterkit.runtime.contract.store_keys import READERS
from clusterkit.runtime.core.publish import connecting
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import BadInputError, ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.monitor.queues.dead_message import DEAD, FAILURES, DeadLetter, Source
from clusterkit.runtime.monitor.queues.messages import MAX_PREFETCH, Publisher, SoleReader, declared
from clusterkit.runtime.monitor.queues.replay import Destination, Replayed, Results, announce, with_reasons

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery import Celery
    from kombu import Connection

    from clusterkit.runtime.contract.cluster_file import ClusterFile

logger = logging.getLogger(__name__)

_CONNECT_TIMEOUT, _STORE_TIMEOUT = 10.0, 2.0  # seconds
#: Seconds after the last view until a list's memory is freed, and until a finished job is no longer shown.
KEEP: Final = 600.0
#: Bytes of distinct text in a list. A typical failure has 1 to 2 KB, and the largest about 20 KB.
_MAX_TEXT: Final = 128 * 2**20
#: The number of messages between checks for a waiting command. A view waits for the read of so few.
_FEW: Final = 500
#: A list that shows no sign of a change is reused for this multiple of the time that it took to read.
_REUSE: Final = 10


class Listing(NamedTuple):
    """Summaries of a queue's messages, oldest first, or None before the first read, and a note on age."""

    messages: list[DeadLetter] | None
    note: str


@dataclass
class Job:
    """A confirmed retry or deletion of the messages with ``keys``, and its progress."""

    is_retry: bool
    keys: frozenset[str]
    seen: set[str] = field(default_factory=set)
    removed: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The id and the task name of each message that was retried or deleted, by its key."""
    done: Replayed = field(default_factory=Replayed)
    warnings: list[str] = field(default_factory=list)
    error: ClusterkitError | None = None
    ended: float = 0.0


class Index:
    """The list of ``source``. Its methods block, and take the credentials ``file`` of the user `retry`."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.jobs: list[Job] = []
        self.messages: list[DeadLetter] | None = None
        #: The queue's length when it last had no reader. The broker does not count what a reader holds.
        self.length: int | None = None
        self._token: bytes | None = None
        self._read_at = self._cost = 0.0
        self._warnings: list[str] = []
        self._error: ClusterkitError | None = None
        self._reading, self._expiry = threading.Thread(), threading.Timer(KEEP, self._forget)
        self._lock, self._acting = threading.Lock(), threading.Lock()

    def count(self, app: Celery, file: ClusterFile) -> bool:
        """Update `length`. Return False if that is impossible, because the queue has a reader."""
        with _connected(app, file) as connection:
            found = declared(connection, self.source.queue)
            connection.close()  # or the broker logs a warning for each view
        if not found.consumer_count:
            self.length = found.message_count
        return not found.consumer_count

    def look(self, app: Celery, file: ClusterFile, wait: float = 0) -> Listing:
        """Return the list. If it may be outdated, start to read the queue, and wait up to ``wait`` seconds.

        Raises:
            ClusterkitError: the broker is unreachable, the queue is too large, or the last read failed.
        """
        is_free, token = self.count(app, file), self._last_reader(file)
        length = self.length or 0
        if length > MAX_PREFETCH:  # a partial read would miss the newest, and reorder the queue
            raise self._too_large(f"{length:,} {self.source.noun}s; it can read {MAX_PREFETCH:,}")
        with self._lock:
            self._expiry.cancel()
            self._expiry = threading.Timer(KEEP, self._forget)
            self._expiry.daemon = True
            self._expiry.start()
            before, age = self.messages, time.time() - self._read_at
            has_changed = before is None or (length, token) != (len(before), self._token)
            # After a change, rest as long as the last read took, so that views cannot keep Flower busy.
            is_due = wait or length <= _FEW or age > self._cost * (2 if has_changed else _REUSE)
            if is_free and is_due and not self._reading.is_alive():
                self._reading = threading.Thread(target=self._read, args=(app, file), daemon=True)
                self._reading.start()
            is_reading = self._reading.is_alive()
        if is_reading:
            self._reading.join(wait or float(length <= _FEW))
        if self._error:
            raise copy.copy(self._error)
        note = f"Read from the queue {time.time() - self._read_at:.0f} s ago."
        if self.messages is None:
            note = (
                "Reading the queue…" if is_free or is_reading else "Waiting for the queue, which is in use…"
            )
        elif self.messages is before and (has_changed or is_reading or not is_free):
            note += " This list may be out of date; reload the page shortly."
        return Listing(self.messages, " ".join([note, *self._warnings]))

    def _forget(self) -> None:
        self.messages, self._error, self._read_at = None, None, 0.0

    def _too_large(self, what: str) -> ClusterkitError:
        advice = f"use clusterkit {self.source.command('list')}, and the other commands of that group"
        return ClusterkitError(f"this page cannot list {what}", next_step=advice)

    def _last_reader(self, file: ClusterFile) -> Any:
        """Return the value that `announce` last stored, or None if the result store is unreachable."""
        with (
            contextlib.suppress(RedisError),
            store_client(file, retry_for=0, timeout=_STORE_TIMEOUT) as store,
        ):
            return store.get(READERS + self.source.queue) or b""
        return None

    def _read(self, app: Celery, file: ClusterFile) -> None:
        texts: dict[str, str] = {}
        size, messages, warnings = 0, list[DeadLetter](), list[str]()

        def shared(text: str) -> str:
            nonlocal size
            size += 0 if text in texts else sys.getsizeof(text)
            if size > _MAX_TEXT:
                raise self._too_large(f"over {_MAX_TEXT // 2**20} MiB of errors and arguments")
            return texts.setdefault(text, text)

        try:
            with (
                _connected(app, file) as connection,
                # A command has the queue, or wants it. After an OSError, the reader closes at once.
                contextlib.suppress(BadInputError, InterruptedError),
                SoleReader(connection, self.source.queue) as reader,
            ):
                started, token = time.time(), self._last_reader(file)
                found = (DeadLetter.of(message).summary(shared) for message in reader.messages(reader.ready))
                for dead in with_reasons(app.conf.clusterkit_cluster_file, found, warnings.append):
                    messages.append(dead)
                    is_check = token is not None and len(messages) % _FEW == 0
                    if is_check and self._last_reader(file) not in {token, None}:
                        raise InterruptedError  # noqa: TRY301 - suppressed above
                self._token, self._warnings, self.length = token, warnings, reader.ready
                self._read_at, self._cost, self.messages = started, time.time() - started, messages
            self._error = None
        except Exception as error:  # noqa: BLE001 - the next view shows it
            self._error = _reported(error)

    def run(self, app: Celery, file: ClusterFile, job: Job) -> None:
        """Carry out ``job`` after all earlier jobs. A message is removed once its copy is confirmed."""
        queue = self.source.queue
        try:
            with (
                self._acting,
                Results(file, job.warnings.append) as results,
                _connected(app, file) as connection,
                _connected(app, file) as publishing,
                SoleReader(connection, queue, partial(announce, file, queue)) as reader,
            ):
                publisher = Publisher(publishing, file)
                for dead in map(DeadLetter.of, reader.messages(reader.ready)):
                    if not threading.main_thread().is_alive():
                        break  # Flower is stopping, and waits for this thread
                    if (key := dead.key) not in job.keys:
                        continue
                    # Flower does not know the release's tasks. A worker dead-letters an unknown one.
                    destination = Destination({dead.task}, file.queues)
                    if not job.is_retry:
                        reader.remove(dead.message)
                    if not job.is_retry or results.replay(dead, destination, publisher, reader, job.done):
                        job.removed[key] = dead.name, dead.task
                    job.seen.add(key)
        except Exception as error:  # noqa: BLE001 - the page shows it
            job.error = _reported(error)
        if self.messages:
            self.messages = [message for message in self.messages if message.key not in job.removed]
        job.ended = time.time()


def _reported(error: Exception) -> ClusterkitError:
    if isinstance(error, ClusterkitError):
        return copy.copy(error)  # without the traceback, which would keep the messages in memory
    logger.error("cannot read a queue of failures", exc_info=error)
    return ClusterkitError(f"unexpected {type(error).__name__}", next_step="see Flower's log")


@contextlib.contextmanager
def _connected(app: Celery, file: ClusterFile) -> Iterator[Connection]:
    connection = app.connection_for_write(file.broker_url, heartbeat=0)
    try:
        connecting.connect(connection, _CONNECT_TIMEOUT)
        yield connection
    except (OSError, AMQPError, OperationalError) as error:
        raise ClusterUnreachableError(
            f"the broker is not responding, or denied access: {error!r}",
            next_step="check clusterkit cluster status; clusterkit cluster up restores Flower's permissions",
        ) from error
    finally:
        connection.collect()  # requeues the messages that were read


INDEXES: Final = {source: Index(source) for source in (FAILURES, DEAD)}
