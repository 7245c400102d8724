"""Consume and publish raw AMQP messages without decoding them.

Messages that were read but not removed are requeued in their original position when the connection closes.
"""

from __future__ import annotations

import contextlib
import json
import random
import struct
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import Any, Final, Protocol, Self, TypeVar

import amqp
from amqp import serialization, spec
from amqp.exceptions import AMQPError, NotFound
from kombu import Connection

from clusterkit.runtime.compat.amqp.delays import delayed_key
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.queues import DELAY_EXCHANGE, EXCHANGE
from clusterkit.runtime.contract.x_death import UNLIMITED_DELIVERIES
from clusterkit.runtime.core.publish import priorities
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    PublishTimeoutError,
)
from clusterkit.runtime.monitor.queues import statistics

#: AMQP's maximum prefetch count.
_MAX_PREFETCH: Final = 65_535
#: The smallest and the largest prefetch count for a large queue, and the bytes of bodies that it aims at.
#: RabbitMQ loads all prefetched messages into its memory, and a message can have 16 MiB.
_MIN_WINDOW, _MAX_WINDOW, _WINDOW_BYTES = 16, 500, 64 * 2**20
#: Bytes of bodies up to which a queue is prefetched at once, so that even a killed reader keeps its order.
_SMALL_QUEUE: Final = 256 * 2**20
#: Seconds for each step that keeps the order of requeued messages, and between two looks at the queue.
_REQUEUE_TIMEOUT, _REQUEUE_INTERVAL = 5.0, 0.005
#: The delivery limit of a quorum queue without a policy, from RabbitMQ 4.0.
_DEFAULT_DELIVERY_LIMIT: Final = 20
#: Seconds to wait for a publisher confirm.
_CONFIRM_TIMEOUT: Final = 15.0
#: Seconds to wait for the next delivery from a non-empty queue.
_DELIVERY_TIMEOUT: Final = 5.0
#: RabbitMQ (4.2) closes a connection to which it cannot write for 30 s, and a socket becomes writable only
#: after megabytes were read. A slow caller therefore reads ahead: at this interval in seconds, so many bytes.
_READ_AHEAD_INTERVAL, _READ_AHEAD = 5.0, 4 * 2**20
#: Bytes assumed for the headers of a message.
_HEADERS: Final = 1_000
#: Seconds to wait for another reader to finish.
_OTHER_READER_TIMEOUT: Final = 10.0
#: The longest interval, in seconds, at which a waiting reader checks whether the queue is free.
_POLL_INTERVAL: Final = 0.5
#: Bytes of a message's properties and headers: RabbitMQ's `frame_max`, less the frame's own fields.
_LARGEST_PROPERTIES: Final = 131_072 - 22
#: Prefixes of the headers that RabbitMQ adds on dead-lettering and on delivery.
_DEATH_HEADERS: Final = ("x-death", "x-first-death-", "x-last-death-")
_DELIVERY_HEADERS: Final = ("x-delivery-count", "x-acquired-count")
_T = TypeVar("_T")


@dataclass(frozen=True)
class Message:
    """A raw AMQP message. ``tag`` is its delivery tag."""

    body: bytes
    properties: dict[str, Any]
    """The AMQP properties except the headers, under py-amqp's names (content_type, correlation_id, ...)."""
    headers: dict[str, Any]
    exchange: str = ""
    routing_key: str = ""
    tag: int = 0

    @classmethod
    def received(cls, message: amqp.Message) -> Self:
        """Create a message from a py-amqp delivery."""
        properties = dict(message.properties)
        headers = properties.pop("application_headers", None) or {}
        info = message.delivery_info
        body = message.body.encode() if isinstance(message.body, str) else bytes(message.body or b"")
        return cls(body, properties, headers, info["exchange"], info["routing_key"], info["delivery_tag"])

    def without_deaths(self) -> Message:
        """Return a copy without RabbitMQ's dead-letter headers."""
        return Message(self.body, self.properties, _without(self.headers, _DEATH_HEADERS))

    def to_publish(self) -> amqp.Message:
        """Return a py-amqp message to republish, without the delivery count headers and `user_id`."""
        kept = {key: value for key, value in self.properties.items() if key != "user_id"}
        return amqp.Message(self.body, application_headers=_without(self.headers, _DELIVERY_HEADERS), **kept)

    def encoding_error(self) -> str:
        """Return why AMQP cannot carry the properties and headers of this message, or "" if it can."""
        values = self.to_publish().properties
        kinds = {name: kind for name, kind in amqp.Message.PROPERTIES if values.get(name) is not None}
        try:
            size = len(serialization.dumps("".join(kinds.values()), [values[name] for name in kinds]))
        except (struct.error, ValueError, AMQPError):
            return "a header or property is out of range"
        return f"the headers exceed {_LARGEST_PROPERTIES:,} bytes" if size > _LARGEST_PROPERTIES else ""


def _without(headers: dict[str, Any], prefixes: tuple[str, ...]) -> dict[str, Any]:
    return {key: value for key, value in headers.items() if not str(key).startswith(prefixes)}


def batches(messages: Iterable[_T], size_of: Callable[[_T], int], most: int) -> Iterator[list[_T]]:
    """Yield lists of up to ``most`` ``messages``. A list ends early once it has 64 MiB of bodies."""
    batch, size = [], 0
    for message in messages:
        batch.append(message)
        size += size_of(message)
        if len(batch) >= most or size >= _WINDOW_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


class Reader:
    """A consumer that reads a queue, oldest first, and leaves messages unacknowledged until `remove`.

    ``window`` is the prefetch count. ``ready`` is the queue length when reading started.
    """

    def __init__(self, connection: Connection, queue: str, window: int = _MAX_PREFETCH) -> None:
        self._connection, self._queue, self._window = connection, queue, window
        self._received: deque[amqp.Message] = deque()
        self._held: set[int] = set()
        self._channel: Any = None
        self._tag = ""
        self._read_ahead_at = time.monotonic()
        self.ready = 0

    def __enter__(self) -> Self:
        """Start consuming. Raise `BadInputError` if the queue does not exist."""
        self._open()
        with _must_exist(self._queue):
            self.ready = self.left()
        self._consume()
        return self

    def _open(self) -> None:
        self._channel = self._connection.channel()
        self._channel.auto_decode = False

    def _consume(self) -> None:
        self._channel.basic_qos(0, self._window, False)  # noqa: FBT003 - a_global is positional
        self._tag = self._channel.basic_consume(self._queue, callback=self._keep)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        broken = kind is not None and issubclass(kind, (OSError, AMQPError, GeneratorExit, KeyboardInterrupt))
        if not broken:
            self._stop()
        # Closing the connection requeues the unacknowledged messages.

    def _stop(self) -> None:
        self._received = deque(maxlen=0)
        # The broker replies after the queue has processed all earlier acks. Without this, it may lose
        # some of more than 32 pending acks when the connection closes (rabbitmq-server issue 10327).
        self._channel.basic_cancel(self._tag)

    def _keep(self, message: amqp.Message) -> None:
        self._received.append(message)

    def messages(self, number: int) -> Iterator[Message]:
        """Yield the next ``number`` messages, or fewer if the prefetch limit is reached.

        Raises:
            ClusterUnreachableError: the broker stopped delivering, as it does during a leader election.
        """
        for count in range(number):
            if not self._make_room():
                return
            message = self.next(_DELIVERY_TIMEOUT)
            if message is None:
                raise ClusterUnreachableError(
                    f"the broker delivered {count} of {number} messages from queue {self._queue}, then none"
                    f" for {_DELIVERY_TIMEOUT:g} s; the command stopped partway",
                    next_step="check clusterkit status, then run the same command to resume",
                )
            yield message

    def _make_room(self) -> bool:
        """Return whether the broker may deliver another message."""
        return len(self._held) < self._window

    def next(self, seconds: float) -> Message | None:
        """Return the next message, or None if none arrives within ``seconds``."""
        self._make_room()
        deadline = time.monotonic() + seconds
        while not self._received:
            try:
                self._connection.drain_events(timeout=max(deadline - time.monotonic(), 0.01))
            except TimeoutError:
                return None
        if time.monotonic() - self._read_ahead_at >= _READ_AHEAD_INTERVAL:
            self._read_ahead()
        message = Message.received(self._received.popleft())
        self._held.add(message.tag)
        return message

    def _read_ahead(self) -> None:
        size = 0
        with contextlib.suppress(TimeoutError):
            while size < _READ_AHEAD:
                self._connection.drain_events(timeout=0.1)
                size += len(self._received[-1].body or b"") + _HEADERS
        self._read_ahead_at = time.monotonic()

    def remove(self, message: Message, *, all_before: bool = False) -> None:
        """Acknowledge ``message`` to remove it. With ``all_before``, acknowledge all earlier messages too."""
        self._channel.basic_ack(message.tag, multiple=all_before)
        self._held -= {tag for tag in self._held if tag <= message.tag} if all_before else {message.tag}

    def left(self) -> int:
        """Return the number of messages that are ready in the queue, or delivered but not yet read."""
        return int(self._channel.queue_declare(self._queue, passive=True).message_count) + len(self._received)


class SoleReader(Reader):
    """A `Reader` that must be the queue's only consumer, and waits up to 10 s for others to finish.

    Otherwise it would miss the unacknowledged messages that another consumer holds.

    It reads a queue of any length. A consumer holds no more than its prefetch count, so a new one takes over
    whenever that is reached. The messages of a cancelled consumer stay unacknowledged on its channel.
    ``size`` is the bytes of the queue's bodies, if known.
    """

    def __init__(self, connection: Connection, queue: str, size: int | None = None) -> None:
        self._is_small = size is not None and size <= _SMALL_QUEUE
        super().__init__(connection, queue, _MAX_PREFETCH if self._is_small else _MIN_WINDOW)
        #: The delivery tags that each cancelled consumer holds, oldest first.
        self._earlier: list[set[int]] = []
        self._largest, self._delivered = 1, 0

    def __enter__(self) -> Self:
        """Start consuming. Raise `BadInputError` if the queue does not exist or still has another reader."""
        deadline = time.monotonic() + _OTHER_READER_TIMEOUT
        self._open()
        while not self._take_turn():
            if time.monotonic() > deadline:
                raise BadInputError(
                    f"queue {self._queue} is in use by another command, or by a retry or drop in Flower",
                    next_step="wait for that to finish, then try again",
                )
            time.sleep(random.uniform(0.05, _POLL_INTERVAL))  # noqa: S311 - separates two readers
        return self

    def _take_turn(self) -> bool:
        """Try to become the queue's only consumer, and return whether that succeeded."""
        with _must_exist(self._queue):
            before = self._channel.queue_declare(self._queue, passive=True)
        if before.consumer_count:
            return False
        self._consume()
        if self._channel.queue_declare(self._queue, passive=True).consumer_count <= 1:
            self.ready = before.message_count
            return True
        self._channel.close()
        self._received.clear()
        self._delivered = 0
        self._open()
        return False

    def _keep(self, message: amqp.Message) -> None:
        self._largest = max(self._largest, len(message.body or b""))
        self._delivered += 1
        super()._keep(message)

    def _make_room(self) -> bool:
        if not super()._make_room():
            if not self._is_small:
                self._window = min(max(_WINDOW_BYTES // self._largest, _MIN_WINDOW), _MAX_WINDOW)
            self._earlier.append(self._held)
            previous, self._held, self._largest = self._tag, set(), 1
            self._consume()  # first, so that no other reader finds the queue free
            self._channel.basic_cancel(previous)
        return True

    def remove(self, message: Message, *, all_before: bool = False) -> None:
        """Acknowledge ``message`` to remove it. With ``all_before``, acknowledge all earlier messages too."""
        is_current = message.tag in self._held
        super().remove(message, all_before=all_before)
        if all_before:
            later = ({tag for tag in held if tag > message.tag} for held in self._earlier)
            self._earlier = [held for held in later if held]
        elif not is_current:
            next(held for held in reversed(self._earlier) if message.tag in held).remove(message.tag)

    def _stop(self) -> None:
        """Also requeue the messages of the earlier consumers, which closing would do in any order."""
        # Requeued messages join those of the previous reader, so unread ones would end up in front.
        deadline = time.monotonic() + _REQUEUE_TIMEOUT
        while self._delivered < self.ready and time.monotonic() < deadline and self.next(_DELIVERY_TIMEOUT):
            pass
        super()._stop()
        holding = deque(held for held in self._earlier if held)
        while self._wait_for_consumers(len(holding) + 1) and holding:
            # py-amqp has no method for a nack. The flags are `multiple` and `requeue`.
            self._channel.send_method(spec.Basic.Nack, "Lbb", (max(holding.popleft()), True, True))

    def _wait_for_consumers(self, most: int) -> bool:
        """Return whether the queue has processed the acks and nacks in time.

        The queue counts a cancelled consumer for as long as that holds messages.
        """
        deadline = time.monotonic() + _REQUEUE_TIMEOUT
        while self._channel.queue_declare(self._queue, passive=True).consumer_count > most:
            if time.monotonic() > deadline:
                return False
            time.sleep(_REQUEUE_INTERVAL)
        return True


def check_delivery_limit(get: Callable[[str], Any], vhost: str, queue: str) -> int | None:
    """Raise `ClusterkitError` if reading ``queue`` would use up its messages: each read counts as a delivery.

    ``get`` requests a path of RabbitMQ's HTTP API. Nothing is raised if it has no statistics of the queue.
    Return the bytes of the queue's bodies for a `SoleReader`, or None if they are unknown.
    """
    details = statistics.find(get, vhost, queue)
    if not details or not details.has_settings:
        return None
    limit = details.settings.get("delivery-limit", _DEFAULT_DELIVERY_LIMIT)
    if 0 <= limit < UNLIMITED_DELIVERIES:
        raise ClusterkitError(
            f"cannot read queue {queue}: its policy is missing or overridden, so RabbitMQ would delete each"
            f" message after {limit + 1} reads",
            next_step="remove any other policy that matches the queue, then run clusterkit up",
        )
    return details.size if details.counted else None


def check_queue(connection: Connection, queue: str) -> int:
    """Return the number of ready messages in ``queue``. Raise `BadInputError` if it does not exist."""
    return int(declared(connection, queue).message_count)


def declared(connection: Connection, queue: str) -> Any:
    """Return the ``message_count`` and ``consumer_count`` of ``queue``. Raise as `check_queue` does."""
    with _must_exist(queue), connection.channel() as channel:
        return channel.queue_declare(queue, passive=True)


@contextlib.contextmanager
def _must_exist(queue: str) -> Iterator[None]:
    try:
        yield
    except NotFound:
        raise BadInputError(
            f"there is no queue {queue!r} on the broker",
            next_step="run clusterkit up to declare it"
            if queue == FAILED
            else "run clusterkit status to list the queues",
        ) from None


class HasQueues(Protocol):
    """Any object that lists a cluster's task queues, such as the inventory or a `ClusterFile`."""

    @property
    def queues(self) -> Collection[str]:
        """The names of the task queues."""


class Publisher:
    """A publisher that waits for the broker's confirms. After an error, do not use it again."""

    def __init__(self, connection: Connection, cluster: HasQueues) -> None:
        self._channel: Any = connection.channel()
        self._connection = connection
        self._queues = cluster.queues
        #: The number of published messages, which is the delivery tag of the latest.
        self._count = 0
        #: Delivery tag -> whether the broker has accepted the message, or None until it answers.
        self._answers: dict[int, bool | None] = {}
        self._channel.events["basic_ack"].add(partial(self._note, is_accepted=True))
        self._channel.events["basic_nack"].add(partial(self._note, is_accepted=False))

    def publish(self, message: Message, queue: str, *, delay: int = 0) -> None:
        """Publish ``message`` to ``queue``, delayed by ``delay`` seconds. Raise as `move_all` does."""
        self.move(message, queue, lambda: None, delay=delay)

    def move(self, message: Message, queue: str, remove: Callable[[], object], *, delay: int = 0) -> None:
        """`move_all` with one message."""
        self.move_all([(message, remove)], queue, delay=delay)

    def move_all(
        self, moves: Sequence[tuple[Message, Callable[[], object]]], queue: str, *, delay: int = 0
    ) -> None:
        """Publish messages, and call the function that removes each one's original if the copy is confirmed.

        Every command and page moves messages this way. An error or a kill can therefore duplicate these
        messages, but cannot lose one. The worker's counterpart is in `worker.settle.republish`.

        Raises:
            PublishTimeoutError: the queue is full, or no confirm arrived (a message may be queued anyway).
            BadInputError: the queue does not exist, or is a control queue.
        """
        if queue.endswith(".pidbox"):  # a producer can name any queue in a dead letter's headers
            raise BadInputError(
                f"{queue} is the control queue of a worker node, which would run the message as a command",
                next_step="drop the message, or send it to a queue of the inventory",
            )
        self._answers = dict.fromkeys(range(self._count + 1, self._count + 1 + len(moves)))
        try:
            self._send([message for message, _ in moves], queue, delay)
        finally:
            for message, remove in compress(moves, self._answers.values()):
                self._announce(message, queue)
                remove()
        if not all(self._answers.values()):
            raise PublishTimeoutError(
                f"the broker refused a message: queue {queue} is full",
                next_step="wait for the queue to shrink, then run the same command to resume",
            )

    def _note(self, tag: int, multiple: bool, *, is_accepted: bool) -> None:  # noqa: FBT001 - py-amqp's call
        for earlier in range(next(iter(self._answers)) if multiple else tag, tag + 1):
            if self._answers[earlier] is None:
                self._answers[earlier] = is_accepted

    def _send(self, messages: Iterable[Message], queue: str, delay: int) -> None:
        """Publish ``messages``, and wait until the broker has answered for each."""
        # Route like a producer. Queues outside the inventory have no binding to the task exchange.
        exchange, key = EXCHANGE if queue in self._queues else "", queue
        if delay:
            exchange, key = DELAY_EXCHANGE, delayed_key(delay, queue)
        try:
            if not self._count:
                self._channel.confirm_select()
            for content in map(Message.to_publish, messages):
                if delay:
                    priority = content.properties.get("priority")
                    content.properties["priority"] = priorities.fitted(
                        priority, self._channel.connection, key
                    )
                self._count += 1
                # The channel's own method may wait for each confirm.
                amqp.Channel.basic_publish(
                    self._channel, content, exchange, key, mandatory=True, timeout=_CONFIRM_TIMEOUT
                )
            while None in self._answers.values():
                self._connection.drain_events(timeout=_CONFIRM_TIMEOUT)
        except amqp.exceptions.ChannelError as error:
            raise BadInputError(
                f"the broker cannot route to queue {queue!r}: {error}",
                next_step="run clusterkit status; if the queue is missing, check that it is in the"
                " inventory, then run clusterkit up to declare it",
            ) from error
        except (TimeoutError, amqp.exceptions.ConnectionError) as error:
            raise PublishTimeoutError(
                f"the broker did not confirm a message within {_CONFIRM_TIMEOUT:g} s: an alarm is blocking"
                f" publishers, or the broker cannot be reached. The message may have reached queue {queue}",
                next_step="check clusterkit status, then run the same command to resume",
            ) from error

    def _announce(self, message: Message, queue: str) -> None:
        if queue in self._queues:
            body = None
            with contextlib.suppress(ValueError, TypeError, RecursionError):
                body = json.loads(message.body)
            announcer.task_sent(self._connection, message.headers, queue, {}, body, is_received=True)
