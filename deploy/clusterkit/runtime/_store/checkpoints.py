"""Carries the steps of a task from one run to the next (docs/decisions/0034).

The position of a task is JSON text (`Run.dump`). The store has it under `key_of`, after the number of the
latest run and a space. The message of an interrupted or retried task has it too. The later position counts.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import sys
import time
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Self

from celery import current_task, states
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.utils.log import get_logger
from redis.exceptions import RedisError

from clusterkit.runtime._compat.internals import ignores_result, unwrap_proxy
from clusterkit.runtime._compat.results.redis_client import CONNECTION_ERRORS
from clusterkit.runtime._config import stops
from clusterkit.runtime._store import backend, history, transactions
from clusterkit.runtime._store.connection import RETRY_INTERVAL, store_client
from clusterkit.runtime._store.steps import FROM_START, CheckpointError, Interrupted, Position, Run
from clusterkit.runtime._util.backoff import Backoff
from clusterkit.runtime._util.digests import digest
from clusterkit.runtime.contract import publish_ids
from clusterkit.runtime.contract.headers import CHECKPOINT, COPY_RESULT, DEATHS, ORIGIN, SENT
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.contract.store_keys import CHECKPOINTS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from celery import Celery

logger = get_logger(__name__)

#: The reason for an interruption if a later run has taken over.
SUPERSEDED: Final = "another run of the task has started"
#: Seconds between writes within a step.
INTERVAL: Final = 1.0
#: The default of the task option `clusterkit_stalled_after`, in seconds.
STALLED_AFTER: Final = 600
#: Seconds for which a position is kept: as long as a failed task, and after a success, for a redelivery.
_KEPT, _KEPT_AFTER_SUCCESS = 14 * 86_400, 600
#: Seconds to wait for each server of the store. After a failure, the task works four times as long.
_TIMEOUT, _PAUSE_FACTOR = 1.0, 4
_backoff: Final = Backoff()

# The number of a run is a time, so that it also exceeds the numbers that a failover has lost.
_CLAIM: Final = """
local last, position = string.match(redis.call('GET', KEYS[1]) or '0 ', '^(%d+) (.*)$')
local time = redis.call('TIME')
local run = math.max(last + 1, time[1] * 1000 + math.floor(time[2] / 1000))
redis.call('SET', KEYS[1], string.format('%.0f ', run) .. position, 'EX', ARGV[1])
return {run, position}
"""
_SAVE: Final = """
if tonumber(string.match(redis.call('GET', KEYS[1]) or '0', '^%d+')) > tonumber(ARGV[1]) then return 0 end
redis.call('SET', KEYS[1], ARGV[1] .. ' ' .. ARGV[2], 'EX', ARGV[3])
return 1
"""

_UNCOMMITTED: Final = (
    "a checkpoint is inside a database transaction, whose rollback would lose work. Commit inside the step's"
    " function, and pass batch_size= to commit several items at once"
)


class Attempt:
    """One call of a task's function. Every task pays for creating it, so it has no `__init__`."""

    #: The monotonic time of the call; None when the function has ended.
    started: float | None = None
    #: `Run.outer_error`.
    outer_error: BaseException | None = None
    #: Created at the first step, or before the call if the task resumes.
    run: TaskRun | None = None


attempt: Final[ContextVar[Attempt]] = ContextVar("clusterkit_attempt")


class TaskRun(Run):
    """A run of ``task`` for the message with the request ``fields``, on a worker or in the pytest plugin."""

    def __init__(self, task: Any, fields: Mapping[str, Any]) -> None:
        super().__init__()
        self.task, self.id, self.key = task, fields["id"], key_of(fields)
        self.transactions = transactions.Watch()
        self._fields, self._sent = fields, fields.get(SENT) or 0
        self._arguments = _digest_of_call(fields.get("args"), fields.get("kwargs"))
        if carried := _carried(fields):
            self._adopt(carried)
        if not hasattr(task, "clusterkit_retries_resume"):
            task.clusterkit_retries_resume = True
            task.signature_from_request = functools.partial(_retry_signature, task.signature_from_request)

    def _adopt(self, position: dict[str, Any]) -> None:
        # A newer message follows a failure. Unless the store has recorded that, it may be outside any step.
        own, earlier = self._fields.get(SENT) or 0, position.get("sent")
        is_doubtful = earlier and own > earlier and not (position.get("failed") or DEATHS in self._fields)
        self.resume(position, rewind=bool(is_doubtful))
        self._sent = max(own, earlier or 0)
        self.may_end_early = bool(position.get("succeeded")) and not is_doubtful

    def dump(self, steps: list[Position] | None = None, **more: Any) -> str:
        """Return the position, with the task's key, the time, and whether this run has made progress."""
        own = {"key": self.key, "sent": self._sent, "at": time.time(), "moved": self.has_moved}
        return super().dump(steps, **own, **more)

    def __enter__(self) -> Self:
        """Like `Run.__enter__`, but refuse a step inside Django's ``atomic()``."""
        super().__enter__()
        self.transactions.start()
        if self.transactions.in_django():
            self.refuse(_UNCOMMITTED)
        return self

    def advance(self, position: Position, value: str, done: int) -> bool:
        """Like `Run.advance`, but refuse if a rollback could undo the work before this checkpoint."""
        if not self.error and self.transactions.has_uncommitted():
            self.refuse(_UNCOMMITTED)
        return super().advance(position, value, done)

    def prepare_retry(self, retry: Any, *, has_arguments: bool) -> None:
        """Add the position to the signature ``retry``, because it may start before this run has ended."""
        headers = {**(retry.options.get("headers") or {}), ORIGIN: time.time()}
        headers.pop(CHECKPOINT, None)
        if not has_arguments and _digest_of_call(retry.args, retry.kwargs) == self._arguments:
            self.count += 1
            headers[CHECKPOINT] = self.dump(self.after(sys.exception()), failed=True)
            headers[ORIGIN] = publish_ids.origin(self._fields)
        retry.options["headers"] = headers
        if self._inherited or self.has_moved:  # `expires` limits the wait for a start
            retry.options["expires"] = None

    def conclude(self, error: BaseException | None) -> BaseException | None:
        """End a run whose function has returned, or has raised ``error``. Return the error that counts.

        That is `Interrupted` if the task must resume, even if it has caught the interruption.
        """
        has_returned = error is None or isinstance(error, Ignore)
        is_discarded = has_returned or isinstance(error, self.task.throws or ())  # the task is not kept
        if is_discarded and not self.error:
            with contextlib.suppress(CheckpointError):
                self._refuse_early_end()
        if isinstance(self.error, Interrupted):
            error = self.error if has_returned or _is_only_stop(error) else error
        elif self.error and is_discarded:
            error = self.error
        succeeded = has_returned and not self.error
        if failed := not (succeeded or isinstance(error, Interrupted)):
            self.steps = self.after(error)
        self.count += 1
        self._end(succeeded=succeeded, failed=failed)
        return error

    def _refuse_early_end(self) -> None:
        if self.is_in_step and not self.may_end_early:
            self.refuse("the task has returned while a step was still running. Await the step")
        missed = [f"the step {step.name!r}" for step in self.steps[self.reached :]]
        if self.is_resumed and not self.may_end_early and (missed or not self.reached):
            self.refuse(
                f"cannot resume: the task has returned where an earlier run had {[*missed, 'a step'][0]}."
                " Code outside the steps runs again in every run, so put a guard such as a claim into"
                " checkpoint.once(), or call checkpoint.abandon() before a return that is intended. Release"
                f" the claim and retry the failed task; if its steps have changed, {FROM_START}"
            )

    def _end(self, *, succeeded: bool, failed: bool) -> None:
        """Store the final position."""


class StoredRun(TaskRun):
    """The current run of ``task`` on a cluster's worker."""

    def __init__(self, task: Any, call: Attempt) -> None:
        super().__init__(task, _fields_of(task.request))
        self.request, self.store, self.outer_error = task.request, client_of(task.app), call.outer_error
        self._queue = stops.slot_of(named(self.request.delivery_info or {}))
        self._deadline = (call.started or 0) + stops.time_allowed(task, self.request)
        self._chords = history.chords_of(self._fields)
        self._number = 0
        self._is_superseded = self._is_over = False
        self._last, self._longest = time.monotonic(), 0.0
        self._write_at = self._warn_at = 0.0
        # A call that the task sends with its own id and headers starts afresh. Only a retry may resume.
        self.request.headers = {**(self.request.headers or {}), ORIGIN: time.time()}

    def begin(self, step: Position) -> Position:
        """Like `Run.begin`, after `claim`."""
        if not self._number:
            self.claim()
        return super().begin(step)

    def claim(self) -> None:
        """Load the stored position, and take over from earlier runs. Wait if the store is down."""
        while not self._number:
            try:
                self._number, found = self.store.eval(_CLAIM, 1, self.key, _KEPT)
            except CONNECTION_ERRORS as error:
                self._warn("waits for the result store, to load its checkpoint", error)
                time.sleep(RETRY_INTERVAL)
                if self._is_over or self.stop_reason():
                    self.stop(Interrupted(self.stop_reason()))
            except RedisError as error:
                self.stop(error)
        stored, redelivered = json.loads(found or "{}"), self.request.delivery_info.get("redelivered")
        # Without a publish time, a first delivery is the only sign that the task id has been reused.
        if (redelivered or self._fields.keys() & {SENT, ORIGIN}) and stored.get("count", 0) > self.count:
            self._adopt(stored)
            if redelivered and stored["moved"] and self.task.acks_late and not self.may_end_early:
                self.stop(Interrupted("it had made progress before its redelivery"))  # resets the deliveries
        self._last = time.monotonic()

    def is_due(self) -> bool:
        """Return whether it is time to write or to stop. Also measure the time between checkpoints."""
        now = time.monotonic()
        self._last, self._longest = now, max(self._longest, now - self._last)
        return now >= self._write_at or bool(self.stop_reason())

    def stop_reason(self) -> str:
        """Return why the task must be interrupted, or ""."""
        if not self.task.acks_late:  # it would be lost if the copy could not be published
            return ""
        if self._is_superseded:
            return SUPERSEDED
        if self._last + self._longest > self._deadline and self.has_moved:
            return "its time limit is near"
        return stops.reason(self._queue)

    def write(self) -> None:
        """Store the position and the progress. If the store is down, the task continues."""
        started, position = time.monotonic(), self.steps[self.reached - 1]
        is_saved = not self._is_over and self._save(_KEPT)
        if is_saved and not ignores_result(self.task, self.request):
            percent = round(100 * position.done / position.total, 2) if position.total else 0.0
            counts = {"current": position.done, "total": position.total, "percent": percent}
            try:
                self._report({"pending": False, **counts, "description": position.name})
            except SoftTimeLimitExceeded:
                raise
            except Exception as error:  # noqa: BLE001 - the app's own backend may raise anything
                self._warn("cannot report its progress", error)
        now = time.monotonic()
        self._write_at = now + max(INTERVAL, 0 if is_saved else _PAUSE_FACTOR * (now - started))

    def _end(self, *, succeeded: bool, failed: bool) -> None:
        self._is_over = True
        if self._number:
            soon = _KEPT_AFTER_SUCCESS if publish_ids.origin(self._fields) else 1
            self._save(soon if succeeded else _KEPT, succeeded=succeeded, failed=failed)

    def _save(self, seconds: int, **outcome: bool) -> bool:
        try:
            position = self.dump(None, **outcome)
            self._is_superseded = not self.store.eval(_SAVE, 1, self.key, self._number, position, seconds)
            if self._chords and (results := backend.store_of(self.task.app)):
                results.renew_chords(self.store, self._chords)
        except (RedisError, OSError) as error:
            self._warn("cannot store its checkpoint, so a crash would repeat more work", error)
            return False
        return not self._is_superseded

    def _report(self, progress: dict[str, Any]) -> None:
        own, store = self.task.backend, backend.store_of(self.task.app)
        is_own = not isinstance(own, backend.Backend)
        if is_own and own.get_task_meta(self.request.id)["status"] not in states.READY_STATES:
            own.store_result(self.request.id, progress, backend.PROGRESS, request=self.request)
        if store and (not is_own or self._fields.get(COPY_RESULT)):
            store.write_progress(self.store, self.request, progress)

    def _warn(self, what: str, error: Exception) -> None:
        if time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + 10
            logger.warning("Task %s[%s] %s: %r", self.task.name, self.request.id, what, error)


def _is_only_stop(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):  # from a TaskGroup
        return all(map(_is_only_stop, error.exceptions))
    return isinstance(error, Interrupted | asyncio.CancelledError)


def _digest_of_call(args: Any, kwargs: Any) -> str:
    """Return a digest that shows whether a task has changed its arguments in place; "" if that is unknown."""
    try:
        return digest([args or (), kwargs or {}])
    except TypeError:
        return ""


def _retry_signature(
    original: Callable[..., Any],
    request: Any = None,
    args: Any = None,
    kwargs: Any = None,
    *more: Any,
    **options: Any,
) -> Any:
    """Wrap `Task.signature_from_request`: only there are a retry's explicit arguments told from its own."""
    retry, run = original(request, args, kwargs, *more, **options), latest()
    if run and (run.steps or run.is_resumed) and retry.id == run.id:
        run.prepare_retry(retry, has_arguments=args is not None or kwargs is not None)
    return retry


def _fields_of(request: Any) -> dict[str, Any]:
    return {**(request.headers or {}), **vars(request)}


def _carried(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the position in a message, unless another task has passed on its headers."""
    text = fields.get(CHECKPOINT)
    return json.loads(text) if isinstance(text, str) and json.dumps(key_of(fields)) in text else {}


def has_position(store: Any, fields: Mapping[str, Any]) -> bool:
    """Return whether an earlier run of the task call with the request ``fields`` has reached a step.

    Raises:
        redis.exceptions.RedisError: ``store``, a client of the result store, has failed.
    """
    return bool(_carried(fields) or (store.get(key_of(fields)) or b"").partition(b" ")[2])


def may_have_position(app: Celery, fields: Mapping[str, Any]) -> bool:
    """Return `has_position`, or True at once while the store is failing: the main process must not wait."""
    problem = "the result store has failed recently"
    if _backoff.is_over():
        try:
            store = client_of(app)
            found = bool(store and has_position(store, fields))
        except (RedisError, OSError) as error:
            _backoff.start()
            problem = repr(error)
        else:
            _backoff.reset()
            return found
    task = f"{fields.get('task')}[{fields['id']}]"
    logger.warning("Task %s may have a checkpoint, so it does not expire: %s", task, problem)
    return True


def resume(task: Any, call: Attempt) -> None:
    """Begin the run of ``call`` if ``task`` has a position, because the task may return before any step.

    Raises:
        Interrupted: The task must resume in another run.
        Reject: The result store has failed, so the message must be requeued.
    """
    try:
        store = backend.store_of(task.app)
        found = store and has_position(store.client, _fields_of(task.request))
    except RedisError as error:
        raise Reject(repr(error), requeue=True) from error
    if found:
        call.run = run = StoredRun(task, call)
        run.claim()


def key_of(fields: Mapping[str, Any]) -> str:
    """Return the store's key for the position of the task call with the request ``fields``."""
    return f"{CHECKPOINTS}{fields['id']}:{publish_ids.origin(fields)!r}"


@functools.cache
def client_of(app: Celery) -> Any:
    """Return a client of the result store that does not retry, or None if ``app`` has no such store."""
    return backend.store_of(app) and store_client(
        app.conf.clusterkit_cluster_file, retry_for=0, timeout=_TIMEOUT
    )


def stalled(store: Any, requests: Iterable[Any]) -> list[dict[str, Any]]:
    """Return `Report.stalled` for a worker's running ``requests``, from the times of their last writes."""
    now = time.time()
    old = [request for request in requests if now - (request.time_start or now) > _stalled_after(request)]
    found = []
    for request, position in _positions(store, old):
        if position.get("steps") and (seconds := now - position["at"]) > _stalled_after(request):
            step = position["steps"][-1][0]
            found.append({"task": request.type, "id": request.id, "step": step, "seconds": round(seconds)})
    return found


def any_progress(store: Any, requests: Iterable[Any]) -> bool:
    """Return whether one of a worker's running ``requests`` has a checkpoint, and its next is not overdue."""
    positions, now = _positions(store, [*requests]), time.time()
    return any(now - position.get("at", 0) <= _stalled_after(request) for request, position in positions)


def _stalled_after(request: Any) -> float:
    return getattr(request.task, "clusterkit_stalled_after", None) or STALLED_AFTER


def _positions(store: Any, requests: list[Any]) -> list[tuple[Any, dict[str, Any]]]:
    records = store.mget([key_of(request.request_dict) for request in requests]) if requests else []
    positions = (json.loads((record or b"").partition(b" ")[2] or "{}") for record in records)
    return [*zip(requests, positions, strict=True)]


def current() -> Run:
    """Return the run of the task that is executing. Outside a task, each call returns a new run."""
    task, found = unwrap_proxy(current_task), attempt.get(None)
    if task is None:
        return Run()
    request = task.request
    if found and found.started is not None and not (request.called_directly or request.is_eager):
        if not found.run and client_of(task.app):
            found.run = StoredRun(task, found)
        if found.run:
            return found.run
    return vars(request).setdefault("clusterkit_run", Run())  # type: ignore[no-any-return]


def latest() -> TaskRun | None:
    """Return the run of the task that the worker last started in this context, if it has used a step."""
    latest_attempt = attempt.get(None)
    return latest_attempt.run if latest_attempt else None
