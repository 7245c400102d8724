"""Why a worker rejected a message: a note in the result store, where the operator's `dlq list` finds it.

RabbitMQ says that a message was rejected, not why, and nothing can be written into the message on its way
to the dead letters (docs/decisions/0012). A note is best effort: the worker's main process writes it, so it
never waits long for the store, gives up for a while when the store is away, and does not write too many.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import time
from collections import deque
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from celery.utils.log import get_logger

from clusterkit.runtime._store.connection import store_client
from clusterkit.runtime._util.backoff import Pause

if TYPE_CHECKING:
    import logging
    from collections.abc import Iterable

    import redis
    from celery import Celery
    from kombu import Message

logger: logging.Logger = get_logger(__name__)

#: Where notes are, followed by the message's fingerprint; the worker's rights at the store allow it.
PREFIX: Final = "clusterkit:executions:rejected:"
#: Seconds a note is kept.
KEEP: Final = 7 * 86_400
#: Characters of a reason that are kept: it may quote a message of any length.
LONGEST_REASON: Final = 500
#: Seconds the store may take to answer, once for each server asked.
_TIMEOUT = 1.0
#: While the store is not asked, because it did not answer, so many notes wait, the newest.
_MOST_WAITING = 100
#: Notes a worker node writes in an hour, so that a flood of bad messages does not fill the store.
MOST_PER_HOUR: Final = 1_000
_HOUR = 3_600.0


@dataclass(frozen=True)
class Rejection:
    """What a worker node said of a message it rejected."""

    kind: str
    """The error's class, such as MalformedTaskError; quotes nothing of the message."""
    detail: str
    """The error's own words, which may quote the message."""
    node: str
    """The worker node."""
    ran: bool = False
    """Whether the task ran, and failed: then the worker has told who waits for it."""


def fingerprint(message: Message) -> str:
    """Return what tells ``message`` from others, the same at the worker and among the dead letters.

    Made of what RabbitMQ leaves alone on the way: the body and who the task is, not all headers.
    """
    headers = message.headers or {}
    body = message.body
    if isinstance(body, str):  # py-amqp decodes what names its encoding
        body = _encoded(body, message.content_encoding or "utf-8")
    said = (
        headers.get("task"),
        headers.get("id"),
        message.content_type,
        message.content_encoding,
        message.properties.get("correlation_id"),
    )
    return hashlib.sha256(repr(said).encode("utf-8", "replace") + b"\0" + (body or b"")).hexdigest()


def _encoded(body: str, encoding: str) -> bytes:
    try:
        return body.encode(encoding, "surrogatepass")
    except (LookupError, UnicodeEncodeError):  # it names one that nobody has, and was not decoded with it
        return body.encode("utf-8", "surrogatepass")


class Notes:
    """Writes down why messages were rejected, without ever harming the worker that does."""

    def __init__(self, app: Celery, node: str) -> None:
        self._node = node
        self._cluster = app.conf.get("clusterkit_cluster_file")
        self._store: redis.Redis | None = None
        self._waiting: deque[tuple[str, str]] = deque(maxlen=_MOST_WAITING)
        self._pause = Pause()
        self._hour = time.monotonic()
        self._written = 0

    def write(self, message: Message, error: BaseException, *, ran: bool = False) -> None:
        """Note that ``message`` is rejected because of ``error``; the note may be missing afterwards.

        ``ran`` is whether its task ran, and raised that error.
        """
        if self._cluster is None or not self._may_write(time.monotonic()):
            return
        rejection = Rejection(type(error).__name__, str(error)[:LONGEST_REASON], self._node, ran)
        self._waiting.append((PREFIX + fingerprint(message), json.dumps(asdict(rejection))))
        self.flush()

    def flush(self) -> None:
        """Send the notes that wait, unless the store was silent a moment ago."""
        if not self._waiting or not self._pause.is_over():
            return
        try:
            self._send()
            self._pause.forget()
        except Exception as trouble:  # noqa: BLE001 - a note is worth no trouble at all
            logger.warning(
                "why a message was rejected cannot be noted for `dlq list`; next try in %d s: %s",
                self._pause.begin(),
                trouble,
            )

    def _send(self) -> None:
        waiting = tuple(self._waiting)  # greenlets may add some while these are sent
        with self._connected().pipeline(transaction=False) as commands:
            for key, note in waiting:
                commands.set(key, note, ex=KEEP)
            commands.execute()
        for note_sent in waiting:
            with contextlib.suppress(ValueError):
                self._waiting.remove(note_sent)

    def _may_write(self, now: float) -> bool:
        if now - self._hour >= _HOUR:
            self._hour, self._written = now, 0
        self._written += 1
        return self._written <= MOST_PER_HOUR

    def _connected(self) -> redis.Redis:
        if self._store is None:
            self._store = store_client(self._cluster, retry_for=0, timeout=_TIMEOUT)
        return self._store


@functools.cache
def notes(app: Celery, node: str) -> Notes:
    """Return the notes of worker node ``node`` of ``app``, one object for all who write."""
    return Notes(app, node)


def read(store: redis.Redis, fingerprints: Iterable[str]) -> dict[str, Rejection]:
    """Return what workers noted of the messages with these fingerprints; most have no note.

    Raises:
        redis.exceptions.RedisError: the store does not answer.
    """
    wanted = list(fingerprints)
    found: list[Any] = store.mget([PREFIX + one for one in wanted]) if wanted else []
    return {one: Rejection(**json.loads(note)) for one, note in zip(wanted, found, strict=True) if note}
