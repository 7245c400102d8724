"""The outbox relay: publish each row of the outbox table, and delete the row when the broker confirms it.

One relay is active and keeps incrementing a counter in the database. A standby takes over when the counter
has not changed for 15 s. The standby measures this time itself, so host clocks need not agree. If a relay
dies between the confirm and the delete, the message is published again with the same task id.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from amqp.exceptions import ChannelError
from amqp.serialization import decode_properties_basic
from celery import uuid

from clusterkit.runtime._compat.amqp.delays import delayed_key
from clusterkit.runtime._publish import connecting
from clusterkit.runtime._publish.pipeline import Message, Pipeline, target
from clusterkit.runtime.contract.queues import DELAY
from clusterkit.runtime.errors import NotAllowedError
from clusterkit.runtime.outbox.database import MESSAGES, RELAY, run

if TYPE_CHECKING:
    import threading
    from collections.abc import Iterator

    from celery import Celery

logger = logging.getLogger(__name__)

#: Rows per query.
BATCH: Final = 500
#: Seconds between polls of an empty outbox.
INTERVAL: Final = 0.5
#: Seconds before a retry after a broker or database error.
_RETRY_DELAY: Final = 2.0
#: Seconds without a confirm after which the unconfirmed messages are resent.
_TIMEOUT: Final = 8.0
#: Seconds between renewals of the lease. A renewal can be late by `_TIMEOUT`.
_RENEW_INTERVAL: Final = 3.0
#: Seconds without a renewal after which a standby relay takes over.
_LEASE_TIMEOUT: Final = 15.0
#: Seconds to skip a queue that refuses messages, or a message that cannot be sent.
_SKIP_SECONDS: Final = 10.0


class Row(NamedTuple):
    """A message in the outbox."""

    id: int
    task_id: str
    task: str
    ordering_key: str | None
    exchange: str
    routing_key: str
    priority: int
    head: bytes
    body: bytes
    added_at: float

    def message(self) -> Message:
        """Return the row as a message to publish without retries, because retries would delay other rows."""
        where = target(self.exchange, self._routing_key(), mandatory=True)
        head, body = bytes(self.head), bytes(self.body)
        message = Message(
            self.id, self.task_id, where, head, body, self.priority, give_up_at=time.monotonic()
        )
        with contextlib.suppress(Exception):  # the broker judges a damaged row
            message.notice = (decode_properties_basic(head, 0)[0]["application_headers"], self.routing_key)
        return message

    def _routing_key(self) -> str:
        """Return the routing key. If it encodes a delay, subtract the time already spent in the outbox."""
        delay = DELAY.match(self.routing_key)
        if not delay:
            return self.routing_key
        seconds = int(delay[0].replace(".", ""), 2) - (time.time() - self.added_at)
        return delayed_key(math.ceil(seconds), self.routing_key)


class Lease:
    """An expiring lock in the database, which ensures that only one relay process publishes the outbox."""

    def __init__(self, using: Any) -> None:
        self._using = using
        self._name = uuid()
        self._held = False
        #: The holder and counter last read, and the monotonic time at which they were first read.
        self._seen: tuple[str, int] = ("", 0)
        self._seen_at = 0.0

    def hold(self) -> bool:
        """Renew the lease, or acquire it if it is free or expired. Return whether this relay holds it."""
        if self._held and time.monotonic() - self._seen_at < _RENEW_INTERVAL:
            return True
        if not self._held and not self._is_free():
            return False
        holder, counter = self._seen
        self._held = bool(
            run(
                self._using,
                f"UPDATE {RELAY} SET holder = :name, counter = :next"
                " WHERE holder = :holder AND counter = :counter",
                name=self._name,
                next=counter + 1,
                holder=holder,
                counter=counter,
            )
        )
        if self._held:
            self._seen, self._seen_at = (self._name, counter + 1), time.monotonic()
        if self._held != (holder == self._name):
            logger.info("this relay is now active" if self._held else "another relay is now active")
        return self._held

    def release(self) -> None:
        """Release the lease, so that a standby relay takes over immediately."""
        run(self._using, f"UPDATE {RELAY} SET holder = '' WHERE holder = :name", name=self._name)

    def _is_free(self) -> bool:
        rows = run(self._using, f"SELECT holder, counter FROM {RELAY}")
        if not rows:  # if relays race, the primary key lets only one insert succeed
            run(self._using, f"INSERT INTO {RELAY} (id, holder, counter) VALUES (1, '', 0)")
            return False
        seen = tuple(rows[0])
        if seen != self._seen:
            self._seen, self._seen_at = seen, time.monotonic()
        return seen[0] in {"", self._name} or time.monotonic() - self._seen_at > _LEASE_TIMEOUT


class Relay:
    """Publishes the outbox of the database `using` until `stop` is set."""

    def __init__(self, app: Celery, using: Any, stop: threading.Event) -> None:
        self._app, self._using, self._stop = app, using, stop
        self._lease = Lease(using)
        self._pipeline: Pipeline | None = None
        #: The rows last sent, by id, and the ids that are confirmed but not deleted yet.
        self._sent: dict[int, Row] = {}
        self._confirmed: list[int] = []
        #: The monotonic time until which each queue or row is skipped.
        self._skipped_queues: dict[str, float] = {}
        self._skipped_rows: dict[int, float] = {}

    def run(self) -> None:
        """Publish outbox rows until `stop` is set, retrying after broker and database errors."""
        while not self._stop.is_set():
            try:
                if not (self._lease.hold() and self._send_batch()):
                    self._stop.wait(INTERVAL)
            except Exception as error:  # noqa: BLE001 - the rows stay in the outbox
                logger.warning("cannot relay the outbox: %s; retrying in %d s", error, _RETRY_DELAY)
                self._disconnect()
                self._stop.wait(_RETRY_DELAY)
        self._disconnect()
        with contextlib.suppress(Exception):  # without the database, no other relay could start either
            self._lease.release()

    def _send_batch(self) -> bool:
        self._delete_confirmed()  # retries a delete that failed
        rows = self._oldest()
        for group in _one_of_each_key(rows):
            if self._stop.is_set() or not self._lease.hold():
                break
            self._send([row for row in group if row.routing_key not in self._skipped_queues])
        return bool(rows)

    def _oldest(self) -> list[Row]:
        now = time.monotonic()
        self._skipped_queues = {queue: until for queue, until in self._skipped_queues.items() if until > now}
        self._skipped_rows = {row: until for row, until in self._skipped_rows.items() if until > now}
        queues = {f"queue{index}": queue for index, queue in enumerate(self._skipped_queues)}
        conditions = [
            *(f"routing_key <> :{name}" for name in queues),
            *(f"id <> {row}" for row in self._skipped_rows),
        ]
        where = f"WHERE {' AND '.join(conditions)}" if conditions else ""
        columns = ", ".join(Row._fields)
        sql = f"SELECT {columns} FROM {MESSAGES} {where} ORDER BY id LIMIT {BATCH}"
        return [Row(*values) for values in run(self._using, sql, **queues)]

    def _send(self, rows: list[Row]) -> None:
        try:
            self._publish(rows)
        except (ChannelError, NotAllowedError) as error:
            self._disconnect()
            with self._app.connection_for_write() as connection:
                connecting.connect(connection, _TIMEOUT)  # raises if the login is refused, not the message
            left = [row for row in rows if row.id not in self._confirmed]
            self._delete_confirmed()
            self._find_refused(left, error)
        finally:
            self._delete_confirmed()

    def _publish(self, rows: list[Row]) -> None:
        if self._pipeline is None:
            self._pipeline = Pipeline(self._app, self, window=BATCH, timeout=_TIMEOUT)
        self._sent = {row.id: row for row in rows}
        for row in rows:
            self._pipeline.send(row.message())
        while self._pipeline.unconfirmed:
            self._pipeline.poll(INTERVAL)
            if not self._lease.hold():
                self._disconnect()
                return

    def _find_refused(self, rows: list[Row], error: Exception) -> None:
        """Bisect `rows` to find the row that made the broker close the channel, and send the other rows."""
        if len(rows) == 1:
            self._skipped_rows[rows[0].id] = time.monotonic() + _SKIP_SECONDS
            logger.error("task %s[%s] cannot be sent: %s", rows[0].task, rows[0].task_id, error)
            return
        middle = len(rows) // 2
        for half in (rows[:middle], rows[middle:]):
            self._send(half)

    def _disconnect(self) -> None:
        if self._pipeline is not None:
            self._pipeline.close()
        self._pipeline = None

    def _delete_confirmed(self) -> None:
        if self._confirmed:
            ids = ", ".join(map(str, self._confirmed))
            run(self._using, f"DELETE FROM {MESSAGES} WHERE id IN ({ids})")
            self._confirmed.clear()

    def confirmed(self, message: Message) -> None:
        """Handle the broker's confirm of `message`: remember that its outbox row can be deleted."""
        self._confirmed.append(message.number)

    def refused(self, message: Message, reason: str) -> None:
        """Handle a rejected message: keep its outbox row, and pause publishing to that queue for 10 s."""
        row = self._sent[message.number]
        if row.routing_key not in self._skipped_queues:
            logger.error("task %s[%s] was refused and stays in the outbox: %s", row.task, row.task_id, reason)
        self._skipped_queues[row.routing_key] = time.monotonic() + _SKIP_SECONDS


def _one_of_each_key(rows: list[Row]) -> Iterator[list[Row]]:
    """Split outbox `rows` into batches that must be published one after another.

    Rows with the same `ordering_key` and routing key go into separate batches, which preserves their order.
    """
    while rows:
        group: list[Row] = []
        later: list[Row] = []
        taken = set()
        for row in rows:
            key = (row.ordering_key, row.routing_key)
            (later if key in taken else group).append(row)
            if row.ordering_key is not None:
                taken.add(key)
        yield group
        rows = later
