"""Sends the members of a group, a chord's header or chunks through a `Pipeline`.

The wait for the confirms moves to the end of the group. The pipeline uses a second channel on the connection
of Celery's pooled producer. Celery builds and serializes each message, so signals, routers, stamps and
overridden methods work as for a single call. Copying similar members from a template would halve the
sender's CPU time, but the app's code can run between any two members.

Members are never read ahead, because their generator may block.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from amqp.exceptions import ChannelError
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.app import call_path
from clusterkit.runtime.contract import size_limits
from clusterkit.runtime.core.publish.deadline import MAX_NODE_TIMEOUT
from clusterkit.runtime.core.publish.frames import CapturingProducer, check_size, has_custom_call
from clusterkit.runtime.core.publish.pipeline import FULL, WINDOW, Message, Pipeline
from clusterkit.runtime.core.publish.producer import Producer, in_group
from clusterkit.runtime.errors import PublishTimeoutError

#: The ranges of positions that an error's note lists.
_MAX_RANGES: Final = 8


def send(
    app: Celery, producer: Any, members: Iterable[Any], apply: Callable[[Iterable[Any], Any], Iterable[Any]]
) -> list[Any]:
    """Send ``members`` with ``apply(members, producer)``, and return their results once all are confirmed.

    An exception gets the attributes ``members_sent`` and ``members_unknown``: dicts of position -> result,
    for the members that will run and for those that may run, perhaps in part. No other member was sent.
    """
    app = app.amqp.app  # instead of a proxy
    outer: _Group | None = in_group.top
    with app.producer_or_acquire(producer) as acquired:  # type: ignore[attr-defined, unused-ignore]
        is_nested = outer is not None and outer.app is app
        if is_nested or not _can_pipeline(acquired):
            return list(apply(_outside(members), acquired))
        group = _Group(app, acquired)
        in_group.push(group)
        try:
            group.run(apply(group.noting(_outside(members)), acquired))
        except BaseException as error:
            group.describe(error)
            raise
        finally:
            in_group.pop()
        return group.results


def _can_pipeline(producer: Any) -> bool:
    return getattr(producer, "is_pooled", False) and producer.connection.transport.driver_type == "amqp"


def _suspended(call: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Return the value of ``call``, whose messages do not belong to the current group."""
    in_group.push(None)
    try:
        return call(*args, **options)
    finally:
        in_group.pop()


def _outside(members: Iterable[Any]) -> Iterator[Any]:
    """Yield ``members``. A task that their generator sends is no member, and waits for its own confirm."""
    iterator = iter(members)
    while (member := _suspended(next, iterator, None)) is not None:
        yield member


def _uses_default_retries(app: Celery, options: Mapping[str, Any]) -> bool:
    """Return whether a call with ``options`` retries a failed publish for as long as any other call."""
    retry = options.get("retry")
    return bool(app.conf.task_publish_retry if retry is None else retry) and not options.get("timeout")


class _Group(CapturingProducer):
    """The producer of one group's messages. A message's number is the position of its member."""

    def __init__(self, app: Celery, pooled: Producer) -> None:
        super().__init__(pooled.connection)
        self.app, self._pooled = app, pooled
        self.connections = app.pool
        self.results: list[Any] = []
        self._prepared: list[Any] = []
        self._pipeline: Pipeline | None = None
        #: An error that has left the pipeline unusable, and the error for the first refused message.
        self._failure: BaseException | None = None
        self._refusal: Exception | None = None
        self._confirmed: set[int] = set()
        self._refused: set[int] = set()
        self._unconfirmed: set[int] = set()
        #: The position of the last member of which a message may have reached the broker.
        self._last = -1

    def noting(self, members: Iterable[Any]) -> Iterator[Any]:
        """Yield Celery's ``(signature, result, group id)`` of each member, and keep the result."""
        try:
            for member in members:
                self._prepared.append(member[1])
                yield member
        except Exception:  # Celery takes the next member after it has sent one, and before it yields that one
            self.results = self._prepared[: self._last + 1]
            raise

    def run(self, results: Iterable[Any]) -> None:
        """Send the members by iterating over their ``results``, and wait for the confirms."""
        try:
            for result in results:
                self.results.append(result)
                self._raise_if_stopped()
        except Exception as error:
            # A bad member must not leave the earlier ones unconfirmed.
            if not isinstance(error, SoftTimeLimitExceeded):
                with contextlib.suppress(Exception):
                    self._settle()
            raise
        else:
            self._settle()
            self._raise_if_stopped()
        finally:
            if self._pipeline:  # its confirms would be mistaken for those of the next group
                self._unconfirmed = {message.number for message in self._pipeline.unconfirmed}
                self._pipeline.close()
                self._pooled.revive(self.connection)

    def send_with(  # noqa: PLR0913, PLR0917
        self, send: Callable[..., Any], app: Celery, producer: Any, name: str, message: Any, options: Any
    ) -> Any:
        """Call ``send``, the function of ``app`` that publishes a task message, with the right producer."""
        chosen = self._producer_for(producer, name, options) if app is self.app else producer
        return _suspended(send, chosen, name, message, **options)  # a signal receiver may send tasks too

    def acquire(self, **_: Any) -> Producer:
        """Act as the producer pool for a nested chain or chord.

        Celery would take a second producer, and deadlock once groups hold all producers of the pool.
        """
        producer: Producer = self.app.amqp.pooled_producer(self.connection)
        producer.deadline, producer.is_borrowed = self._pooled.deadline, True
        return producer

    def _producer_for(self, producer: Any, name: str, options: Mapping[str, Any]) -> Any:
        """Return the producer for a message of task ``name``, instead of ``producer``.

        A call keeps ``producer``, which waits for the confirm, if the app may handle publish errors itself,
        or has replaced a method that the pipeline would bypass.
        """
        if (
            not has_custom_call(self.app, self.app.tasks.get(name, name))
            and call_path.has_stock_publish()
            and getattr(producer, "is_pooled", False)
            and _uses_default_retries(self.app, options)
        ):
            return self
        self._settle()  # keeps the order of the members
        self._raise_if_stopped()
        self._last = len(self.results)
        return producer

    def send(self, body: Any, *args: Any) -> None:
        """Write a serialized message to the broker, without waiting for its confirm."""
        super().send(body, *args)
        captured = self.captured.pop()
        message = captured.to_message(self.app, len(self.results))
        check_size(message, captured.content.headers.get("task"), size_limits.largest(self.app))
        self._raise_if_stopped()
        if self._pipeline is None:
            self._pipeline = self._borrow()
        self._last = message.number
        try:
            self._pipeline.declare(captured.declare)
            self._pipeline.send(message, more=True)
        except BaseException as error:  # noqa: BLE001 - raised by the next line
            self._failure = error
            self._raise_if_stopped()

    def _borrow(self) -> Pipeline:
        pipeline = getattr(self.connection, "clusterkit_pipeline", None)
        self.connection.clusterkit_pipeline = None
        pipeline = pipeline or Pipeline(
            self.app,
            self,
            window=WINDOW,
            timeout=None,
            connection=self.connection,
            node_timeout=MAX_NODE_TIMEOUT,
        )
        pipeline.reuse(self.app, self, timeout=self._pooled.deadline)
        return pipeline

    def _settle(self) -> None:
        """Wait for all confirms, and give the connection back to the pooled producer."""
        if self._pipeline and not self._failure:
            try:
                self._pipeline.finish()
            except BaseException as error:  # noqa: BLE001 - raised by `_raise_if_stopped`
                self._failure = error
                self._raise_if_stopped()
            self._pipeline.release()
            self.connection.clusterkit_pipeline, self._pipeline = self._pipeline, None
            self._pooled.revive(self.connection)  # the pipeline may have reconnected

    def _raise_if_stopped(self) -> None:
        if error := self._failure or self._refusal:
            with internals.library_errors(self.connection):
                raise error

    def confirmed(self, message: Message) -> None:
        """Note that a member, or a part of it, will run."""
        self._confirmed.add(message.number)

    def refused(self, message: Message, reason: str) -> None:
        """Stop the group with the error that a single call would raise."""
        self._refused.add(message.number)
        self._refusal = self._refusal or (
            PublishTimeoutError(
                "the broker refused the message: the queue is full",
                next_step="run clusterkit status to check for alarms and full queues",
            )
            if reason == FULL
            else ChannelError(f"NO_ROUTE - {reason}", None, "Basic.return", 312)
        )

    def describe(self, error: BaseException) -> None:
        """Record in ``error`` which members were sent."""
        done = len(self.results)
        partial = self._refused & self._confirmed
        unknown = self._unconfirmed | partial | ({done} - self._refused if self._last == done else set())
        sent = sorted(set(range(done)) - unknown - self._refused)
        with contextlib.suppress(AttributeError, TypeError):  # some exceptions are immutable
            error.members_sent = {number: self._prepared[number] for number in sent}  # type: ignore[attr-defined]
            error.members_unknown = {number: self._prepared[number] for number in sorted(unknown)}  # type: ignore[attr-defined]
            error.add_note(
                f"members of the group that were sent and will run: {_ranges(sent)}; that may run:"
                f" {_ranges(sorted(unknown))}. See the attributes members_sent and members_unknown"
            )


def _ranges(positions: list[int]) -> str:
    """Return the count and the ranges of sorted ``positions``, such as "4 (positions 0-2, 7)"."""
    runs = [[*run] for _, run in itertools.groupby(enumerate(positions), lambda pair: pair[1] - pair[0])]
    texts = [f"{run[0][1]}-{run[-1][1]}" if run[1:] else f"{run[0][1]}" for run in runs[:_MAX_RANGES]]
    more = ", ..." if runs[_MAX_RANGES:] else ""
    return f"{len(positions)} (positions {', '.join(texts)}{more})" if positions else "none"
