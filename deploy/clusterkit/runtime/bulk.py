"""Submit many tasks with publisher confirms, about 17 times as fast as a loop of `apply_async`.

```python
submission = submit_many(is_prime, range(1_000_000))
submission[41].get()
```

The messages are the same as those of `apply_async`. The speed comes from sending without waiting for each
confirm, and from encoding the parts that all messages share only once.
"""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import celery
from celery import current_app, uuid

from clusterkit.runtime.compat import internals
from clusterkit.runtime.core.publish.frames import Maker
from clusterkit.runtime.core.publish.pipeline import WINDOW, Message, Pipeline
from clusterkit.runtime.core.publish.producer import AMQP
from clusterkit.runtime.errors import BadInputError, PublishTimeoutError, RefusedError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from celery import Celery
    from celery.result import AsyncResult

__all__ = [
    "WINDOW",
    "Refused",
    "Submission",
    "SubmissionRefusedError",
    "SubmissionTimeoutError",
    "arguments",
    "submit_many",
]

#: Seconds between calls of `on_progress`.
PROGRESS_INTERVAL: Final = 0.2
#: Trailing hex digits of a task id that hold the item's index. The 74 random bits before them are shared.
_COUNTER_DIGITS: Final = 12


class arguments:  # noqa: N801 - used like a function
    """Wraps the positional and keyword arguments of one task for `submit_many`: `arguments(5, base=2)`."""

    __slots__ = ("args", "kwargs")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.args, self.kwargs = args, kwargs


@dataclass(frozen=True)
class Refused:
    """A task that the broker refused and that will not run."""

    number: int
    """The index of the item in the iterable, from 0."""
    id: str
    reason: str


class Submission:
    """The return value of `submit_many`: counts of the tasks, and access to their results.

    `submission[n]` is the `AsyncResult` of item `n`. Iteration yields the `AsyncResult` of every sent item.
    """

    def __init__(self, result_class: Callable[..., AsyncResult], *, ignored: bool = False) -> None:
        self._result_class = result_class
        self._ignored = ignored
        self._prefix = uuid()[:-_COUNTER_DIGITS]
        self.sent = 0
        """The number of items taken from the iterable."""
        self.confirmed = 0
        """The number of tasks that a majority of the queue's replicas has written to disk."""
        self.refused = 0
        """The number of tasks that the broker refused."""
        self.unknown: tuple[int, ...] = ()
        """After an error, the indexes of the unconfirmed items, which may or may not run."""

    def id(self, number: int) -> str:
        """Return the task id of the item at index `number`."""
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
    """The broker stopped confirming messages. The `submission` attribute says which are unconfirmed."""

    submission: Submission


class SubmissionRefusedError(RefusedError):
    """`submit_many` stopped because a task could not be routed, or because its queue was full.

    `first` describes the first task that the broker refused. `submission` says how many tasks were sent and
    confirmed.
    """

    submission: Submission
    first: Refused


class _Counter:
    def __init__(self, submission: Submission, on_refused: Callable[[Refused], None] | None) -> None:
        self._submission = submission
        self._on_refused = on_refused
        self.first: Refused | None = None

    def confirmed(self, message: Message) -> None:  # noqa: ARG002 - the pipeline's interface
        self._submission.confirmed += 1

    def refused(self, message: Message, reason: str) -> None:
        self._submission.refused += 1
        refused = Refused(message.number, message.id, reason)
        if self._on_refused:
            self._on_refused(refused)
        elif self.first is None:
            self.first = refused


def submit_many(  # noqa: PLR0913
    task: celery.Task | str,
    iterable: Iterable[Any],
    *,
    app: Celery | None = None,
    window: int = WINDOW,
    timeout: float | None = None,
    on_progress: Callable[[int, int], None] | None = None,
    on_refused: Callable[[Refused], None] | None = None,
    **options: Any,
) -> Submission:
    """Submit `task` once for each item of `iterable`, and return when the broker has confirmed every message.

    If the connection is lost, or one of several brokers confirms nothing for 4 s, the unconfirmed messages
    are resent to the next broker. A task may then run twice with the same id. Unlike `apply_async`, this
    function does not subscribe to results, or record the tasks as children of a calling task.

    Sending is ten times slower if the app has a `before_task_publish` or `after_task_publish` receiver,
    a router function or a custom `apply_async`, because Celery must then build each
    message. Both signals fire before the broker confirms. An app that is not connected to a cluster may
    be eager or have a non-AMQP broker. In those two cases, this function calls `apply_async` for each item.

    Any exception during sending, including Ctrl-C, gets a `submission` attribute and a note with its counts.

    Args:
        task: A task or a task name.
        iterable: The items, consumed lazily. A tuple is unpacked as positional arguments. `arguments(...)`
            can also hold keyword arguments. Any other item becomes the task's only argument.
        app: The app to send with. Default: the task's app, or the current app.
        window: The maximum number of unconfirmed messages. Their total size is also limited to 16 MiB.
        timeout: Seconds to wait for the next confirm. Default: 15 in a producer, no limit in a worker.
        on_progress: Called with `(confirmed, sent)` five times a second and at the end.
        on_refused: Called for each task that is unroutable or whose queue is still full after `timeout`.
            Without this callback, the first such task stops the submission.
        **options: Options of `apply_async`, applied to every task.

    Raises:
        SubmissionTimeoutError: The broker is unreachable or blocks publishers because of an alarm.
        SubmissionRefusedError: A task was refused and `on_refused` is not set. No message is unconfirmed.
        BadInputError: An option or an item is invalid. An invalid item can also cause `TypeError` or kombu's
            `EncodeError`. The items before the invalid item were sent.
        NotAllowedError: This producer may not send to the queue.
        amqp.exceptions.ChannelError: The broker closed the channel, for example for a missing exchange.
    """
    app = app or getattr(task, "app", None) or internals.unwrap_proxy(current_app)
    for name in ("task_id", "correlation_id"):
        if name in options:
            raise BadInputError(f"submit_many: {name} is not supported (each task gets its own id); omit it")
    if window < 1:
        raise BadInputError(f"submit_many: window must be at least 1, not {window}")
    submission = Submission(
        app.AsyncResult if isinstance(task, str) else task.AsyncResult,
        ignored=bool(options.get("ignore_result", getattr(task, "ignore_result", False))),
    )
    if _is_development(app):
        send = partial(app.send_task, task) if isinstance(task, str) else task.apply_async
        return _send_each(partial(send, **options), iterable, submission, on_progress)
    counter = _Counter(submission, on_refused)
    seconds = app.conf.get("clusterkit_publish_deadline") if timeout is None else timeout
    pipeline = Pipeline(app, counter, window=window, timeout=seconds)
    try:
        _send(Maker(app, task, options), pipeline, iterable, submission, counter, on_progress)
    except BaseException as error:
        submission.unknown = tuple(sorted(message.number for message in pipeline.unconfirmed))
        if not isinstance(error, PublishTimeoutError):
            _attach(submission, error)
            raise
        timed_out = SubmissionTimeoutError(
            f"{submission.confirmed} of {submission.sent} tasks are confirmed, then: {error}",
            next_step=error.next_step,
        )
        timed_out.submission = submission
        raise timed_out from error
    finally:
        pipeline.close()
    if counter.first:
        refusal = SubmissionRefusedError(
            f"task {counter.first.number} (id {counter.first.id}) was refused: {counter.first.reason};"
            f" {submission.confirmed} of {submission.sent} tasks are confirmed and will run",
            next_step="check the queues with clusterkit cluster status,"
            " or pass on_refused= to skip refused tasks",
        )
        refusal.submission, refusal.first = submission, counter.first
        raise refusal
    return submission


def _is_development(app: Celery) -> bool:
    if hasattr(app, "clusterkit_recorded"):  # by the `task_queue` fixture
        return True
    return not isinstance(app.amqp, AMQP) and (
        app.conf.task_always_eager or app.connection_for_write().transport.driver_type != "amqp"
    )


def _send_each(
    send: Callable[..., Any],
    iterable: Iterable[Any],
    submission: Submission,
    on_progress: Callable[[int, int], None] | None,
) -> Submission:
    try:
        for number, item in enumerate(iterable):
            args, kwargs = _arguments(item)
            send(args, dict(kwargs), task_id=submission.id(number))
            submission.sent = submission.confirmed = number + 1
    except BaseException as error:
        _attach(submission, error)
        raise
    if on_progress:
        on_progress(submission.confirmed, submission.sent)
    return submission


def _send(  # noqa: PLR0913, PLR0917
    maker: Maker,
    pipeline: Pipeline,
    iterable: Iterable[Any],
    submission: Submission,
    counter: _Counter,
    on_progress: Callable[[int, int], None] | None,
) -> None:
    report_at = time.monotonic() + PROGRESS_INTERVAL
    declared: list[Any] = []
    items = enumerate(iterable)
    while True:
        try:
            number, item = next(items)
            message = maker.message(number, submission.id(number), *_arguments(item))
        except StopIteration:
            break
        except Exception:
            pipeline.finish()  # a bad item must not leave the earlier ones unconfirmed
            raise
        if maker.declare is not declared:
            declared = maker.declare
            pipeline.declare(declared)
        submission.sent += 1
        pipeline.send(message)
        if counter.first:
            break
        if on_progress and time.monotonic() >= report_at:
            on_progress(submission.confirmed, submission.sent)
            report_at = time.monotonic() + PROGRESS_INTERVAL
    pipeline.finish()
    if on_progress:
        on_progress(submission.confirmed, submission.sent)


def _attach(submission: Submission, error: BaseException) -> None:
    with contextlib.suppress(AttributeError, TypeError):  # some exceptions are immutable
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
