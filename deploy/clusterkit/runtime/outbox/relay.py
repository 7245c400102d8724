"""Sends what is in the outbox, and deletes each row when the broker has confirmed its message.

Of several relays one works. It counts up a number in the database; another takes over when the number has
stood still for a while by its own clock, so nobody compares the clocks of two hosts. Whatever ends a relay
between a confirm and the deletion, the message is sent again, with the same id.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from amqp.exceptions import ChannelError
from celery import uuid
from kombu.transport.native_delayed_delivery import calculate_routing_key

from clusterkit.runtime._config.queues import DELAY
from clusterkit.runtime._publish import connecting
from clusterkit.runtime._publish.pipeline import Message, Pipeline, target
from clusterkit.runtime.errors import NotAllowedError
from clusterkit.runtime.outbox.database import MESSAGES, RELAY, run

if TYPE_CHECKING:
    import threading
    from collections.abc import Iterator

    from celery import Celery

logger = logging.getLogger(__name__)

#: Rows that are read at a time.
BATCH: Final = 500
#: Seconds between two looks at an empty outbox.
INTERVAL: Final = 0.5
#: Seconds until the next try when the broker or the database does not answer.
_PAUSE: Final = 2.0
#: Seconds without a confirm after which the rest is sent again.
_TIMEOUT: Final = 8.0
#: Seconds after which a working relay counts up its number. It may be late by the time above.
_BEAT: Final = 3.0
#: Seconds for which the number stands still until another relay takes over.
_TAKE_OVER: Final = 15.0
#: Seconds for which a queue that refuses messages, or a message that cannot be sent, is left out.
_LEFT_OUT: Final = 10.0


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
        """Return it as it is sent now. A refusal of the broker counts at once: others are waiting."""
        where = target(self.exchange, self._routing_key(), mandatory=True)
        head, body = bytes(self.head), bytes(self.body)
        return Message(self.id, self.task_id, where, head, body, self.priority, give_up_at=time.monotonic())

    def _routing_key(self) -> str:
        """Leave out of a delay what has passed: a delay queue counts from when it gets the message."""
        delay = DELAY.match(self.routing_key)
        if not delay:
            return self.routing_key
        seconds = int(delay[0].replace(".", ""), 2) - (time.time() - self.added_at)
        return str(calculate_routing_key(max(math.ceil(seconds), 1), self.routing_key))


class Turn:
    """Lets one of several relays work."""

    def __init__(self, using: Any) -> None:
        self._using = using
        self._name = uuid()
        self._is_ours = False
        #: Holder and counter, as last seen, and since when by the monotonic clock.
        self._seen: tuple[str, int] = ("", 0)
        self._seen_at = 0.0

    def is_ours(self) -> bool:
        """Tell whether this relay may send; keep its turn, or take that of one that has stopped."""
        if self._is_ours and time.monotonic() - self._seen_at < _BEAT:
            return True
        if not self._is_ours and not self._is_free():
            return False
        holder, counter = self._seen
        self._is_ours = bool(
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
        if self._is_ours:
            self._seen, self._seen_at = (self._name, counter + 1), time.monotonic()
        if self._is_ours != (holder == self._name):
            logger.info("this relay sends now" if self._is_ours else "another relay sends now")
        return self._is_ours

    def end(self) -> None:
        """Let another relay begin at once."""
        run(self._using, f"UPDATE {RELAY} SET holder = '' WHERE holder = :name", name=self._name)

    def _is_free(self) -> bool:
        found = run(self._using, f"SELECT holder, counter FROM {RELAY}")
        if not found:  # of several that add it, one can
            run(self._using, f"INSERT INTO {RELAY} (id, holder, counter) VALUES (1, '', 0)")
            return False
        seen = tuple(found[0])
        if seen != self._seen:
            self._seen, self._seen_at = seen, time.monotonic()
        return seen[0] in {"", self._name} or time.monotonic() - self._seen_at > _TAKE_OVER


class Relay:
    """Sends what is in the outbox of ``using``, a database as `database.run` takes it, until ``ended``."""

    def __init__(self, app: Celery, using: Any, ended: threading.Event) -> None:
        self._app, self._using, self._ended = app, using, ended
        self._turn = Turn(using)
        self._pipeline: Pipeline | None = None
        #: Rows that were sent last, by id, and ids of those that are confirmed.
        self._sent: dict[int, Row] = {}
        self._confirmed: list[int] = []
        #: Until when queues and rows are left out, by the monotonic clock.
        self._queues: dict[str, float] = {}
        self._rows: dict[int, float] = {}

    def run(self) -> None:
        """Work until the end, whatever becomes of the broker and the database."""
        while not self._ended.is_set():
            try:
                if not (self._turn.is_ours() and self._send_batch()):
                    self._ended.wait(INTERVAL)
            except Exception as error:  # noqa: BLE001 - whatever it is, the rows wait until it is mended
                logger.warning("the outbox waits: %s; next try in %d s", error, _PAUSE)
                self._disconnect()
                self._ended.wait(_PAUSE)
        self._disconnect()
        with contextlib.suppress(Exception):  # without the database nobody hears of it, and none could begin
            self._turn.end()

    def _send_batch(self) -> bool:
        """Send the oldest messages; tell whether there were any."""
        self._delete_confirmed()  # what the database did not take at the first time
        rows = self._oldest()
        for group in _one_of_each_key(rows):
            if self._ended.is_set() or not self._turn.is_ours():
                break
            self._send([row for row in group if row.routing_key not in self._queues])
        return bool(rows)

    def _oldest(self) -> list[Row]:
        now = time.monotonic()
        self._queues = {queue: until for queue, until in self._queues.items() if until > now}
        self._rows = {row: until for row, until in self._rows.items() if until > now}
        queues = {f"queue{index}": queue for index, queue in enumerate(self._queues)}
        conditions = [
            *(f"routing_key <> :{name}" for name in queues),
            *(f"id <> {row}" for row in self._rows),
        ]
        where = f"WHERE {' AND '.join(conditions)}" if conditions else ""
        columns = ", ".join(Row._fields)
        sql = f"SELECT {columns} FROM {MESSAGES} {where} ORDER BY id LIMIT {BATCH}"
        return [Row(*values) for values in run(self._using, sql, **queues)]

    def _send(self, rows: list[Row]) -> None:
        """Send ``rows``, and delete those that the broker has confirmed."""
        try:
            self._publish(rows)
        except (ChannelError, NotAllowedError) as error:
            self._disconnect()
            with self._app.connection_for_write() as connection:
                connecting.connect(connection, _TIMEOUT)  # raises if it is us whom the broker refuses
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
            if not self._turn.is_ours():
                self._disconnect()
                return

    def _find_refused(self, rows: list[Row], error: Exception) -> None:
        """Leave out the row for which the broker closed the channel, and send the others."""
        if len(rows) == 1:
            self._rows[rows[0].id] = time.monotonic() + _LEFT_OUT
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

    # -- what the pipeline tells

    def confirmed(self, message: Message) -> None:
        """The broker has it."""
        self._confirmed.append(message.number)

    def refused(self, message: Message, reason: str) -> None:
        """No queue takes it, or its queue is full: what is for the same queue waits as well."""
        row = self._sent[message.number]
        if row.routing_key not in self._queues:
            logger.error("task %s[%s] has to wait: %s", row.task, row.task_id, reason)
        self._queues[row.routing_key] = time.monotonic() + _LEFT_OUT


def _one_of_each_key(rows: list[Row]) -> Iterator[list[Row]]:
    """Yield ``rows`` in groups: of those that have to be in order, a group has the next one."""
    while rows:
        group: list[Row] = []
        later: list[Row] = []
        taken = set()
        for row in rows:
            place = (row.ordering_key, row.routing_key)
            (later if place in taken else group).append(row)
            if row.ordering_key is not None:
                taken.add(place)
        yield group
        rows = later
