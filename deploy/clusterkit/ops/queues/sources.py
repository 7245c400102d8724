"""Read the task messages of a Celery broker that clusterkit did not deploy: Redis, or RabbitMQ.

A message stays on the broker until its `Found.remove` is called, and is not read again before
`Source.rewind`. RabbitMQ cannot show a message without delivering it, so check `Source.effect` first.
"""

import base64
import contextlib
import enum
import re
import time
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, Protocol
from urllib.parse import quote
lazy from collections.abc import Callable, Collection, Iterator

import amqp
import redis.exceptions
from kombu.utils import json

from clusterkit.ops.queues.server_url import TIMEOUT, ServerUrl
from clusterkit.ops.queues.transport import Message, Publisher
from clusterkit.runtime.contract import custom_properties, header_times, priority_order
from clusterkit.runtime.contract.headers import UNREADABLE
from clusterkit.runtime.core.config.celery_settings import SOCKET_SETTINGS
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor import rabbitmq_api
from clusterkit.runtime.monitor.queues import statistics
lazy from clusterkit.runtime.monitor.queues.statistics import Queue

#: Queues without tasks: control commands, their replies, events, broadcasts, and the rpc backend's results.
_NOT_TASKS: Final = re.compile(r".*\.pidbox|celeryev\..*|(bcast\.)?[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_BINDINGS: Final = "_kombu.binding."
#: The default of the transport option `sep`, which joins a queue's name and a priority.
_SEPARATOR: Final = "\x06\x16"
#: What may follow it. Priority 0 has no suffix.
_PRIORITIES: Final = "123456789"
#: Keys that one SCAN command examines; about a millisecond of the server's time.
SCAN_COUNT: Final = 2_000
#: Seconds within which a quorum queue processes an acknowledgement.
_ACK_TIMEOUT: Final = 10.0


class Effect(enum.Enum):
    """What reading does to a message that then stays on the old broker."""

    NONE = enum.auto()
    FLAGGED = enum.auto()
    """A classic queue flags the message as redelivered."""
    COUNTED = enum.auto()
    """A quorum queue counts a delivery, and discards the message at its delivery limit."""


@dataclass(frozen=True)
class Found:
    """A message on the old broker. ``message`` is None if it cannot be decoded."""

    message: Message | None
    remove: Callable[[], object]


class Source(Protocol):
    """An old broker. The methods raise the errors that `ServerUrl.errors` translates."""

    def queues(self, *, everywhere: bool = False) -> dict[str, int]:
        """Return the number of unread messages in each task queue. Call this before the other methods.

        After the first call, only ``everywhere`` is certain to find a queue that is neither known nor seen.
        """

    def mistakes(self) -> list[str]:
        """Return the transport options of the app that the URL lacks, as advice."""

    def effect(self, queue: str) -> Effect:
        """Return what `read` does to the messages of ``queue``, or the worst case if that is unknown."""

    def read(self, queue: str, limit: int) -> list[Found]:
        """Return up to ``limit`` unread messages, in the order in which a worker would receive them."""

    def rewind(self) -> None:
        """Make the messages that were read, but not removed, unread again."""

    def obstacles(self) -> list[str]:
        """Return the reasons not to take messages now, such as a worker that is still running."""

    def awaited(self) -> str:
        """Name the clients from which more messages are expected, or return ""."""


@contextlib.contextmanager
def opened(url: ServerUrl, names: Collection[str], *, complete: bool) -> Iterator[Source]:
    """Connect to an old broker. ``names`` are known queues; ``complete`` says that the others do not matter.

    Raises:
        ClusterUnreachableError: RabbitMQ does not answer, or refuses the login.
    """
    if not url.is_amqp:
        with url.redis() as client:
            yield RedisSource(client, url, names)
        return
    host, port = url.hosts[0]
    connection = amqp.Connection(
        f"[{host}]:{port}" if ":" in host else f"{host}:{port}",
        *(url.username or "guest", url.password or "guest"),
        virtual_host=url.path,
        ssl=url.amqp_tls or False,
        connect_timeout=TIMEOUT,
        socket_settings=SOCKET_SETTINGS,
    )
    try:
        with url.errors():
            connection.connect()
            source = RabbitSource(connection, url, names if complete else ())
        with contextlib.closing(source):
            yield source
    finally:
        with contextlib.suppress(OSError, amqp.AMQPError):
            if connection.connected:  # during an alarm, RabbitMQ does not reply to a publisher
                connection.sock.settimeout(TIMEOUT)
            connection.close()  # unlike `collect`, waits until the broker has the acknowledgements


def glob(prefix: str) -> str:
    """Return the Redis pattern for all keys that start with ``prefix``."""
    return re.sub(r"[][*?\\]", r"\\\g<0>", prefix) + "*"


def _text(value: bytes) -> str:
    return value.decode(errors="replace")


class RedisSource:
    """The keys of kombu's Redis transport: a list per queue and priority, and a hash of delivered messages.

    Producers push to the head of a list, so the tail has the oldest message and stays in place.
    """

    def __init__(self, client: Any, url: ServerUrl, names: Collection[str]) -> None:
        self._client, self._database, self._names = client, url.path, names
        self._prefix = url.options.get("global_keyprefix", "")
        self._separator, self._has_separator = url.options.get("sep", _SEPARATOR), "sep" in url.options
        self._unacked = self._prefix + url.options.get("unacked_key", "unacked")
        self._index = self._prefix + url.options.get("unacked_index_key", "unacked_index")
        #: The keys of all exchanges' bindings, whatever their prefix. Every producer and worker writes one.
        self._exchanges: list[str] | None = None
        #: The lists that have held tasks, or None before the first scan.
        self._seen: set[bytes] | None = None
        self.rewind()

    def rewind(self) -> None:
        """See `Source`."""
        #: Queue -> its lists, most urgent first.
        self._lists: dict[str, list[bytes]] = {}
        #: List -> the number of messages at its tail that were read.
        self._read: Counter[bytes] = Counter()
        self._tags: set[bytes] = set()
        #: Queue -> the unread messages that were delivered to a worker, but never acknowledged.
        self._delivered: defaultdict[str, list[Found]] = defaultdict(list)

    def queues(self, *, everywhere: bool = False) -> dict[str, int]:
        """See `Source`."""
        self._load_delivered()
        counts = Counter({queue: len(found) for queue, found in self._delivered.items()})
        self._lists = defaultdict(list)
        for key in self._find_lists(everywhere=everywhere):
            queue = _text(key).removeprefix(self._prefix)
            if queue not in self._names:
                queue = re.sub(rf"{re.escape(self._separator)}\d$", "", queue)
            # The database may also hold the lists of other programs, and the results of unordered chords.
            ends = (_from_redis(self._client.lindex(key, end)) for end in (0, -1))
            if queue in self._names or (not _NOT_TASKS.fullmatch(queue) and any(ends)):
                self._lists[queue].append(key)
                counts[queue] += max(self._client.llen(key) - self._read[key], 0)
        self._seen = {*(self._seen or ()), *chain(*self._lists.values())}
        return dict(+counts)

    def _find_lists(self, *, everywhere: bool) -> list[bytes]:
        # A scan examines every key of the database, which may also be a large cache.
        if everywhere or self._seen is None:
            return sorted(set(self._client.scan_iter(glob(self._prefix), SCAN_COUNT, "list")))
        levels = ["", *(self._separator + level for level in _PRIORITIES)]
        known = {f"{self._prefix}{name}{level}".encode() for name in self._names for level in levels}
        keys = sorted(known | self._seen)
        with self._client.pipeline(transaction=False) as reading:
            for key in keys:
                reading.type(key)
            return [key for key, kind in zip(keys, reading.execute(), strict=True) if kind == b"list"]

    def _load_delivered(self) -> None:
        for tag, raw in self._client.hscan_iter(self._unacked, count=SCAN_COUNT):
            if tag not in self._tags:
                self._tags.add(tag)
                try:
                    envelope, exchange, key = json.loads(raw)
                    queue, message = self._route(exchange, key), _from_redis(json.dumps(envelope))
                except ValueError, TypeError, re.error:
                    queue, message = self._unacked, None
                self._delivered[queue].append(Found(message, partial(self._acknowledge, tag)))

    def _route(self, exchange: str, key: str) -> str:
        for member in sorted(self._client.smembers(self._prefix + _BINDINGS + exchange)) if exchange else ():
            bound, _, rest = _text(member).partition(self._separator)
            pattern, _, queue = rest.partition(self._separator)  # only a topic exchange has a pattern
            if re.match(pattern, key) if pattern else bound == key:
                return queue
        return str(key)

    def _acknowledge(self, tag: bytes) -> None:
        self._client.pipeline().hdel(self._unacked, tag).zrem(self._index, tag).execute()
        self._tags.discard(tag)

    def effect(self, queue: str) -> Effect:  # noqa: ARG002 - the signature of `Source`
        """See `Source`."""
        return Effect.NONE

    def read(self, queue: str, limit: int) -> list[Found]:
        """See `Source`."""
        found = self._delivered[queue][:limit]
        del self._delivered[queue][:limit]
        for key in self._lists.get(queue, ()):
            if wanted := limit - len(found):
                entries = self._client.lrange(key, -self._read[key] - wanted, -self._read[key] - 1)
                self._read[key] += len(entries)
                found += [Found(_from_redis(raw), partial(self._remove, key, raw)) for raw in entries[::-1]]
        return found

    def _remove(self, key: bytes, raw: bytes) -> None:
        self._client.lrem(key, -1, raw)  # by value: RPOP could take a message that a worker has put back
        self._read[key] -= 1

    def _bindings(self) -> dict[str, list[str]]:
        """Return the names of the exchanges under each key prefix."""
        if self._exchanges is None:
            self._exchanges = [*map(_text, self._client.scan_iter(f"*{_BINDINGS}*", SCAN_COUNT, "set"))]
        found = defaultdict(list)
        for prefix, _, exchange in (key.partition(_BINDINGS) for key in self._exchanges):
            found[prefix].append(exchange)
        return dict(found)

    def mistakes(self) -> list[str]:
        """See `Source`."""
        bindings = self._bindings()
        if bindings and self._prefix not in bindings:
            advice = (
                f"append ?global_keyprefix={min(bindings)} to" if min(bindings) else "remove the prefix from"
            )
            return [f"Celery has not used this database with this key prefix: {advice} the URL"]
        # Flower and other apps may have used their own separator for commands and events.
        exchanges = [
            binding for binding in bindings.get(self._prefix, ()) if not _NOT_TASKS.fullmatch(binding)
        ]
        keys = [self._prefix + _BINDINGS + exchange for exchange in exchanges if exchange != "celeryev"]
        members = [_text(member) for key in keys for member in self._client.smembers(key)]
        # A binding is a routing key, a pattern and a queue. Only a topic exchange has a pattern.
        foreign = [member for member in members if self._separator not in member]
        doubled = ((key, twice) for key in foreign for twice in re.findall(r"([\W_]+)\1", key))
        used = Counter(twice for listing, twice in doubled if listing.count(twice) == 2)  # noqa: PLR2004
        split = [
            queue for queue in used if any(re.search(rf"{re.escape(queue)}\d$", name) for name in self._lists)
        ]
        if not foreign or (foreign != members and (self._has_separator or not split)):
            return []
        separator = max(split or used, key=used.__getitem__, default="")
        advice = f"append ?sep={quote(separator, safe=':') or 'SEPARATOR'} to"
        advice = "remove ?sep= from" if separator == _SEPARATOR else advice
        return [f"the app has another `sep` in its broker_transport_options: {advice} the URL"]

    def obstacles(self) -> list[str]:
        """See `Source`."""
        found = [] if self._bindings() else ["Celery has not used this database: check the URL"]
        # A worker keeps the connection on which it waited for messages, until its last task has finished.
        workers = self._clients("brpop")
        if workers is None:
            return [*found, "cannot check that the old workers have stopped: CLIENT LIST is not allowed"]
        return found + [f"an old worker on {host} is still running" for host in workers]

    def awaited(self) -> str:
        """See `Source`."""
        return ", ".join(f"a producer on {host}" for host in self._clients("lpush") or ())

    def _clients(self, command: str) -> list[str] | None:
        try:
            clients = [client for client in self._client.client_list() if client["db"] == self._database]
        except redis.exceptions.ResponseError:
            return None
        return sorted({client["addr"].rpartition(":")[0] for client in clients if client["cmd"] == command})


def _from_redis(raw: bytes | str | None) -> Message | None:
    """Convert a message in the JSON envelope of kombu's virtual transports. Return None for anything else."""
    try:
        envelope = json.loads(raw or "")
        given, body = dict(envelope["properties"]), envelope["body"]
        body = base64.b64decode(body) if given.pop("body_encoding", None) == "base64" else body.encode()
        for name in ("delivery_info", "delivery_tag"):
            given.pop(name, None)
        headers, properties = custom_properties.pack(
            header_times.pack(_for_amqp(envelope.get("headers") or {})), given
        )
        properties = {
            name: _for_amqp(properties[name]) for name, _ in amqp.Message.PROPERTIES if name in properties
        }
        priority = priority_order.number(given.get("priority"))
        properties |= {
            "content_type": envelope.get("content-type"),
            "content_encoding": envelope.get("content-encoding"),
            "priority": priority_order.for_rabbitmq(priority, range(priority_order.LAST + 1)),
        }
        message = Message(body, properties, {**headers, priority_order.HEADER: priority})
        message.encoding_error()  # raises for a property of the wrong type
    except Exception:  # noqa: BLE001 - the decoder of a registered JSON type may raise anything
        return None
    return message


def _for_amqp(value: Any) -> Any:
    """Replace the types that kombu's JSON has and AMQP lacks, such as a task id that is a UUID, with text."""
    if isinstance(value, dict):
        return {name: _for_amqp(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_for_amqp(item) for item in value]
    if value is None or isinstance(value, (str, bytes, int, float)):
        return value
    if isinstance(value, datetime) and value.year > 1970:  # noqa: PLR2004 - AMQP has no earlier timestamps
        return value
    return value.isoformat() if hasattr(value, "isoformat") else str(value)


class RabbitSource:
    """The queues of a virtual host. AMQP cannot list them, so the management API does.

    Messages are fetched one by one. A consumer would look like a worker, and delete an auto-delete queue.
    """

    def __init__(self, connection: Any, url: ServerUrl, required: Collection[str]) -> None:
        self._connection, self._url, self._required = connection, url, set(required)
        self._declared: list[Any] = []
        self._classic: set[str] = set()
        #: The queues that were read, unless they are known to be classic.
        self._fetched: set[str] = set()
        #: The number of unacknowledged messages of all clients.
        self._unacknowledged = 0
        #: Delivery tag -> queue and message, for the messages that were read but not removed.
        self._held: dict[int, tuple[str, Message]] = {}
        # A missing queue closes the channel, which would requeue the messages that were read on it.
        self._channel, self._probe = connection.channel(), connection.channel()
        default = f"https://{url.hosts[0][0]}:15671" if url.tls else f"http://{url.hosts[0][0]}:15672"
        ca = Path(url.tls["ssl_ca_certs"]).read_text(encoding="utf-8") if "ssl_ca_certs" in url.tls else ""
        address = url.options.get("management_url", default)
        login = (url.username or "guest", url.password or "guest")
        self._api: Any = rabbitmq_api.HttpApi(address, *login, ca, timeout=TIMEOUT)

    def _listed(self) -> list[Queue]:
        try:
            queues = statistics.read(partial(self._api.request, "GET"), self._url.path) if self._api else {}
        except rabbitmq_api.ERRORS as error:
            if not self._required:
                raise BadInputError(
                    f"cannot list the queues of {self._url} with RabbitMQ's management API:"
                    f" {getattr(error, 'reason', type(error).__name__)}",
                    next_step="append ?management_url=http://HOST:PORT to the URL and give the user the tag"
                    " `management`, or name each queue of `rabbitmqctl list_queues` with --queue",
                ) from None
            self._api, queues = None, {}
        return [
            queue for queue in queues.values() if not (queue.exclusive or _NOT_TASKS.fullmatch(queue.name))
        ]

    def mistakes(self) -> list[str]:
        """See `Source`."""
        return []

    def queues(self, *, everywhere: bool = False) -> dict[str, int]:  # noqa: ARG002 - as in `Source`
        """See `Source`."""
        listed, self._declared = self._listed(), []
        self._classic = {queue.name for queue in listed if queue.type == "classic"}
        self._unacknowledged = sum(queue.unacknowledged for queue in listed)
        for name in sorted({queue.name for queue in listed} | self._required):
            try:
                self._declared.append(self._probe.queue_declare(name, passive=True))
            except amqp.NotFound:
                if name in self._required:
                    raise BadInputError(f"--queue: {self._url} has no queue {name!r}") from None
        return {
            declaration.queue: declaration.message_count
            for declaration in self._declared
            if declaration.message_count
        }

    def effect(self, queue: str) -> Effect:
        """See `Source`."""
        return Effect.FLAGGED if queue in self._classic else Effect.COUNTED

    def read(self, queue: str, limit: int) -> list[Found]:
        """See `Source`."""
        found: list[Found] = []
        self._channel.auto_decode = False
        while len(found) < limit and (delivery := self._channel.basic_get(queue)):
            message = Message.received(delivery)
            self._held[message.tag] = queue, message
            self._fetched |= {queue} - self._classic
            # A classic queue treats priority 0 as none, but a quorum queue as lower than none (4.3).
            properties = message.properties | {"priority": message.properties.get("priority") or None}
            found.append(Found(replace(message, properties=properties), partial(self._remove, message.tag)))
        return found

    def _remove(self, tag: int) -> None:
        self._channel.basic_ack(tag)
        del self._held[tag]

    def rewind(self) -> None:
        """See `Source`."""
        self._channel.close()
        self._channel, self._held = self._connection.channel(), {}

    def close(self) -> None:
        """Replace each message that was read from a quorum queue, but not removed, with a copy at its end.

        Unlike a requeue, this counts no delivery, so an import can fail any number of times. After an error,
        the broker requeues the remaining messages.
        """
        with contextlib.suppress(OSError, amqp.AMQPError, ClusterkitError):
            publisher = Publisher(self._connection, SimpleNamespace(queues=()))
            for tag, (queue, message) in list(self._held.items()):
                is_intact = UNREADABLE not in message.headers and not message.encoding_error()
                if is_intact and self.effect(queue) is Effect.COUNTED:
                    publisher.move(message, queue, partial(self._remove, tag))
            for queue in self._fetched:  # or the next import could take this one for a worker
                self._has_other_consumer(queue)

    def _has_other_consumer(self, queue: str) -> bool:
        # A quorum queue counts each fetched message as a consumer, until it has processed the ack (4.2).
        own = sum(name == queue for name, _ in self._held.values()) if queue in self._fetched else 0
        deadline = time.monotonic() + (_ACK_TIMEOUT if queue in self._fetched else 0)
        while self._probe.queue_declare(queue, passive=True).consumer_count > own:
            if time.monotonic() >= deadline:
                return True
            time.sleep(0.05)
        return False

    def obstacles(self) -> list[str]:
        """See `Source`."""
        if not self._declared:  # the old workers may be running on the right virtual host
            return [f"{self._url} has no task queues: check the name of the virtual host"]
        used = (declaration.queue for declaration in self._declared if declaration.consumer_count)
        return [
            f"an old worker still consumes from {queue}" for queue in filter(self._has_other_consumer, used)
        ]

    def awaited(self) -> str:
        """See `Source`."""
        # A worker that is shutting down consumes nothing, but keeps its messages until it exits.
        return "a client that holds unacknowledged messages" if self._unacknowledged > len(self._held) else ""
