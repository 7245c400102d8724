"""Submit many tasks with publisher confirms, about 17 times as fast as a loop of `apply_async`.

```python
submission = submit_many(is_prime, range(1_000_000))
submission[41].get()

for index, outcome in submit_many(price, rows, job="prices").as_completed():  # resumes if run again
    print(rows[index], outcome.result)
```

The messages are the same as those of `apply_async`. The speed comes from sending without waiting for each
confirm, and from encoding the parts that all messages share only once.
"""

from __future__ import annotations

import contextlib
import copy
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import celery
from celery import Celery, current_app, states, uuid
from celery.backends.base import DisabledBackend
from celery.canvas import Signature
from celery.result import AsyncResult, EagerResult, assert_will_not_block  # type: ignore[attr-defined, unused-ignore]

from clusterkit.runtime.compat import internals
from clusterkit.runtime.contract import job_records
from clusterkit.runtime.core.publish import job_context, jobs
from clusterkit.runtime.core.publish.frames import Maker
from clusterkit.runtime.core.publish.jobs import Call
from clusterkit.runtime.core.publish.pipeline import WINDOW, Message, Pipeline
from clusterkit.runtime.core.publish.producer import AMQP
from clusterkit.runtime.core.store.outcomes import Outcome, Results
from clusterkit.runtime.errors import BadInputError, PublishTimeoutError, RefusedError

__all__ = [
    "WINDOW",
    "Completions",
    "Outcome",
    "Refused",
    "Submission",
    "SubmissionRefusedError",
    "SubmissionTimeoutError",
    "arguments",
    "submit_many",
]

#: Seconds between calls of `on_progress`.
PROGRESS_INTERVAL: Final = 0.2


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


class Completions:
    """The iterator that `Submission.as_completed` returns. Its length is the number of all items."""

    def __init__(self, outcomes: Iterator[tuple[int, Outcome]], total: int) -> None:
        self._outcomes, self._total = outcomes, total

    def __len__(self) -> int:
        return self._total

    def __iter__(self) -> Completions:
        return self

    def __next__(self) -> tuple[int, Outcome]:
        return next(self._outcomes)


class Submission:
    """The return value of `submit_many`: counts of the tasks, and access to their results.

    `submission[n]` is the `AsyncResult` of item `n`. Iteration yields the `AsyncResult` of every sent item.
    """

    def __init__(self, result_class: Callable[..., AsyncResult], *, ignored: bool = False) -> None:
        self._result_class = result_class
        self._ignored = ignored
        self._prefix = uuid()[: -job_records.INDEX_DIGITS]
        self._started = time.time()
        #: By index, the outcomes that are not in the store: those of refused and of eager tasks.
        self._unstored: dict[int, Outcome] = {}
        self.sent = 0
        """The number of items taken from the iterable."""
        self.confirmed = 0
        """The number of tasks that a majority of the queue's replicas has written to disk."""
        self.resumed = 0
        """How many of the confirmed tasks another run of the job has sent."""
        self.refused = 0
        """The number of tasks that the broker refused."""
        self.unknown: tuple[int, ...] = ()
        """After an error, the indexes of the unconfirmed items, which may or may not run."""

    def id(self, number: int) -> str:
        """Return the task id of the item at index `number`."""
        return job_records.task_id(self._prefix, number)

    def as_completed(self, timeout: float | None = None) -> Completions:
        """Return an iterator of `(index, outcome)` for every item, in the order in which they are found.

        A failed task raises nothing here: its `Outcome` has the exception. A task that the broker refused has
        failed with `RefusedError`. Each call reads the results again, so it sees those of retried tasks.

        Args:
            timeout: Seconds for the whole iteration. Default: no limit.

        Raises:
            BadInputError: The tasks ignore their results, or the app has no result backend.
            WaitTimeoutError: The timeout expired, and all finished tasks were yielded. Nothing is cancelled.
            ResultsExpiredError: Some results are missing, and may have expired.
            ClusterUnreachableError: The result store did not answer.
            RuntimeError: A task calls this method. As with `AsyncResult.get`, that could block the pool.
        """
        if self.sent > len(self._unstored):
            assert_will_not_block()
            if self._ignored or isinstance(self._backend, DisabledBackend):
                raise BadInputError(
                    "the tasks store no results, so there are none to wait for",
                    next_step="submit them with ignore_result=False, from an app that has a result backend",
                )
        return Completions(self._outcomes(timeout), self.sent)

    def _outcomes(self, timeout: float | None) -> Iterator[tuple[int, Outcome]]:
        yield from self._unstored.items()
        stored = [number for number in range(self.sent) if number not in self._unstored]
        if hasattr(self._backend.app, "clusterkit_recorded"):
            for number in stored:  # the `task_queue` fixture has no worker, so it fails instead of waiting
                self._backend.wait_for(self.id(number))
        yield from Results(self._backend, self._prefix, self._started).collect(stored, timeout)

    def note(self, number: int, outcome: Outcome) -> None:
        """Keep an outcome that the store does not get. Internal."""
        self._unstored[number] = outcome

    def begin(self, app: Celery, job: job_records.Job, checksums: bytes, *, restart: bool) -> jobs.Progress:
        """Start or resume ``job``, and take the task IDs of its first run. Internal."""
        wanted = replace(job, prefix=self._prefix, has_results=not self._ignored)
        progress = jobs.begin(app, wanted, self._backend, checksums, restart=restart)
        self._prefix, self._started = progress.job.prefix, progress.job.started
        return progress

    @property
    def _backend(self) -> Any:
        return self._result_class(self.id(0)).backend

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
    def __init__(
        self,
        submission: Submission,
        on_refused: Callable[[Refused], None] | None,
        on_progress: Callable[[int, int], None] | None,
    ) -> None:
        self._submission = submission
        self._on_refused, self._on_progress = on_refused, on_progress
        self._report_at = time.monotonic() + PROGRESS_INTERVAL
        self.first: Refused | None = None
        self.progress: jobs.Progress | None = None

    def report(self, *, is_last: bool = False) -> None:
        submission = self._submission
        if self._on_progress and (is_last or (submission.sent and time.monotonic() >= self._report_at)):
            self._on_progress(submission.confirmed, submission.sent)
            self._report_at = time.monotonic() + PROGRESS_INTERVAL

    def confirmed(self, message: Message) -> None:
        self._submission.confirmed += 1
        if self.progress:
            self.progress.confirm(message.number)

    def refused(self, message: Message, reason: str) -> None:
        self._submission.refused += 1
        refused = Refused(message.number, message.id, reason)
        error = RefusedError(f"task {message.id} was refused: {reason}")
        self._submission.note(message.number, Outcome(message.id, states.FAILURE, error))
        if self._on_refused:
            self._on_refused(refused)
        elif self.first is None:
            self.first = refused


def submit_many(  # noqa: PLR0913
    task: celery.Task | Signature | str,
    iterable: Iterable[Any],
    *,
    job: str | None = None,
    restart: bool = False,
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

    Sending is several times slower if Celery must build each message: with a receiver of a publish signal,
    a router function, tracing or a custom `apply_async`, and with the options `countdown`, `eta`, `expires`
    and `link`. The signals fire before the broker confirms. An app that is not connected to a cluster
    may be eager or have a non-AMQP broker. In those two cases, this function calls `apply_async` for each
    item, and keeps no record of a job.

    A job also compares the headers and arguments that a signal receiver or a base class adds, except the
    current time and the task's id. For that, a resumed job builds its first item's message without sending
    it: `before_task_publish` fires for a task that never runs, and a custom `apply_async` sees a failed
    publish. The priority, the ETA, the expiry and the links' task ids may differ between runs.

    Any exception during sending, including Ctrl-C, gets a `submission` attribute and a note with its counts.

    Args:
        task: A task, a task name, or the signature of one task. As in `Signature.delay`, an item's arguments
            precede the signature's.
        iterable: The items, consumed lazily. A tuple is unpacked as positional arguments. `arguments(...)`
            can also hold keyword arguments. Any other item becomes the task's only argument.
        job: A name that is unique in the cluster: up to 100 ASCII letters, digits and `_.:-`. A later call
            with the same name, task, items, queue, headers and links sends only what was not confirmed, and
            returns the same task ids. If another process is sending the job, the call waits for it. All
            items are read into memory and checked before the first is sent.
        restart: Whether to replace an earlier job of this name, and send all items with new ids. The earlier
            tasks are not revoked.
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
            `EncodeError`. The items before the invalid item were sent, unless `job` is set.
        JobRefusedError: The name belongs to a job with another task, or other items or options.
        ResultsExpiredError: The job's results may have expired.
        ClusterUnreachableError: The result store, which has the job's record, did not answer.
        NotAllowedError: This producer may not send to the queue, or uses `job` without `results: true`.
        amqp.exceptions.ChannelError: The broker closed the channel, for example for a missing exchange.
    """
    app = app or getattr(task, "app", None) or internals.unwrap_proxy(current_app)
    split = _arguments
    if isinstance(task, Signature):
        split, options = partial(_with_signature, task), {**task.options, **options}
        task = _task_of(task)
    _check(job, options, window, restart=restart)
    submission = Submission(
        app.AsyncResult if isinstance(task, str) else task.AsyncResult,
        ignored=bool(options.get("ignore_result", getattr(task, "ignore_result", False))),
    )
    if _is_development(app):
        send = partial(app.send_task, task) if isinstance(task, str) else task.apply_async
        return _send_each(partial(send, **options), map(split, iterable), submission, on_progress)
    counter = _Counter(submission, on_refused, on_progress)
    if job is None:
        maker, first = Maker(app, task, options), None
    else:
        # A generator may change an item after yielding it.
        items = iterable if isinstance(iterable, (list, tuple, range)) else list(map(copy.deepcopy, iterable))
        name = task if isinstance(task, str) else task.name
        digest = jobs.digest(app, task, options, map(split, items), checksums := bytearray())
        wanted = job_records.Job(job, name, "", len(items), digest, time.time())
        call = split(items[0]) if items else None
        counter.progress, maker, first = _begin(
            app, task, options, wanted, bytes(checksums), call, submission, restart=restart
        )
        iterable = items
    seconds = app.conf.get("clusterkit_publish_deadline") if timeout is None else timeout
    pipeline = Pipeline(app, counter, window=window, timeout=seconds)
    try:
        _send(maker, first, pipeline, map(split, iterable), submission, counter)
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
        if counter.progress:
            counter.progress.close()
    if counter.first:
        refusal = SubmissionRefusedError(
            f"task {counter.first.number} (id {counter.first.id}) was refused: {counter.first.reason};"
            f" {submission.confirmed} of {submission.sent} tasks are confirmed and will run",
            next_step="check the queues with clusterkit status, or pass on_refused= to skip refused tasks",
        )
        refusal.submission, refusal.first = submission, counter.first
        raise refusal
    return submission


def _begin(  # noqa: PLR0913, PLR0917
    app: Celery,
    task: celery.Task | str,
    options: dict[str, Any],
    wanted: job_records.Job,
    checksums: bytes,
    call: Call | None,
    submission: Submission,
    *,
    restart: bool,
) -> tuple[jobs.Progress, Maker, Message | None]:
    """Start or resume a job whose first item is ``call``. For a new job, also return that item's message."""
    # The start of the job identifies an item's call, however many runs of the script send it.
    maker, first = Maker(app, task, options, wanted.started), None
    if call is not None:
        if restart or not jobs.exists(app, wanted.name):
            first = maker.message(0, submission.id(0), *call)
        message = first or job_context.unsent(app, task, options, call)
        wanted = replace(wanted, context=job_context.of(message, options, call, wanted.started))
    progress = submission.begin(app, wanted, checksums, restart=restart)
    if first and first.id == submission.id(0):
        return progress, maker, first
    return progress, Maker(app, task, options, progress.job.started), None


def _check(job: str | None, options: dict[str, Any], window: int, *, restart: bool) -> None:
    for name in ("task_id", "correlation_id"):
        if name in options:
            raise BadInputError(f"submit_many: {name} is not supported (each task gets its own id); omit it")
    if window < 1:
        raise BadInputError(f"submit_many: window must be at least 1, not {window}")
    if job is not None:
        job_records.check_name(job)
    elif restart:
        raise BadInputError("submit_many: restart=True needs a job; pass job=NAME, or omit restart")


def _task_of(signature: Signature) -> celery.Task | str:
    """Return the task of ``signature``, or its name if the signature's app does not have the task."""
    if signature.subtask_type:
        raise BadInputError(
            f"submit_many: the signature is a {signature.subtask_type}, not a single task",
            next_step="pass the first task, and the following steps as link=",
        )
    if signature.immutable:
        raise BadInputError(
            f"submit_many: the signature of {signature.task} is immutable, so it would ignore the items",
            next_step="use .s() instead of .si()",
        )
    try:
        return signature.type
    except KeyError:
        return str(signature.task)


def _is_development(app: Celery) -> bool:
    if hasattr(app, "clusterkit_recorded"):  # by the `task_queue` fixture
        return True
    return not isinstance(app.amqp, AMQP) and (
        app.conf.task_always_eager or app.connection_for_write().transport.driver_type != "amqp"
    )


def _send_each(
    send: Callable[..., Any],
    calls: Iterable[Call],
    submission: Submission,
    on_progress: Callable[[int, int], None] | None,
) -> Submission:
    try:
        for number, (args, kwargs) in enumerate(calls):
            result = send(args, dict(kwargs), task_id=submission.id(number))
            if isinstance(result, EagerResult):
                outcome = Outcome(result.id, result.state, result.result, result.traceback)  # type: ignore[arg-type, unused-ignore]
                submission.note(number, outcome)
            submission.sent = submission.confirmed = number + 1
    except BaseException as error:
        _attach(submission, error)
        raise
    if on_progress:
        on_progress(submission.confirmed, submission.sent)
    return submission


def _send(  # noqa: PLR0913, PLR0917
    maker: Maker,
    first: Message | None,
    pipeline: Pipeline,
    calls: Iterable[Call],
    submission: Submission,
    counter: _Counter,
) -> None:
    declared: list[Any] = []
    progress = counter.progress

    def pause() -> None:
        pipeline.finish()
        counter.report()

    items = _unconfirmed(calls, progress, submission, pause) if progress else enumerate(calls)
    while True:
        try:
            number, call = next(items)
            message = first if first and not number else maker.message(number, submission.id(number), *call)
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
        if progress:
            progress.save()  # before the next message, so that at most `window` tasks are in doubt
        if counter.first:
            break
        counter.report()
    pipeline.finish()
    if progress:
        progress.save()
    counter.report(is_last=True)


def _unconfirmed(
    calls: Iterable[Call], progress: jobs.Progress, submission: Submission, pause: Callable[[], None]
) -> Iterator[tuple[int, Call]]:
    """Yield the calls that no other run has had confirmed, with their indexes, and count the others."""
    for number, call in enumerate(calls):
        if progress.must_send(number, pause):
            yield number, call
        else:
            submission.sent += 1
            submission.confirmed += 1
            submission.resumed += 1


def _attach(submission: Submission, error: BaseException) -> None:
    with contextlib.suppress(AttributeError, TypeError):  # some exceptions are immutable
        error.submission = submission  # type: ignore[attr-defined]
        error.add_note(
            f"submit_many: {submission.confirmed} of {submission.sent} tasks are confirmed,"
            f" {submission.refused} refused, {len(submission.unknown)} unknown; the attribute `submission`"
            " has their ids"
        )


def _with_signature(signature: Signature, item: Any) -> Call:
    args, kwargs = _arguments(item)
    return (*args, *signature.args), {**signature.kwargs, **kwargs}


def _arguments(item: Any) -> Call:
    if isinstance(item, tuple):
        return item, {}
    if isinstance(item, arguments):
        return item.args, item.kwargs
    return (item,), {}
