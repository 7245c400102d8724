"""Submit many tasks: as safely as one by one, fifteen times as fast.

    from clusterkit.runtime.bulk import submit_many

    submission = submit_many(is_prime, range(1_000_000))
    submission[41].get()

Each message is what `apply_async` would send, and confirmed by the broker; but a thousand are on their way at
once (`pipeline`), and what they have in common is made once (`frames`).
"""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import celery
from celery import current_app, uuid

from clusterkit.runtime._publish.frames import Maker
from clusterkit.runtime._publish.pipeline import WINDOW, Message, Pipeline
from clusterkit.runtime._publish.producer import AMQP
from clusterkit.runtime.errors import BadInputError, PublishTimeoutError, RefusedError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from celery import Celery
    from celery.result import AsyncResult

#: Seconds between two calls of ``progress``.
PROGRESS_INTERVAL: Final = 0.2
#: Hexadecimal digits of an id that count the tasks of a submission; the 74 random bits before them tell
#: submissions apart.
_COUNTER_DIGITS: Final = 12


class arguments:  # noqa: N801 - reads as a call where it is used
    """The arguments of one task where there are keywords: ``arguments(5, base=2)``."""

    __slots__ = ("args", "kwargs")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.args, self.kwargs = args, kwargs


@dataclass(frozen=True)
class Refused:
    """A task that the broker did not take: it will not run."""

    number: int
    """Which of the iterable's items, from 0."""
    id: str
    reason: str


class Submission:
    """What became of the tasks of one ``submit_many``, in constant memory: ids are computed, not kept.

    ``submission[n]`` is the result of the iterable's item ``n``, made when it is asked for; iterating gives
    all of them, ``len`` is how many were sent.
    """

    def __init__(
        self, app: Celery, result_class: Callable[..., AsyncResult], *, ignored: bool = False
    ) -> None:
        self._app = app
        self._result_class = result_class
        self._ignored = ignored
        self._prefix = uuid()[:-_COUNTER_DIGITS]
        self.sent = 0
        """Items taken from the iterable."""
        self.confirmed = 0
        """Tasks that the broker has, on disk and on a majority of the queue's members."""
        self.refused = 0
        """Tasks that the broker did not take."""
        self.unknown: tuple[int, ...] = ()
        """After an error: items of which it is unknown whether the broker has them; at most a window."""

    def id(self, number: int) -> str:
        """Return the id of the task of item ``number``, from 0."""
        return f"{self._prefix}{number:012x}"

    def __len__(self) -> int:
        return self.sent

    def __getitem__(self, number: int) -> AsyncResult:
        if number < 0:
            number += self.sent
        if not 0 <= number < self.sent:
            raise IndexError(number)
        result = self._result_class(self.id(number))
        result.ignored = self._ignored
        return result

    def __iter__(self) -> Iterator[AsyncResult]:
        return (self[number] for number in range(self.sent))

    def __repr__(self) -> str:
        return (
            f"<Submission: {self.sent} sent, {self.confirmed} confirmed, {self.refused} refused,"
            f" {len(self.unknown)} unknown>"
        )


class SubmissionTimeoutError(PublishTimeoutError):
    """The broker confirmed nothing for too long; ``submission`` says what is confirmed and what unknown."""

    submission: Submission


class SubmissionRefusedError(RefusedError):
    """The broker refused a task, and nobody was there to be told; ``submission`` says what is confirmed."""

    submission: Submission
    first: Refused


class _Counter:
    """Counts what becomes of the messages of a submission."""

    def __init__(self, submission: Submission, on_refused: Callable[[Refused], None] | None) -> None:
        self._submission = submission
        self._on_refused = on_refused
        self.first: Refused | None = None

    def confirmed(self, message: Message) -> None:
        del message
        self._submission.confirmed += 1

    def refused(self, message: Message, reason: str) -> None:
        self._submission.refused += 1
        refused = Refused(message.number, message.id, reason)
        if self._on_refused:
            self._on_refused(refused)
        elif self.first is None:
            self.first = refused


def submit_many(  # noqa: PLR0913 - what apply_async takes, and how
    task: celery.Task | str,
    iterable: Iterable[Any],
    *,
    app: Celery | None = None,
    window: int = WINDOW,
    timeout: float | None = None,
    progress: Callable[[int, int], None] | None = None,
    on_refused: Callable[[Refused], None] | None = None,
    **options: Any,
) -> Submission:
    """Submit ``task`` once for each item of ``iterable``, and return when the broker has all of them.

    An item that is a tuple is a task's positional arguments, ``arguments(...)`` has keywords too, anything
    else is the only argument. The iterable may be lazy and of any length: items are taken as the broker keeps
    up. ``task`` may be a name, with ``app`` (default: the current one). ``options`` are those of
    ``apply_async``, the same for all.

    At most ``window`` messages (and 16 MiB) are unconfirmed at a time. When a connection is lost, or a node
    confirms nothing for 4 s and there are others, they are sent again, to the next broker of the list: a
    task may then run twice, under the same id. ``timeout`` is how many seconds may pass without a confirm
    (default: what the role has for one publish, 15 for producers, no limit for workers).
    ``progress(confirmed, sent)`` is called a few times a second, and at the end. ``on_refused`` is called
    for each task that no queue takes, or whose queue is still full after ``timeout``; without it the first
    one ends the submission, as it would end a loop of ``apply_async``.

    Where something looks at each message (a receiver of ``before_task_publish`` or ``after_task_publish``,
    ``task_send_sent_event``, a route that is a function, an ``apply_async`` of the task's own), each is
    made by Celery itself, which takes ten times as long. Signals then come when a message is made, before it
    is confirmed; the event ``task-sent`` is not sent. Results are not subscribed to, nor noted as children of
    a task that submits.

    Without a cluster, an eager app or one whose broker is not RabbitMQ calls ``apply_async`` for each item.

    Raises:
        SubmissionTimeoutError: the broker cannot be reached, or holds publishers back (an alarm). It is a
            ``PublishTimeoutError``; its ``submission`` says what was confirmed, and what is unknown.
        SubmissionRefusedError: a task was refused, and there is no ``on_refused``. What was sent is settled.
        BadInputError, TypeError, kombu.exceptions.EncodeError: an item, or an option, is none. Items before
            it were sent.
        NotAllowedError: this process's user may not send to that queue.
        amqp.exceptions.ChannelError: the broker closed the channel (no such exchange).

    Whatever ends it, also the iterable's own exception or Ctrl-C, has the ``submission`` as an attribute, and
    a note with its counts.
    """
    own: Celery = app or getattr(task, "app", None) or current_app._get_current_object()  # noqa: SLF001
    for name in ("task_id", "correlation_id"):
        if name in options:
            raise BadInputError(
                f"submit_many: {name} cannot be given: there are many tasks, and each has its own"
            )
    if window < 1:
        raise BadInputError(f"submit_many: window is {window}; it is 1 at least")
    submission = Submission(
        own,
        own.AsyncResult if isinstance(task, str) else task.AsyncResult,
        ignored=bool(options.get("ignore_result", getattr(task, "ignore_result", False))),
    )
    if _is_development(own):
        send = partial(own.send_task, task) if isinstance(task, str) else task.apply_async
        return _send_each(partial(send, **options), iterable, submission, progress)
    counter = _Counter(submission, on_refused)
    seconds = own.conf.get("clusterkit_publish_deadline") if timeout is None else timeout
    pipeline = Pipeline(own, counter, window=window, timeout=seconds)
    try:
        _send(Maker(own, task, options), pipeline, iterable, submission, counter, progress)
    except PublishTimeoutError as error:
        submission.unknown = _numbers(pipeline.unconfirmed)
        late = SubmissionTimeoutError(
            f"{submission.confirmed} of {submission.sent} tasks are confirmed, then: {error}",
            next_step=error.next_step,
        )
        late.submission = submission
        raise late from error
    except BaseException as error:
        submission.unknown = _numbers(pipeline.unconfirmed)
        _add(submission, error)
        raise
    finally:
        pipeline.close()
    if counter.first:
        refusal = SubmissionRefusedError(
            f"task {counter.first.number} (id {counter.first.id}) was refused: {counter.first.reason};"
            f" {submission.confirmed} of {submission.sent} tasks are confirmed and will run",
            next_step="make cluster-status shows the queues; on_refused= goes on with the others",
        )
        refusal.submission, refusal.first = submission, counter.first
        raise refusal
    return submission


def _is_development(app: Celery) -> bool:
    """Return whether ``app`` is not on a cluster, and is eager or has a broker that does not speak AMQP."""
    return not isinstance(app.amqp, AMQP) and (
        app.conf.task_always_eager or app.connection_for_write().transport.driver_type != "amqp"
    )


def _send_each(
    send: Callable[..., Any],
    iterable: Iterable[Any],
    submission: Submission,
    progress: Callable[[int, int], None] | None,
) -> Submission:
    try:
        for number, item in enumerate(iterable):
            args, kwargs = _arguments(item)
            send(args, dict(kwargs), task_id=submission.id(number))
            submission.sent = submission.confirmed = number + 1
    except BaseException as error:
        _add(submission, error)
        raise
    if progress:
        progress(submission.confirmed, submission.sent)
    return submission


def _send(  # noqa: PLR0913, PLR0917
    maker: Maker,
    pipeline: Pipeline,
    iterable: Iterable[Any],
    submission: Submission,
    counter: _Counter,
    progress: Callable[[int, int], None] | None,
) -> None:
    tell_at = time.monotonic() + PROGRESS_INTERVAL
    declared: list[Any] = []
    items = enumerate(iterable)
    while True:
        try:
            number, item = next(items)
            message = maker.message(number, submission.id(number), *_arguments(item))
        except StopIteration:
            break
        except Exception:
            pipeline.finish()  # what was sent before is no worse for it
            raise
        if maker.declare is not declared:
            declared = maker.declare
            pipeline.declare(declared)
        submission.sent += 1
        pipeline.send(message)
        if counter.first:
            break
        if progress and time.monotonic() >= tell_at:
            progress(submission.confirmed, submission.sent)
            tell_at = time.monotonic() + PROGRESS_INTERVAL
    pipeline.finish()
    if progress:
        progress(submission.confirmed, submission.sent)


def _numbers(messages: Iterable[Message]) -> tuple[int, ...]:
    return tuple(sorted(message.number for message in messages))


def _add(submission: Submission, error: BaseException) -> None:
    """Have ``error`` say what is known of ``submission``."""
    with contextlib.suppress(AttributeError, TypeError):  # some exceptions take no attributes
        error.submission = submission  # type: ignore[attr-defined]
        error.add_note(
            f"submit_many: {submission.confirmed} of {submission.sent} tasks are confirmed,"
            f" {submission.refused} refused, {len(submission.unknown)} unknown; the attribute `submission`"
            " has their ids"
        )


def _arguments(item: Any) -> tuple[Sequence[Any], Mapping[str, Any]]:
    if isinstance(item, tuple):
        return item, {}
    if isinstance(item, arguments):
        return item.args, item.kwargs
    return (item,), {}
