"""Tells those who wait for a task that its message has become a dead letter.

RabbitMQ puts each dead letter into a second queue as well, the notices. One process on each worker host takes
them (`clusterkit.runtime._worker.notifier_launcher` sees to that). It stores how the task ended and calls its error
callbacks, and its chord fails; only then it acknowledges. So a notice outlives any host, and may come twice:
the result store remembers of each task how many of its deaths are settled (docs/decisions/0024).
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import kombu.message
from amqp.exceptions import AMQPError, NotFound
from celery import states
from celery.app.task import Context
from celery.exceptions import TaskRevokedError
from kombu.compression import decompress
from kombu.exceptions import OperationalError
from kombu.utils import json as kombu_json

from clusterkit.runtime._builtin.calls import CALL
from clusterkit.runtime._builtin.errbacks import ERRBACKS
from clusterkit.runtime._compat import internals, registry
from clusterkit.runtime._config import counters, publish_ids, x_death
from clusterkit.runtime._config.node_name import logical
from clusterkit.runtime._store import backend as results
from clusterkit.runtime._store import rejections, settled
from clusterkit.runtime._worker import validation
from clusterkit.runtime._worker.events import without_confirms
from clusterkit.runtime.app import app
from clusterkit.runtime.errors import DeadLetterError

if TYPE_CHECKING:
    import amqp
    from kombu import Connection

logger = logging.getLogger(__name__)

#: Notices that are told at once, each by a thread: one may wait for a queue that is full.
_AT_ONCE: Final = 4
#: Notices taken in advance.
_PREFETCH: Final = 5 * _AT_ONCE
#: Seconds until the broker gives what a lost host held to another.
_HEARTBEAT: Final = 10
#: Seconds that reading waits, while there is something to acknowledge soon and while there is not.
_BUSY, _IDLE = 0.01, 1.0
#: Seconds until a lost connection is made anew.
_PAUSE: Final = 2.0
#: Seconds that the end waits for what is being told.
_LAST: Final = 5.0
#: Bytes of a body that is decoded as a whole; of a larger one only its end, which says who is to be told.
_WHOLE: Final = 2**20
#: How the third part of a body begins, as Celery writes it.
_THIRD_PART: Final = b'{"callbacks": '
#: Of a task's message, what its request has of it when it has ended.
_KEPT: Final = (
    *("root_id", "parent_id", "group", "taskset", "group_index", "retries", "ignore_result"),
    *("stamps", "stamped_headers", "errbacks", "chain", "chord"),
    *("argsrepr", "kwargsrepr", counters.SENT, publish_ids.FIRST_SENT),
)
#: Which argument of an executor's task says where its outcome is told (`runtime._builtin.calls`).
_CHANNEL: Final = 2
#: What an error callback can ask of the request.
_OF_ERRBACKS: Final = (
    *("id", "task", "root_id", "parent_id", "group", "args", "kwargs", "errbacks", "retries"),
)
#: The broker's words for why a message died, and what a caller is told.
_WHY: Final = {
    "rejected": "rejected by the worker",
    "delivery_limit": (
        "delivery limit reached: each time the task raised Reject(requeue=True), exceeded its time limit,"
        " or lost its process or connection"
    ),
    "expired": "expired while it waited in the queue",
    "maxlen": "queue full",
}


@dataclass(frozen=True)
class Notice:
    """A task whose message died; ``times`` is how often it did, replays included."""

    request: Context
    queue: str
    reason: str
    times: int
    fingerprint: str
    """By what the worker's own reason is found."""
    death: settled.Death

    @classmethod
    def of(cls, message: amqp.Message) -> Notice | None:
        """Read a dead letter, whatever is wrong with it; None if it names no task's id."""
        headers = message.headers or {}
        payload = _payload(bytes(message.body or b""), headers.get("compression"))
        args, kwargs, fields = _parts(payload)
        fields = {**fields, **headers}
        if validation.FIELDS["id"](fields.get("id")):
            return None
        death = x_death.last_death(headers)
        kept = {name: fields[name] for name in _KEPT if _is_right(name, fields.get(name))}
        queue = str(death.get("queue") or "")
        request = Context(
            kept,
            id=fields["id"],
            task=str(fields.get("task") or "unknown"),
            group=kept.get("group") or kept.get("taskset"),
            args=args,
            kwargs=kwargs,
            delivery_info={"routing_key": queue},
        )
        letter = kombu.message.Message(
            message.body,
            content_type=message.properties.get("content_type"),
            content_encoding=message.properties.get("content_encoding"),
            properties=message.properties,
            headers=headers,
        )
        return cls(
            request,
            queue,
            str(death.get("reason") or ""),
            x_death.times(headers),
            rejections.fingerprint(letter),
            settled.Death(request.id, x_death.identity(request.id, headers), x_death.times(headers)),
        )

    @property
    def state(self) -> str:
        """The state its task ends in."""
        return str(states.REVOKED if self.reason == "expired" else states.FAILURE)

    def error(self, note: rejections.Rejection | None) -> Exception:
        """Return what a caller gets; ``note`` is what the worker said that rejected it."""
        why = _WHY.get(self.reason, self.reason or "for a reason that is not known")
        if note:
            why = f"{why} {logical(note.node)}: {note.kind}: {note.detail}"
        text = f"{why} (its message is a dead letter of queue {self.queue})"
        return TaskRevokedError(text) if self.reason == "expired" else DeadLetterError(text)


def _is_right(name: str, value: Any) -> bool:
    return value is not None and not validation.FIELDS[name](value)


def _payload(body: bytes, compression: Any) -> Any:
    """Return the body; arguments that a worker cannot read are None, for others could not either."""
    if compression:
        with contextlib.suppress(Exception):
            body = decompress(body, compression)
    if len(body) <= _WHOLE:
        with contextlib.suppress(Exception):
            return kombu_json.loads(body)
    with contextlib.suppress(Exception):
        return [None, None, json.loads(body[body.rindex(_THIRD_PART) :].rstrip()[:-1])]
    return None


def _parts(payload: Any) -> tuple[Any, Any, dict[str, Any]]:
    """Return arguments, keywords and what else the body says, of either message protocol."""
    if isinstance(payload, list) and len(payload) == validation.BODY_PARTS:
        args, kwargs, embed = payload
        return args, kwargs, embed if isinstance(embed, dict) else {}
    if isinstance(payload, dict) and "task" in payload:
        return payload.get("args"), payload.get("kwargs"), payload
    return None, None, {}


class Backend(results.Backend):
    """The kit's result backend, for a process without the app's code."""

    def call_errbacks(self, request: Any, exc: Exception, traceback: Any) -> None:
        """Have a worker call the errbacks of ``request``, in the queue that its task was in."""
        del traceback
        fields = {name: getattr(request, name, None) for name in _OF_ERRBACKS}
        app.send_task(
            ERRBACKS,
            ({**fields, "delivery_info": {}}, self.prepare_exception(exc)),
            queue=_place.queue,
            parent_id=request.id,
            root_id=request.root_id or request.id,
        )

    def result_meta(self, *args: Any, **options: Any) -> dict[str, Any]:
        """Mark every result that is stored here, those of a chord and a chain, too: for a replay."""
        return {**super().result_meta(*args, **options), settled.MARK: _place.times}

    def end(self, notice: Notice, error: Exception) -> bool:
        """Store how the task of ``notice`` ended, and tell it; False if it had ended, or was replayed."""
        request, state = notice.request, notice.state
        meta = self.result_meta(self.encode_result(error, state), state, None, request)
        value = self.encode({**meta, "task_id": request.id})
        if not settled.end(self.client, notice.death, value, self.expires):
            return False
        # Once more, in the same words: what is told shall be safe with a replica, as any result.
        self.ensure(
            self.write_and_publish, (self.get_key_for_task(request.id), value, None, channel_of(request))
        )
        return True


def channel_of(request: Context) -> str | None:
    """Return where an executor listens for the outcome of its calls; None: it is no executor's."""
    args = request.args
    if request.task != CALL or not isinstance(args, list) or len(args) <= _CHANNEL:
        return None
    return args[_CHANNEL] if isinstance(args[_CHANNEL], str) else None


class _Place(threading.local):
    """The notice that a thread is at: where the message died, and how often it has."""

    queue = ""
    times = 1


_place = _Place()


class Teller:
    """Does all that a notice asks for, as long as that takes; used by several threads.

    ``node`` is the worker node that Flower is told of.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._events: Any = None

    def tell(self, message: amqp.Message) -> None:
        """Tell those who wait for the task of a dead letter, and count it."""
        self._tell(message)
        death = x_death.last_death(message.headers or {})
        app.backend.client.incrby(f"{counters.DIED}{death.get('queue')}:{death.get('reason')}", 1)

    def _tell(self, message: amqp.Message) -> None:
        notice = Notice.of(message)
        if notice is None:
            return
        request, backend = notice.request, app.backend
        request.hostname = self._node
        _place.queue, _place.times = notice.queue, notice.times
        if settled.is_settled(backend.client, notice.death):
            return
        note = None
        if notice.reason == "rejected":
            note = rejections.read(backend.client, [notice.fingerprint]).get(notice.fingerprint)
        error = notice.error(note)
        if note and note.ran:
            pass  # the worker has told of its failure; a task that ignores results has none that says so
        elif (request.ignore_result and request.task != CALL) or backend.end(notice, error):
            if request.chord:
                backend.on_chord_part_return(request, notice.state, error)
            internals.fail_chain(backend, request.chain, error, state=notice.state)
            if request.errbacks:
                internals.call_errbacks(backend, request, error)
            self._send_event(notice, error)
            logger.info("task %s[%s]: %s", request.task, request.id, error)
        settled.settle(backend.client, notice.death)

    def _send_event(self, notice: Notice, error: Exception) -> None:
        """Tell Flower; nobody waits for that, and it may be lost."""
        request = notice.request
        about = {"uuid": request.id, "name": request.task}
        with self._lock, contextlib.suppress(OSError, AMQPError, OperationalError):
            if self._events is None:
                connection = without_confirms(app.connection_for_write(heartbeat=0))
                self._events = app.events.Dispatcher(
                    connection, hostname=self._node, buffer_while_offline=False
                )
            try:
                if notice.state == states.REVOKED:
                    self._events.send("task-revoked", terminated=False, signum=None, expired=True, **about)
                else:
                    self._events.send("task-failed", exception=repr(error), traceback="", **about)
            except BaseException:
                self._events = None
                raise


@dataclass(frozen=True, eq=False)
class Held:
    """A notice that is being told."""

    message: amqp.Message
    future: Future[None]
    is_only_copy: bool
    """Whether its letter may not be among the dead letters: their queue was gone when it came."""


class Notices:
    """Takes notices from the broker and has them told; ``ended`` is set when the process shall end."""

    def __init__(self, teller: Teller, ended: threading.Event) -> None:
        self._teller, self._ended = teller, ended
        self._threads = ThreadPoolExecutor(_AT_ONCE)
        self._arrived: list[amqp.Message] = []
        self._held: list[Held] = []

    def run(self) -> None:
        """Work until the end, whatever becomes of the connection."""
        while not self._ended.is_set():
            connection = app.connection_for_read(heartbeat=_HEARTBEAT)
            try:
                connection.ensure_connection(
                    max_retries=len(connection.alt) or 1, interval_start=0, reraise_as_library_errors=False
                )
                self._serve(connection)
            except (OSError, AMQPError, OperationalError) as error:
                logger.warning("no notices of dead letters: %r; next try in %d s", error, _PAUSE)
                self._ended.wait(_PAUSE)
            finally:
                connection.collect()
                self._forget()

    def _forget(self) -> None:
        """Forget what was not acknowledged: it comes again, here or elsewhere."""
        for held in self._held:
            held.future.cancel()
        self._held.clear()
        self._arrived.clear()

    def _serve(self, connection: Connection) -> None:
        channel: Any = connection.channel()
        channel.auto_decode = False
        channel.basic_qos(0, _PREFETCH, False)  # noqa: FBT003 - a_global, by place alone
        channel.basic_consume(x_death.NOTICES, callback=self._arrived.append)
        while not self._ended.is_set():
            with contextlib.suppress(TimeoutError):
                connection.drain_events(timeout=_BUSY if self._held else _IDLE)
            connection.heartbeat_check()
            self._begin(connection)
            self._settle(channel)
        wait((held.future for held in self._held), _LAST)
        self._settle(channel)

    def _begin(self, connection: Connection) -> None:
        """Have those told that have arrived."""
        arrived = self._arrived.copy()
        if not arrived:
            return
        self._arrived.clear()
        is_gone = not _is_there(connection)
        if is_gone:
            logger.error("the queue %s is gone: make cluster-up declares it", x_death.DEAD_LETTERS)
        self._held += [
            Held(message, self._threads.submit(self._teller.tell, message), is_gone) for message in arrived
        ]

    def _settle(self, channel: Any) -> None:
        """Acknowledge what was told."""
        for held in [one for one in self._held if one.future.done()]:
            self._held.remove(held)
            if held.future.exception():
                logger.error("nobody could be told of a dead letter", exc_info=held.future.exception())
            if held.is_only_copy:  # it waits in the broker until the queue is there, and goes to it
                channel.basic_reject(held.message.delivery_tag, requeue=False)
            else:
                channel.basic_ack(held.message.delivery_tag)


def _is_there(connection: Connection) -> bool:
    """Whether there is a queue of dead letters."""
    channel = connection.channel()
    try:
        channel.queue_declare(x_death.DEAD_LETTERS, passive=True)
    except NotFound:
        return False
    channel.close()
    return True


def _wait_for_end(ended: threading.Event) -> None:
    """Wait for the end of the main process, whose socket is stdin."""
    with contextlib.suppress(OSError):
        while os.read(0, 1):
            pass
    ended.set()
    threading.Event().wait(2 * _LAST)
    os._exit(0)


def main(node: str) -> None:
    """Tell callers of dead letters until the main process has ended that this belongs to."""
    logging.basicConfig(
        level=logging.INFO, format="[%(asctime)s: %(levelname)s/notices] %(message)s", stream=sys.stderr
    )
    logging.getLogger("celery").setLevel(logging.WARNING)
    registry.apply(registry.Role.DEAD_LETTER_READER)
    app.conf.result_backend = app.conf.result_backend.replace(results.__name__, __name__, 1)
    ended = threading.Event()
    threading.Thread(target=_wait_for_end, args=(ended,), daemon=True).start()
    Notices(Teller(node), ended).run()
    os._exit(0)  # threads may wait for a store or a broker that is away


if __name__ == "__main__":
    # The backend's class is imported by its name: all of it shall be in one module.
    from clusterkit.runtime.services.deadletter_notifier import main as work

    work(sys.argv[1])
