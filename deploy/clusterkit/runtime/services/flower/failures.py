"""The page that lists failed tasks and dead letters, and lets an administrator retry them."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeVar
from urllib.parse import urlencode

from amqp.exceptions import AccessRefused, AMQPError
from kombu.exceptions import OperationalError

from clusterkit.runtime._config.counters import SENT
from clusterkit.runtime._publish import connecting
from clusterkit.runtime._queues.dead_message import DEAD, FAILURES, DeadLetter, Groups, Source, readable
from clusterkit.runtime._queues.messages import (
    MAX_PREFETCH,
    POLL_INTERVAL,
    Publisher,
    SoleReader,
    check_queue,
)
from clusterkit.runtime._queues.replay import Destination, Results, with_reasons
from clusterkit.runtime.errors import BadInputError, ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.services.flower.page import Action, Page

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from celery import Celery
    from kombu import Connection

    from clusterkit.runtime._config.cluster_file import ClusterFile

logger = logging.getLogger(__name__)

#: The number of messages, and of groups, on the page.
_SHOWN, _GROUPS = 100, 20
_CONNECT_TIMEOUT: Final = 10.0  # seconds
#: The directory of a release's packages, which would fill most of a traceback's column.
_ENVIRONMENT: Final = re.compile(r'(?<=File ")/[^"\n]*/site-packages/')
#: The number of requests that may be reading a queue or waiting to read one.
_MAX_REQUESTS: Final = 3
_T = TypeVar("_T")


@dataclass
class Found:
    """A search result: counts of all matching messages, and table rows for the newest matches."""

    groups: Groups = field(default_factory=Groups)
    rows: deque[dict[str, str]] = field(default_factory=lambda: deque(maxlen=_SHOWN))


def search(app: Celery, file: ClusterFile, source: Source, query: str) -> Found:
    """Return the failed tasks or dead letters in ``source`` that contain every word of ``query``.

    The search is case-insensitive, and covers the fields that the page displays. ``file`` has the credentials
    of a user that may read the queue.

    Raises:
        ClusterkitError: the broker is unreachable or denies access, or the queue is too long or is in use.
    """
    found, words = Found(), query.casefold().split()
    with _connected(app, file.broker_url) as connection, _reader(connection, source) as reader:
        messages = map(DeadLetter.of, reader.messages(reader.ready))
        for dead in with_reasons(app.conf.clusterkit_cluster_file, messages, logger.warning):
            row = _row(dead)
            text = " ".join([dead.kind, *row.values()]).casefold()
            if all(word in text for word in words):
                found.groups.add(dead)
                found.rows.appendleft(row | {"sent": _sent(dead)})
    return found


def _reader(connection: Connection, source: Source) -> SoleReader:
    """Return a reader for the queue of ``source``. Raise `BadInputError` if it is too long to read in full.

    A partial read would miss the newest messages and change the order of the queue.
    """
    if (count := check_queue(connection, source.queue)) > MAX_PREFETCH:
        raise BadInputError(
            f"there are {count:,} {source.noun}s, and this page can read at most {MAX_PREFETCH:,}",
            next_step=f"use clusterkit {source.command} list,"
            " and replay or drop messages on the command line",
        )
    return SoleReader(connection, source.queue)


def _row(dead: DeadLetter) -> dict[str, str]:
    texts = {"id": dead.name, "task": dead.task, "queue": dead.queue, "node": dead.node, "error": dead.error}
    return {name: readable(text) for name, text in texts.items()} | {
        "time": f"{dead.died:%Y-%m-%d %H:%M:%S}" if dead.died else "",
        "arguments": dead.shown_arguments,
        "traceback": "\n".join(map(readable, _ENVIRONMENT.sub("", dead.traceback).splitlines())),
    }


def _sent(dead: DeadLetter) -> str:
    """Return when the message ``dead`` was published or, if that is unknown, when it failed.

    The Retry button uses this timestamp to tell apart messages that have the same task id.
    """
    return readable(str(dead.message.headers.get(SENT) or dead.died))


def retry(app: Celery, file: ClusterFile, source: Source, name: str, sent: str) -> bool:
    """Republish one failed task or dead letter from ``source`` to its original queue.

    ``name`` is the message's id, and ``sent`` is its timestamp from `search`. ``file`` has the credentials of
    a user that may publish.

    Returns:
        False if nothing was sent, because the task has already succeeded.

    Raises:
        ClusterkitError: as for `search`; or there is no such message, or it cannot be sent.
    """
    with (
        Results(file, logger.warning) as results,
        _connected(app, file.broker_url) as connection,
        _connected(app, file.broker_url) as publishing,
        _reader(connection, source) as reader,
    ):
        messages = map(DeadLetter.of, reader.messages(reader.ready))
        found = [one for one in messages if (one.name, _sent(one)) == (name, sent)]
        if not found:
            raise BadInputError(
                f"{source.noun} {name!r} was already retried or dropped, or has expired",
                next_step="open the Failures page again to see the current list",
            )
        publisher, is_sent = Publisher(publishing, file), False
        for dead in found:
            # Flower does not know the release's tasks. A worker dead-letters an unknown one.
            if reason := Destination({dead.task}, file.queues).skip_reason(dead):
                raise BadInputError(
                    f"this page cannot retry {source.noun} {name!r}: {reason}",
                    next_step="use the command line, which accepts --to QUEUE and --force:"
                    " clusterkit failed retry for a failed task, or clusterkit dlq replay for a dead letter",
                )
            is_sent |= results.resend(dead, dead.queue, publisher, reader)
    return is_sent


@contextlib.contextmanager
def _connected(app: Celery, url: str) -> Iterator[Connection]:
    connection = app.connection_for_write(url, heartbeat=0)
    try:
        connecting.connect(connection, _CONNECT_TIMEOUT)
        yield connection
    except AccessRefused as error:
        raise ClusterUnreachableError(
            f"the broker denied access: {error}",
            next_step="run clusterkit cluster up to restore Flower's users and permissions on the broker",
        ) from error
    except (OSError, AMQPError, OperationalError) as error:
        raise ClusterUnreachableError(
            f"the broker is not responding: {error!r}", next_step="check clusterkit cluster status"
        ) from error
    finally:
        connection.collect()  # requeues the messages that were read


class Throttle:
    """Runs the page's queue reads one at a time, with a pause after each.

    Only one reader may use a queue at a time. The pause gives a waiting `clusterkit` command its turn.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1)
        self._requests = 0
        self._next_start = 0.0

    async def run(self, read: Callable[..., _T], *args: Any) -> _T:
        """Call ``read(*args)`` in a background thread after all earlier reads, and return its result.

        Raises:
            ClusterkitError: too many HTTP requests are already waiting to read a queue.
        """
        if self._requests >= _MAX_REQUESTS:
            raise ClusterkitError("too many requests are waiting for this page", next_step="try again later")
        self._requests += 1
        try:
            return await asyncio.wrap_future(self._thread.submit(self._after_gap, read, *args))
        finally:
            self._requests -= 1

    def _after_gap(self, read: Callable[..., _T], *args: Any) -> _T:
        time.sleep(max(self._next_start - time.monotonic(), 0))
        try:
            return read(*args)
        finally:
            self._next_start = time.monotonic() + POLL_INTERVAL


_throttle: Final = Throttle()


class FailuresPage(Page):
    """Serves the page, and handles its Retry buttons."""

    name, path, tab = "failures", "/failures", "Failures"
    sources: ClassVar = {source.command: source for source in (FAILURES, DEAD)}

    @property
    def source(self) -> Source:
        """The selected tab."""
        return self.sources.get(self.get_query_argument("source", ""), FAILURES)

    @property
    def query(self) -> str:
        """The words to search for."""
        return str(self.get_query_argument("q", ""))

    def link(self, source: Source, query: str = "") -> str:
        """Return the URL of a search."""
        return f"{self.reverse_url('failures')}?{urlencode({'source': source.command, 'q': query})}"

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the messages that match the search."""
        found = await _throttle.run(search, self.capp, self.site.admin_file, self.source, self.query)
        groups = [asdict(group) for group in found.groups.largest_first()[:_GROUPS]]
        return {"rows": list(found.rows), "groups": groups, "total": found.groups.total}

    async def action(self, *_: str) -> Action:
        """Describe the retry of one task."""
        name, verb = self.get_body_argument("id"), "retry" if self.source == FAILURES else "replay"
        return Action((self.source.command, verb, "--id", name), f"Retry {self.source.noun} {name}?", "Retry")

    async def act(self, *_: str) -> str:
        """Retry one task."""
        name, sent = (self.get_body_argument(key, strip=False) for key in ("id", "sent"))
        if await _throttle.run(retry, self.capp, self.site.admin_file, self.source, name, sent):
            return "The task was sent again."
        return "The task has already succeeded after a redelivery. It was removed without a retry."
