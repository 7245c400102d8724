"""Collects the outcomes of a submission's tasks, by reading their results in batches.

`ResultSet.join_native` subscribes to each result and keeps an `AsyncResult` for it, which costs more than the
read itself. Polling also needs no recovery after a failover, and caches nothing that a `failed retry` makes
outdated.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

import redis.exceptions
from celery import states
from celery.backends.redis import RedisBackend
from kombu.exceptions import DecodeError

from clusterkit.runtime.contract.job_records import task_id
from clusterkit.runtime.core.store.backend import Backend
from clusterkit.runtime.errors import (
    ClusterkitError,
    ClusterUnreachableError,
    ResultsExpiredError,
    WaitTimeoutError,
)

#: The limits of one read, in results and in bytes. The store serves other clients between reads.
_BATCH, _BATCH_BYTES = 1_000, 8 * 2**20
#: The results in the first read, whose sizes are unknown. Each further read may have twice as many.
_FIRST_BATCH: Final = 8
#: Seconds between reads of the first unfinished tasks.
_POLL_INTERVAL: Final = 0.1
#: After a read of all unfinished tasks, the next such read waits for this many times its duration.
_SWEEP_PAUSE: Final = 10
#: A backend's attributes with the lifetimes of results. The second is new in Celery 5.7.
_EXPIRY_ATTRIBUTES: Final = ("expires", "failure_expires")
_PENDING: Final[dict[str, Any]] = {"status": states.PENDING}


class Outcome(NamedTuple):
    """How one task ended."""

    id: str
    """The task's id."""
    state: str
    """`SUCCESS`, `FAILURE` or `REVOKED`."""
    result: Any
    """The return value, or the exception."""
    traceback: str | None = None
    """The worker's traceback of a failure."""

    def successful(self) -> bool:
        """Return whether the task returned a value."""
        return bool(self.state == states.SUCCESS)

    def get(self) -> Any:
        """Return the task's value, or raise its exception."""
        if self.successful():
            return self.result
        raise self.result


@contextlib.contextmanager
def reaching_store() -> Iterator[None]:
    """Raise `ClusterUnreachableError` in place of an error of redis-py."""
    try:
        yield
    except redis.exceptions.RedisError as error:
        if isinstance(error, ClusterkitError):
            raise
        raise ClusterUnreachableError(
            f"the result store did not answer: {error}",
            next_step="run clusterkit status; a named job resumes when you submit it again",
        ) from error


class Results:
    """The results in ``backend`` of the tasks with the id ``prefix``, sent from the Unix time ``since``."""

    def __init__(self, backend: Any, prefix: str, since: float) -> None:
        self._backend = backend
        self._prefix = prefix
        #: No uncollected result was stored before this Unix time.
        self._since = since
        self._batch = _FIRST_BATCH
        self._largest = 1
        #: The seconds that reads have taken, without the time of the caller's loop.
        self._busy = 0.0
        expiries = [backend.prepare_expires(getattr(backend, name, None)) for name in _EXPIRY_ATTRIBUTES]
        self._lifetime: float = min(filter(None, expiries), default=math.inf)

    def may_have_expired(self) -> bool:
        """Return whether a missing result may have expired. If not, its task has not finished."""
        return time.time() >= self._since + self._lifetime

    def expired(self, count: int) -> ResultsExpiredError:
        """Return the error for ``count`` results that are missing and `may_have_expired`."""
        return ResultsExpiredError(
            f"{count:,} tasks have no result, and were sent longer ago than results are kept"
            f" ({self._lifetime:,.0f} s): their results have expired, or they are still waiting",
            next_step="to run all items again, submit them with restart=True or without a job name;"
            " to keep results for longer, raise `result_expires`",
        )

    def states(self, indexes: Iterable[int]) -> Iterator[tuple[int, str]]:
        """Yield each of ``indexes`` with its task's stored state, which is PENDING if there is none."""
        for batch in self._batches(indexes):
            for index, meta in zip(batch, self._read(batch, with_revokes=False), strict=True):
                yield index, meta["status"]

    def collect(self, indexes: Iterable[int], timeout: float | None) -> Iterator[tuple[int, Outcome]]:
        """Yield each of ``indexes`` with its task's outcome, as the tasks finish.

        Raises:
            WaitTimeoutError: some tasks have not finished after ``timeout`` seconds.
            ResultsExpiredError: some results are missing, and may have expired.
        """
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        unfinished = list(indexes)
        sweep_at = 0.0
        while unfinished:
            is_late = time.monotonic() >= deadline
            if is_late or time.monotonic() >= sweep_at:
                self._busy, count = 0.0, len(unfinished)
                yield from self._sweep(unfinished)
                share = len(unfinished) / count  # what the next sweep has left to read
                sweep_at = time.monotonic() + _SWEEP_PAUSE * self._busy * share
            else:
                yield from self._poll_first(unfinished)
            if unfinished and is_late:
                raise WaitTimeoutError(
                    f"{len(unfinished):,} tasks had no result within {timeout:g} s; they were not cancelled",
                    next_step="call as_completed() again",
                )
            if unfinished:
                time.sleep(max(min(_POLL_INTERVAL, deadline - time.monotonic()), 0))

    def _sweep(self, unfinished: list[int]) -> Iterator[tuple[int, Outcome]]:
        """Read all of ``unfinished``, and remove and yield those that have finished."""
        started, expired = time.time(), 0
        left: list[int] = []
        for batch in self._batches(unfinished):
            metas = self._read(batch, with_revokes=True)
            if self.may_have_expired():
                expired += sum(meta["status"] == states.PENDING for meta in metas)
            yield from self._finished(batch, metas, left)
        if expired:
            raise self.expired(expired)
        unfinished[:] = left
        self._since = started

    def _poll_first(self, unfinished: list[int]) -> Iterator[tuple[int, Outcome]]:
        """Like `_sweep`, but stop at a batch in which nothing has finished: tasks run roughly in order."""
        read = 0
        left: list[int] = []
        for batch in self._batches(unfinished):
            before = len(left)
            yield from self._finished(batch, self._read(batch, with_revokes=False), left)
            read += len(batch)
            if len(left) - before == len(batch):
                break
        unfinished[:read] = left

    def _finished(
        self, batch: list[int], metas: list[dict[str, Any]], left: list[int]
    ) -> Iterator[tuple[int, Outcome]]:
        for index, meta in zip(batch, metas, strict=True):
            if (state := meta["status"]) in states.READY_STATES:
                yield (
                    index,
                    Outcome(task_id(self._prefix, index), state, meta["result"], meta.get("traceback")),
                )
            else:
                left.append(index)

    def _batches(self, indexes: Iterable[int]) -> Iterator[list[int]]:
        remaining = iter(indexes)
        while batch := list(islice(remaining, self._batch)):
            yield batch

    def _read(self, batch: list[int], *, with_revokes: bool) -> list[dict[str, Any]]:
        started, backend = time.monotonic(), self._backend
        ids = [task_id(self._prefix, index) for index in batch]
        with reaching_store():
            if isinstance(backend, RedisBackend):
                metas = self._read_together(ids)
            else:
                metas = [_or_failure(partial(backend.get_task_meta, cache=False), name) for name in ids]
            if with_revokes and isinstance(backend, Backend):
                metas = backend.ensure(self._with_revokes, (dict(zip(ids, metas, strict=True)),))
        self._busy += time.monotonic() - started
        return metas

    def _with_revokes(self, metas: dict[str, dict[str, Any]]) -> list[dict[str, Any]]:
        waiting = {
            name: meta["status"] for name, meta in metas.items() if meta["status"] not in states.READY_STATES
        }
        revoked = {meta["task_id"]: meta for meta in self._backend.revoked_of(waiting)}
        return list((metas | revoked).values())

    def _read_together(self, ids: list[str]) -> list[dict[str, Any]]:
        backend = self._backend
        values = backend.client.mget([backend.get_key_for_task(name) for name in ids])
        largest = max(map(len, filter(None, values)), default=0)
        self._largest = max(self._largest, largest)
        self._batch = max(min(2 * self._batch, _BATCH, _BATCH_BYTES // self._largest), 1)
        return [_or_failure(backend.decode_result, stored) if stored else _PENDING for stored in values]


def _or_failure(read: Callable[[Any], dict[str, Any]], source: Any) -> dict[str, Any]:
    """Return the result that ``read`` gives. One that this process cannot decode fails only its own item."""
    try:
        return read(source)
    except DecodeError as error:
        return {"status": states.FAILURE, "result": error}
