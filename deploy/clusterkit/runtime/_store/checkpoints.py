"""Tracks the steps of a running task, and stores them in the result store (docs/decisions/0034).

The position of a task is JSON text (`Run.dump`). The store has it under `key_of`, after the number of the
latest run and a space. The message of an interrupted or retried task has it too. The later position counts.
"""

from __future__ import annotations

import functools
import json
import sys
import time
from contextvars import ContextVar
from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING, Any, Final, NoReturn

from celery import current_task, states
from celery.exceptions import SoftTimeLimitExceeded
from celery.utils.log import get_logger
from kombu.utils import json as typed_json
from redis.exceptions import RedisError

from clusterkit.runtime._compat.internals import ignores_result, unwrap_proxy
from clusterkit.runtime._compat.redis_client import CONNECTION_ERRORS
from clusterkit.runtime._config import stops
from clusterkit.runtime._store import backend, history
from clusterkit.runtime._store.connection import RETRY_INTERVAL, store_client
from clusterkit.runtime.contract import publish_ids
from clusterkit.runtime.contract.headers import CHECKPOINT, COPY_RESULT, ORIGIN, SENT
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.contract.store_keys import CHECKPOINTS

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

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
#: Bytes of a cursor or result, and of all steps before a new one. A message's headers must fit in 128 KiB.
_LARGEST_VALUE, _LARGEST_POSITION = 8_192, 16_384
#: Seconds to wait for each server of the store. After a failure, the task works four times as long.
_TIMEOUT, _PAUSE_FACTOR = 1.0, 4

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

#: The worker sets this before each task's function: `[monotonic start time, Run or None]`. The time becomes
#: None when the function has ended. A list, because every task pays for creating it.
attempt: Final[ContextVar[list[Any]]] = ContextVar("clusterkit_attempt")


class Interrupted(BaseException):
    """Raised at a checkpoint to stop a task, which then resumes in another run. Do not catch it."""


class CheckpointError(Exception):
    """A task cannot store a checkpoint, or cannot resume from one. The task fails, and is kept."""


def encode(value: Any) -> str:
    """Return a cursor or a step's result as JSON. Raise `CheckpointError` if it is unsuitable."""
    try:
        text: str = str(value) if type(value) is int else typed_json.dumps(value)
    except (TypeError, ValueError) as error:
        raise CheckpointError(f"a step's cursor and result must be JSON values or None: {error}") from None
    if len(text) > _LARGEST_VALUE:
        raise CheckpointError(
            f"a step's cursor or result has {len(text):,} bytes as JSON, but the limit is {_LARGEST_VALUE:,};"
            " store the data elsewhere, and pass its id"
        )
    return text


@dataclass
class Position:
    """How far one step has come. ``value`` is its encoded cursor or, once it has finished, its result."""

    name: str
    value: str = ""
    done: int = 0
    total: int = 0
    finished: bool = False

    def decoded(self, default: Any = None) -> Any:
        """Return a copy of the cursor or result, or ``default`` if there is none yet."""
        return typed_json.loads(self.value) if self.value else default


class Run:
    """The steps of one run of a task, which resumes from ``position``. This class stores nothing."""

    def __init__(self, position: str | bytes = "") -> None:
        #: Ends the run, even if the task catches it.
        self.error: BaseException | None = None
        self._begun: list[Position] = []
        self._resume(json.loads(position or "{}"))

    def _resume(self, position: dict[str, Any]) -> None:
        self.steps = [Position(*one) for one in position.get("steps", ())]
        #: The number of checkpoints in all runs, and in the earlier ones.
        self.count = self.inherited = position.get("count", 0)

    def dump(self, **more: Any) -> str:
        """Return the task's position as JSON text."""
        return json.dumps({"count": self.count, "steps": [astuple(one) for one in self.steps], **more})

    def begin(self, name: str, total: int | None = None) -> Position:
        """Return the position of the next step. If that step has not finished, this is a checkpoint."""
        if self.error:
            raise self.error
        self.refuse_transaction()
        if any(one.name == name for one in self._begun):
            self.refuse(f"two steps have the name {name!r}, or the step is inside a loop")
        if len(self._begun) == len(self.steps):
            if len(self.dump()) + len(name) > _LARGEST_POSITION:
                self.refuse(f"the steps before {name!r} exceed {_LARGEST_POSITION:,} bytes; use fewer steps")
            self.steps.append(Position(name))
        position = self.steps[len(self._begun)]
        if position.name != name:
            self.refuse_changed(f"has the step {name!r}")
        self._begun.append(position)
        if not position.finished:
            position.total = position.total if total is None else int(total)
            self.sync()
        return position

    def advance(
        self, position: Position, value: str, done: int | None = None, total: int | None = None
    ) -> bool:
        """Move the cursor of a step to ``value``. Return whether the caller must call `sync`."""
        if self.error:
            raise self.error
        if position is not self._begun[-1]:
            self.refuse(f"the step {self._begun[-1].name!r} began before {position.name!r} had finished")
        position.value, position.done = value, position.done + 1 if done is None else int(done)
        if total is not None:
            position.total = int(total)
        self.count += 1
        return self.is_due()

    def finish(self, position: Position, result: Any) -> None:
        """Mark a step as finished. A stop takes effect in `begin`, so that a task that is done can return."""
        self.advance(position, encode(result), position.done)
        position.finished = True
        self.write()

    def check_complete(self) -> None:
        """Raise if the task has returned although it should not have."""
        if self.error:
            raise self.error
        if len(self._begun) < len(self.steps):
            self.refuse_changed("has returned")

    def sync(self) -> None:
        """Store the position, and raise `Interrupted` if the task must stop."""
        self.write()
        if reason := self.stop_reason():
            self.interrupt(reason)

    def interrupt(self, reason: str) -> NoReturn:
        """End the run with `Interrupted`."""
        self.error = Interrupted(reason)
        raise self.error

    def refuse(self, problem: str) -> NoReturn:
        """End the run with `CheckpointError`."""
        self.error = CheckpointError(f"{problem} (docs/howto/checkpoints.md)")
        raise self.error

    def refuse_changed(self, found: str) -> NoReturn:
        """End the run, because its next step is not that of the earlier runs."""
        self.refuse(
            f"cannot resume: the task {found} where an earlier run had the step"
            f" {self.steps[len(self._begun)].name!r}. If a release has renamed, moved or removed steps,"
            " restore them and retry the failed task, or submit the task again to start from the beginning"
        )

    def retry_headers(self, _body: Any) -> dict[str, Any]:
        """Return the headers for a retry's message."""
        return {}

    def refuse_transaction(self) -> None:
        """Raise `CheckpointError` if a rollback could undo the work before this checkpoint."""

    def is_due(self) -> bool:
        """Return whether it is time to write or to stop."""
        return bool(self.stop_reason())

    def stop_reason(self) -> str:
        """Return why the task must be interrupted, or ""."""
        return ""

    def write(self) -> None:
        """Store the position and the progress."""

    def end(self, *, succeeded: bool) -> None:
        """Store the final position."""


class StoredRun(Run):
    """A run of ``task`` on a cluster's worker. Its function began at the monotonic time ``started``."""

    def __init__(self, task: Any, started: float) -> None:
        super().__init__()
        self.task, self.request, self.store = task, task.request, client_of(task.app)
        self._fields = {**(self.request.headers or {}), **vars(self.request)}
        self._key, self._queue = key_of(self._fields), stops.slot_of(named(self.request.delivery_info or {}))
        self._deadline = started + stops.time_allowed(task, self.request)
        self._chords = history.chords_of(self._fields)
        self._number = 0
        self._is_superseded = self._is_over = False
        self._last, self._longest = time.monotonic(), 0.0
        self._write_at = self._warn_at = 0.0
        carried = json.loads(self._fields.get(CHECKPOINT) or "{}")
        if carried.get("key") == self._key:  # a task may pass its headers on to other tasks
            self._resume(carried)
        self.request.headers = {**(self.request.headers or {}), ORIGIN: publish_ids.origin(self._fields)}

    def dump(self, **more: Any) -> str:
        """Return the position, with the task's key, the time, and whether this run has made progress."""
        return super().dump(key=self._key, at=time.time(), moved=self.count > self.inherited, **more)

    def begin(self, name: str, total: int | None = None) -> Position:
        """Like `Run.begin`. The first call loads the stored position, and waits if the store is down."""
        if not (self._number or self.error):
            self._claim()
        return super().begin(name, total)

    def _claim(self) -> None:
        while not self._number:
            try:
                self._number, found = self.store.eval(_CLAIM, 1, self._key, _KEPT)
            except CONNECTION_ERRORS as error:
                self._warn("waits for the result store, to load its checkpoint", error)
                time.sleep(RETRY_INTERVAL)
                if self._is_over or self.stop_reason():
                    self.interrupt(self.stop_reason())
        stored, redelivered = json.loads(found or "{}"), self.request.delivery_info.get("redelivered")
        # Without a publish time, a first delivery is the only sign that the task id has been reused.
        if (redelivered or self._fields.keys() & {SENT, ORIGIN}) and stored.get("count", 0) > self.count:
            self._resume(stored)
            if redelivered and stored["moved"] and self.task.acks_late:
                self.interrupt("it had made progress before its redelivery")  # a copy has no deliveries
        self._last = time.monotonic()

    def retry_headers(self, body: Any) -> dict[str, Any]:
        """Pass on the position, because the retry may start before this run has ended, or start afresh."""
        call = (body["args"], body["kwargs"]) if isinstance(body, dict) else body[:2]  # protocol 1 or 2
        resumes = is_same_call(vars(self.request), *call)
        return {CHECKPOINT: self.dump()} if resumes else {ORIGIN: time.time()}

    def refuse_transaction(self) -> None:
        """Raise `CheckpointError` inside Django's ``atomic()``."""
        if "django.db" not in sys.modules or not sys.modules["django.conf"].settings.configured:
            return
        if any(one.in_atomic_block for one in sys.modules["django.db"].connections.all()):
            self.refuse("a checkpoint is inside a database transaction, whose rollback would lose work")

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
        if self._last + self._longest > self._deadline and self.count > self.inherited:
            return "its time limit is near"
        return stops.reason(self._queue)

    def write(self) -> None:
        """Store the position and the progress. If the store is down, the task continues."""
        started, position = time.monotonic(), self._begun[-1]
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

    def end(self, *, succeeded: bool) -> None:
        """Store the final position. After a success, it expires soon."""
        self._is_over = True
        if self._number:
            self._save(
                (_KEPT_AFTER_SUCCESS if publish_ids.origin(self._fields) else 1) if succeeded else _KEPT
            )

    def _save(self, seconds: int) -> bool:
        try:
            self._is_superseded = not self.store.eval(_SAVE, 1, self._key, self._number, self.dump(), seconds)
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


def is_same_call(request: Mapping[str, Any], args: Any, kwargs: Any) -> bool:
    """Return whether a retry has the arguments of ``request``. With others, its steps have other items."""
    try:
        return (list(args), kwargs) == (list(request["args"]), request["kwargs"])
    except (TypeError, ValueError):  # as from comparing NumPy arrays
        return False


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
    limits = {one: getattr(one.task, "clusterkit_stalled_after", None) or STALLED_AFTER for one in requests}
    old = [one for one, limit in limits.items() if now - (one.time_start or now) > limit]
    records = store.mget([key_of(one.request_dict) for one in old]) if old else []
    found = []
    for request, record in zip(old, records, strict=True):
        position = json.loads((record or b"").partition(b" ")[2] or "{}")
        if position.get("steps") and (seconds := now - position["at"]) > limits[request]:
            step = position["steps"][-1][0]
            found.append({"task": request.type, "id": request.id, "step": step, "seconds": round(seconds)})
    return found


def current() -> Run:
    """Return the run of the task that is executing. Outside a task, each call returns a new run."""
    task, found = unwrap_proxy(current_task), attempt.get(None)
    if task is None:
        return Run()
    request = task.request
    if found and found[0] is not None and not (request.called_directly or request.is_eager):
        found[1] = found[1] or (StoredRun(task, found[0]) if client_of(task.app) else Run())
        return found[1]  # type: ignore[no-any-return]
    return vars(request).setdefault("clusterkit_run", Run())  # type: ignore[no-any-return]


def latest() -> Run | None:
    """Return the run of the task that the worker last started in this context, if it has used a step."""
    return attempt.get((None, None))[1]
