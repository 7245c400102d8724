"""Moves events from RabbitMQ into the history. A message is acknowledged after its events are committed.

The recorder is a thread of Flower. A service of its own would need another process on every kind of cluster.
"""

from __future__ import annotations

import contextlib
import json
import logging
import shutil
import sqlite3
import threading
import time
import zlib
from array import array
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import kombu
from redis.exceptions import RedisError

from clusterkit.runtime.contract.formats import NewerFormatError
from clusterkit.runtime.monitor.history import migrations, schema
from clusterkit.runtime.monitor.history.inbox import EVENTS, PREFETCH, TIMEOUT, Inbox
from clusterkit.runtime.monitor.history.period import PeriodWatch
from clusterkit.runtime.monitor.history.pruning import Pruner
from clusterkit.runtime.monitor.history.queries import MAX_LAG, Coverage, History, HistoryError
from clusterkit.runtime.monitor.history.review import Cluster, Review
from clusterkit.runtime.monitor.history.writer import Event, Writer

logger = logging.getLogger(__name__)

_MIB: Final = 2**20
#: Seconds between polls. The more events of a task share a transaction, the less CPU time they cost.
_INTERVAL: Final = 1.0
#: Seconds in which a worker's event reaches the broker (twice its `FLUSH_DELAY`), and then the history.
_IN_TRANSIT, _PATIENCE = 0.1, 0.5
#: Seconds to wait after an error.
_RETRY_DELAY: Final = 3.0
#: Seconds between the writes of `progress.until`.
_PROGRESS_INTERVAL: Final = 3
#: Seconds between reviews.
_REVIEW_INTERVAL: Final = 5
#: Seconds of lag that are a problem. A burst of tasks causes less.
_FAR_BEHIND: Final = 300
#: Bytes of messages after which a transaction ends.
_TRANSACTION: Final = _MIB
#: The lowest `history_max_mib`, in bytes. The history may use this much even on a nearly full disk.
_SMALLEST: Final = 32 * _MIB
#: The default size is this share of the disk, within these bytes. 16 GiB hold a week at 100 tasks a second.
_DISK_SHARE: Final = 1 / 8
_DEFAULT_SIZES: Final = (2_048 * _MIB, 16_384 * _MIB)
#: The suffix of a file that says why the history was set aside, until the new history has that gap.
_REPLACED: Final = ".replaced"


class Recorder(threading.Thread):
    """Records the events of ``broker`` in the file ``path``, and starts again after any error.

    ``days``, ``max_mib`` and ``arguments`` are the inventory's keys `history_*`. The file shrinks to leave
    up to ``reserve_mib`` of its disk free, because a broker on a full disk blocks publishers.
    """

    def __init__(  # noqa: PLR0913
        self,
        broker: kombu.Connection,
        path: Path,
        *,
        days: int,
        max_mib: int | None,
        reserve_mib: int,
        arguments: bool,
        silent_queues: Collection[str] = (),
    ) -> None:
        super().__init__(name="recorder", daemon=True)
        self.stopping = threading.Event()
        #: Once this is set, the history is compared with it (`Review`).
        self.cluster: Cluster | None = None
        self._broker = broker
        self._path = path.absolute()
        self._old = self._path.with_suffix(f".old{path.suffix}")
        #: The files that may have an older history. Each is deleted when it is converted, or has expired.
        self._former = (self._path.with_name(migrations.FILE), self._old)
        self._seconds = days * 24 * schema.HOUR
        self._max_bytes = max_mib * _MIB if max_mib else default_size(self._path.parent)
        limit = f"{self._max_bytes // _MIB:,} MiB{'' if max_mib else ', the default for its disk'}"
        self.period = PeriodWatch(self._seconds, limit)
        self._reserve = reserve_mib * _MIB
        self._arguments = arguments
        self._silent_queues = silent_queues
        self._error = ""
        self._is_short_of_disk = False
        self._created = time.time()
        #: The time until which all events are recorded, or 0 until that is known.
        self._until = 0.0
        self._is_wanted, self._has_advanced = threading.Event(), threading.Condition()

    def problem(self) -> str:
        """Return what is wrong, or ""."""
        lag = time.time() - (self._until or self._created)
        if self._error:
            return f"the task history is not being recorded: {self._error}"
        if lag > _FAR_BEHIND:
            return f"the task history is {lag / 60:.0f} minutes behind"
        if self._is_short_of_disk:
            return f"the task history drops tasks early, because the disk of {self._path} is nearly full"
        return ""

    def recorded_until(self, queue: str) -> float:
        """Return the Unix time until which the history has the events of ``queue``; 0 if it gets none."""
        return 0 if queue in self._silent_queues else self._until

    def catch_up(self) -> bool:
        """Wait until the history has the events until now. Return False if the recorder is behind."""
        wanted = time.time() + _IN_TRANSIT
        if self._until < wanted - 2 * _INTERVAL:
            return False
        time.sleep(_IN_TRANSIT)
        with self._has_advanced:
            self._is_wanted.set()
            return self._has_advanced.wait_for(lambda: self._until >= wanted, _PATIENCE)

    def run(self) -> None:
        """Record until `stopping` is set."""
        logged = ""
        while not self.stopping.is_set():
            try:
                with contextlib.ExitStack() as stack:
                    names = self._path.with_suffix(".queue")
                    self._record(self._open(stack), Inbox(self._connect, names, stack))
            except Exception as error:  # noqa: BLE001 - the queue keeps the events until the next attempt
                reason = f"{type(error).__name__}: {error}"
                if isinstance(error, sqlite3.Error):
                    schema.report_damage(self._path, error)
                    self._error = reason = f"cannot write {self._path} ({error}); check the free disk space"
                elif isinstance(error, NewerFormatError):
                    self._error = reason = f"{error}; {error.next_step}"
                elif time.time() - (self._until or self._created) > MAX_LAG:  # not while a broker restarts
                    self._error = reason
                if reason != logged or not self._error:
                    logger.warning("cannot record the task history; retrying: %s", reason)
                logged = reason
                self.stopping.wait(_RETRY_DELAY)

    def _is_lost(self) -> bool:
        return self._path.with_suffix(schema.DAMAGED).exists() or not self._path.exists()

    def _open(self, stack: contextlib.ExitStack) -> Writer:
        damaged = self._path.with_suffix(schema.DAMAGED)
        if damaged.exists():
            self._set_aside("the history's file was damaged")
            damaged.unlink()
        if not self._path.exists():
            _delete(self._path)  # its log
        self._expire_old()
        try:
            writer = Writer(self._path, arguments=self._arguments, silent_queues=self._silent_queues)
        except schema.VersionError as error:
            self._set_aside(str(error))
            return self._open(stack)
        stack.callback(writer.database.close)
        replaced = self._path.with_suffix(_REPLACED)
        if replaced.exists():
            reason = replaced.read_text() or "the history's file was replaced"  # empty after a power cut
            with writer.database:
                writer.add_gap(time.time() - self._seconds, time.time(), reason)
            damaged.unlink(missing_ok=True)  # from a query that was still reading the old file
            replaced.unlink()
        return writer

    def _set_aside(self, reason: str) -> None:
        """Rename the history and its log. Only the latest such file is kept."""
        replaced = self._path.with_suffix(_REPLACED)
        replaced.touch()
        with contextlib.suppress(OSError):  # on a full disk, only the next steps free space
            replaced.write_text(reason)
        if self._path.exists():
            _delete(self._old)
            for suffix in ("", "-wal"):
                with contextlib.suppress(FileNotFoundError):
                    Path(f"{self._path}{suffix}").rename(f"{self._old}{suffix}")
            logger.warning("%s; moved it to %s, and started an empty task history", reason, self._old)

    def _expire_old(self) -> None:
        """Delete a file that was set aside when its tasks expire, or before it displaces newer tasks."""
        for old in self._former:
            with contextlib.suppress(FileNotFoundError):
                is_expired = old.stat().st_mtime < time.time() - self._seconds
                size = self._path.stat().st_size if self._path.exists() else 0
                if (
                    is_expired or self._spare_bytes() < size // 10 + _SMALLEST
                ):  # more than `Pruner` leaves unused
                    _delete(old)
                    logger.warning("deleted %s: %s", old, "too old" if is_expired else "low disk space")

    @contextlib.contextmanager
    def _connect(self, timeout: float) -> Iterator[Any]:
        broker: Any = self._broker.clone()
        try:
            broker.ensure_connection(max_retries=len(broker.alt), interval_start=0, interval_step=0)
            broker.connection.sock.settimeout(timeout)
            yield broker.connection
        finally:
            broker.collect()  # `close` would wait for a broker that may be gone

    def _record(self, writer: Writer, inbox: Inbox) -> None:
        session = _Session(writer, inbox)
        pruner = Pruner(writer.database)
        review = Review(History(self._path), writer)
        conversions = [
            migrations.Conversion(path, writer.database, arguments=self._arguments) for path in self._former
        ]
        next_chores = next_review = 0.0
        lacks_causes = True
        while not self.stopping.is_set() and not self._is_lost():
            self._is_wanted.clear()
            has_more = inbox.poll()
            self._expire_old()
            limit = self._limit()
            while inbox.messages:
                session.store()
                self._is_short_of_disk |= pruner.by_size(limit)
                self._is_short_of_disk &= limit < self._max_bytes
            if _convert(conversions):
                pruner.by_size(limit)
                has_more = True
            lacks_causes = lacks_causes and migrations.add_causes(writer.database)
            self._until = session.advance() or self._until
            with self._has_advanced:
                self._has_advanced.notify_all()
            self._error = ""
            if time.monotonic() > next_chores:
                next_chores = time.monotonic() + schema.MINUTE
                pruner.by_age(self._seconds, self._max_bytes)
                self.period.update(time.time(), Coverage.read(writer.database), pruner.fullness(limit))
                inbox.repair()
            if self.cluster and time.monotonic() > next_review:
                try:
                    review.run(self.cluster)
                    next_review = time.monotonic() + _REVIEW_INTERVAL
                except (RedisError, HistoryError) as error:  # recording must go on
                    logger.warning("cannot review the task history; retrying in %d s: %s", TIMEOUT, error)
                    next_review = time.monotonic() + TIMEOUT
            self._is_wanted.wait(_INTERVAL / 100 if has_more else _INTERVAL)

    def _limit(self) -> int:
        """Return the bytes that the history may use now."""
        return min(max(self._path.stat().st_size + self._spare_bytes(), _SMALLEST), self._max_bytes)

    def _spare_bytes(self) -> int:
        """Return the free disk space beyond the reserve, which may be negative."""
        disk = shutil.disk_usage(self._path.parent)
        reserve = min(max(disk.total // 32, 1024 * _MIB), self._reserve)  # twice a broker's default limit
        return disk.free - reserve


class _Session:
    """Records each message of one connection once, and notes where messages may be missing.

    The checksums of the latest messages are committed with their events, to recognize a redelivery. The last
    message always stays unacknowledged, so the next connection starts with a known message unless the broker
    has dropped some.
    """

    def __init__(self, writer: Writer, inbox: Inbox) -> None:
        self._writer = writer
        self._inbox = inbox
        self._until, digests = writer.database.execute("SELECT until, digests FROM progress").fetchall()[0]
        self._digests = array("I", digests or b"")
        self._outage = (self._until, time.time())

    def store(self) -> None:
        """Record the next messages in one transaction."""
        events: list[Event] = []
        announced: list[Event] = []
        size = 0
        with self._writer.database as database:
            database.execute("BEGIN IMMEDIATE")  # otherwise each lookup of an id would lock the file
            while self._inbox.messages and size < _TRANSACTION:
                message = self._inbox.messages.popleft()
                body = message.body or b""
                size += len(body)
                digest = zlib.crc32(body)
                if message.delivery_info["redelivered"] and digest in self._digests:
                    continue
                if message.delivery_tag == 1 and self._digests:
                    self._writer.add_gap(
                        *self._outage, "the broker restarted, or the recorder was down for too long"
                    )
                self._digests.append(digest)
                (events if message.delivery_info["exchange"] == EVENTS else announced).extend(_decode(body))
            del self._digests[:-PREFETCH]
            self._writer.record(events, announced)
            database.execute("UPDATE progress SET digests = ?", (self._digests.tobytes(),))
        if message.delivery_tag > 1:
            self._inbox.channel.basic_ack(message.delivery_tag - 1, multiple=True)

    def advance(self) -> float:
        """Record and return the time until which all messages are stored, or 0 if it is unchanged."""
        until, was_full = self._inbox.progress()
        if was_full or until > self._until + _PROGRESS_INTERVAL:
            with self._writer.database as database:
                if was_full:
                    self._writer.add_gap(self._until, until, "the recorder's queue was full")
                database.execute("UPDATE progress SET until = ?", (until,))
            self._until = until
        return until


def default_size(directory: Path) -> int:
    """Return the bytes that a history in ``directory`` may use if `history_max_mib` is not set."""
    smallest, largest = _DEFAULT_SIZES
    return min(max(int(shutil.disk_usage(directory).total * _DISK_SHARE), smallest), largest)


def _convert(conversions: Iterable[migrations.Conversion]) -> bool:
    """Convert a part of an older history. Return False if nothing is left to convert."""
    for conversion in conversions:
        if conversion.step():
            if conversion.is_complete:
                _delete(conversion.path)
                logger.info("converted the task history %s", conversion.path)
            return True
    return False


def _delete(database: Path) -> None:
    for suffix in ("-wal", "-shm", ""):
        Path(f"{database}{suffix}").unlink(missing_ok=True)


def _decode(body: bytes) -> list[Event]:
    try:
        content = json.loads(body)
    except (ValueError, RecursionError):
        return []
    return [
        event for event in (content if isinstance(content, list) else [content]) if isinstance(event, dict)
    ]
