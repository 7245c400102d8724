"""Records in the result store why a worker rejected a message, for `failed list` to show.

RabbitMQ records only that a message was rejected, and a worker cannot attach a reason.
Writing must not stall the worker's main process, so it has a short timeout, backoff and a rate limit.

Republishing the message with the reason in a header would block during a memory alarm.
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
from kombu import Message

from clusterkit.runtime.contract import store_keys
from clusterkit.runtime.contract.failure_record import without_arguments
from clusterkit.runtime.core.backoff import Backoff
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.core.task_counters import counters, sender_of
from clusterkit.runtime.masking import masker

if TYPE_CHECKING:
    import logging
    from collections.abc import Iterable

    import redis
    from celery import Celery

logger: logging.Logger = get_logger(__name__)

#: Followed by the message's fingerprint. The worker's ACL allows this prefix.
PREFIX: Final = store_keys.REJECTIONS
#: Seconds until a record expires.
KEEP: Final = 7 * 86_400
#: Characters kept of an error, which may quote a message of any length.
LONGEST_REASON: Final = 500
#: Socket timeout in seconds, per server.
_TIMEOUT = 1.0
#: Records buffered during an outage; older ones are dropped.
_MAX_BUFFERED = 100
#: Records per node and hour, so that a flood of bad messages cannot fill the store.
MAX_PER_HOUR: Final = 1_000
_HOUR = 3_600.0


@dataclass(frozen=True)
class Rejection:
    """The reason why a worker rejected a message."""

    kind: str
    """The error's class name, such as MalformedTaskError. Contains no message data."""
    detail: str
    """The error message, which may contain message data."""
    node: str
    ran: bool = False
    """Whether the task ran and failed. If so, the worker has already reported the failure."""


def as_received(raw: Any) -> Message:
    """Convert a ``raw`` AMQP message to the kombu message that a worker sees, with its body decompressed."""
    return Message(
        raw.body,
        content_type=raw.properties.get("content_type"),
        content_encoding=raw.properties.get("content_encoding"),
        properties=raw.properties,
        headers=raw.headers,
    )


def fingerprint(message: Message) -> str:
    """Return a hash of ``message`` that is the same before and after dead-lettering, which adds headers."""
    headers = message.headers or {}
    body = message.body
    if isinstance(body, str):  # py-amqp decodes a body that declares its encoding
        body = _encoded(body, message.content_encoding or "utf-8")
    identity = (
        headers.get("task"),
        headers.get("id"),
        message.content_type,
        message.content_encoding,
        message.properties.get("correlation_id"),
    )
    return hashlib.sha256(repr(identity).encode("utf-8", "replace") + b"\0" + (body or b"")).hexdigest()


def _encoded(body: str, encoding: str) -> bytes:
    try:
        return body.encode(encoding, "surrogatepass")
    except (LookupError, UnicodeEncodeError):  # an unknown encoding, which py-amqp did not apply
        return body.encode("utf-8", "surrogatepass")


class Recorder:
    """Writes to the result store why messages were rejected. Store errors are logged, not raised."""

    def __init__(self, app: Celery, node: str) -> None:
        self._app, self._node = app, node
        cluster = app.conf.get("clusterkit_cluster_file")
        self._store = cluster and store_client(cluster, retry_for=0, timeout=_TIMEOUT)
        self._waiting: deque[tuple[str, str]] = deque(maxlen=_MAX_BUFFERED)
        self._backoff = Backoff()
        self._hour = time.monotonic()
        self._written = 0

    def write(self, message: Message, error: BaseException, *, ran: bool = False, note: str = "") -> None:
        """Record that ``message`` was rejected because of ``error``.

        ``ran`` is true if the task started and raised the error itself. ``note`` follows the error's text.
        """
        # The body is not decoded again: the request of a task that has run still has its secrets.
        secrets = masker.secrets(message.headers or {}, None)
        detail = masker.masked(without_arguments(str(error)), secrets, first=LONGEST_REASON)
        task = (message.headers or {}).get("task")
        if isinstance(task, str) and task in self._app.tasks:  # any other name is the sender's choice
            counters.went_wrong(task, "rejected", f"{type(error).__name__}: {detail}")
            if ran:  # otherwise the headers may be invalid
                counters.sent_by(sender_of(message.headers), task, "rejected")
        if self._store is None or not self._may_write(time.monotonic()):
            return
        rejection = Rejection(type(error).__name__, f"{detail} ({note})" if note else detail, self._node, ran)
        self._waiting.append((PREFIX + fingerprint(message), json.dumps(asdict(rejection))))
        self.flush()

    def flush(self) -> None:
        """Write the buffered rejection records to the store. Do nothing if a write has failed recently."""
        if not self._waiting or not self._backoff.is_over():
            return
        try:
            self._send()
            self._backoff.reset()
        except Exception as error:  # noqa: BLE001 - must never harm the worker
            logger.warning(
                "Cannot record why a message was rejected (for `failed list`); retrying in %d s: %s",
                self._backoff.start(),
                error,
            )

    def _send(self) -> None:
        waiting = tuple(self._waiting)  # greenlets may add some while these are sent
        with self._store.pipeline(transaction=False) as pipe:
            for key, record in waiting:
                pipe.set(key, record, ex=KEEP)
            pipe.execute()
        for sent in waiting:
            with contextlib.suppress(ValueError):
                self._waiting.remove(sent)

    def _may_write(self, now: float) -> bool:
        if now - self._hour >= _HOUR:
            self._hour, self._written = now, 0
        self._written += 1
        return self._written <= MAX_PER_HOUR


@functools.cache
def recorder(app: Celery, node: str) -> Recorder:
    """Return the `Recorder` of rejected messages for the worker node ``node``, creating it on first use."""
    return Recorder(app, node)


def read(store: redis.Redis, fingerprints: Iterable[str]) -> dict[str, Rejection]:
    """Return the stored `Rejection` for each message fingerprint, omitting fingerprints that have none."""
    wanted = list(fingerprints)
    records: list[Any] = store.mget([PREFIX + task_id for task_id in wanted]) if wanted else []
    return {
        task_id: Rejection(**json.loads(record))
        for task_id, record in zip(wanted, records, strict=True)
        if record
    }
