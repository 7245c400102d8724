"""A `concurrent.futures` executor that runs calls on the cluster, in place of `ProcessPoolExecutor`.

```python
with ClusterExecutor() as executor:
    images = list(executor.map(render, pages))
```

Functions are sent by name, so their module must be listed in the Celery setting `clusterkit_callables`.
Arguments and results are sent as JSON. Calls are grouped into chunks, sized by the measured duration of a
call.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import threading
import time
import weakref
from collections import deque
from concurrent.futures import CancelledError, Executor, Future
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar

from celery import Celery, current_app

from clusterkit.runtime import client
from clusterkit.runtime.compat import internals
from clusterkit.runtime.core.builtin import calls
from clusterkit.runtime.core.publish.dispatch import Chunk, Dispatcher
from clusterkit.runtime.core.store import backend
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

__all__ = ["CallFuture", "ClusterExecutor"]

P = ParamSpec("P")
T = TypeVar("T")

#: Target seconds of work per chunk. The overhead of a message, about 1 ms, is then one percent.
CHUNK_SECONDS: Final = 0.1
#: Minimum seconds of work per chunk, even when few calls remain.
MIN_CHUNK_SECONDS: Final = 0.005
MAX_CHUNK_CALLS: Final = 10_000
#: The smallest `chunksize` at which chunks may share a message. A smaller one suggests uneven calls.
LARGE_CHUNK: Final = 100
#: Limits the harm when later calls are slower than the measured ones.
MAX_CHUNKS_PER_MESSAGE: Final = 8
#: Remaining calls are split into this many chunks per process, so that all processes finish together.
ROUNDS: Final = 4
#: Weight of the newest chunk in the moving average of a call's duration.
_SMOOTHING: Final = 0.3


class CallFuture(Future[T]):
    """The future of one function call that was submitted to a `ClusterExecutor`.

    An unsent call can always be cancelled. A sent call can be cancelled only if it has not started and does
    not share its message with other calls.
    """

    #: Revokes the task. Set once the call has been sent in a message of its own.
    revoke: Callable[[], bool] | None = None
    #: Whether `cancel` was called.
    cancel_requested: bool = False

    def cancel(self) -> bool:
        """Cancel the call unless it has started, and return whether it was cancelled."""
        # The dispatcher sets `revoke` and then reads this flag, so at least one thread sees the other.
        self.cancel_requested = True
        if self.revoke is None or self.done() or self.running() or self.revoke():
            return super().cancel()
        return self.cancelled()


class _Batch:
    def __init__(self, function: str, chunksize: int | None) -> None:
        self.function, self.chunksize = function, chunksize

    def __len__(self) -> int:
        raise NotImplementedError

    def take(self, count: int) -> Chunk | None:
        raise NotImplementedError

    def fail(self, error: BaseException) -> None:
        raise NotImplementedError

    def cancel(self) -> None:
        raise NotImplementedError


class _Submitted(_Batch):
    def __init__(self, function: str, room: int = calls.CHUNK_SIZE) -> None:
        super().__init__(function, None)
        self._room = room
        #: Each call as JSON, with its future.
        self.waiting: deque[tuple[str, CallFuture[Any]]] = deque()

    def __len__(self) -> int:
        return len(self.waiting)

    def take(self, count: int) -> Chunk | None:
        taken = self._pop_calls(count)
        if len(taken) > 1:
            taken = [(call, future) for call, future in taken if future.set_running_or_notify_cancel()]
        elif taken and taken[0][1].cancelled():
            taken[0][1].set_running_or_notify_cancel()
            taken = []
        if not taken:
            return None
        futures = [future for _, future in taken]
        return Chunk(
            self.function,
            f"[{','.join(call for call, _ in taken)}]",
            len(taken),
            functools.partial(_settle, futures),
            claim=len(taken) == 1 and not futures[0].running(),
            future=futures[0] if len(taken) == 1 else None,
        )

    def _pop_calls(self, count: int) -> list[tuple[str, CallFuture[Any]]]:
        taken: list[tuple[str, CallFuture[Any]]] = []
        free = self._room
        while self.waiting and len(taken) < count:
            free -= len(self.waiting[0][0])
            if taken and free < 0:
                break
            taken.append(self.waiting.popleft())
        return taken

    def fail(self, error: BaseException) -> None:
        while self.waiting:
            future = self.waiting.popleft()[1]
            if future.set_running_or_notify_cancel():
                future.set_exception(error)

    def cancel(self) -> None:
        while self.waiting:
            future = self.waiting.popleft()[1]
            future.cancel()
            future.set_running_or_notify_cancel()


def _settle(futures: list[CallFuture[Any]], values: list[Any], errors: dict[int, BaseException]) -> None:
    for number, future in enumerate(futures):
        with contextlib.suppress(Exception):  # InvalidStateError: cancelled meanwhile
            if future.running() or future.set_running_or_notify_cancel():
                if number in errors:
                    future.set_exception(errors[number])
                else:
                    future.set_result(values[number])


class _Calls:
    """The calls of one `ClusterExecutor.map` that have not been sent to the broker yet.

    Args:
        items: One tuple of arguments per call, not yet encoded.
        chunks: Calls that are already encoded, as pairs of JSON text and the number of calls in that text.
        flat: Whether each call is given as a single argument instead of a tuple.
        common: The JSON of the arguments that are the same for every call.
        room: The characters of JSON that several calls in one message may have.
    """

    def __init__(
        self,
        items: list[Any],
        chunks: Iterable[tuple[str, int]] = (),
        *,
        flat: bool = False,
        common: str = "",
        room: int = calls.CHUNK_SIZE,
    ) -> None:
        self.flat, self.common, self._room = flat, common, room
        self._items, self._next = items, 0
        self._chunks = deque(chunks)
        self._ready = sum(count for _, count in self._chunks)

    def __len__(self) -> int:
        return len(self._items) - self._next + self._ready

    def take(self, count: int) -> tuple[str, int]:
        """Remove up to `count` calls that fit in one message. Return their JSON and their number.

        Raises:
            BadInputError: A call's arguments are not JSON-serializable, or are too large for a message.
        """
        if not self._chunks:
            taken = self._items[self._next : self._next + count]
            self._next += len(taken)
            if self._next == len(self._items):
                self._items, self._next = [], 0
            self._chunks.extend(calls.chunks(taken, self._room))
            self._ready = len(taken)
        text, size = self._chunks.popleft()
        while self._chunks:
            following, more = self._chunks[0]
            if size + more > count or len(text) + len(following) > self._room:
                break
            self._chunks.popleft()
            text, size = f"{text[:-1]},{following[1:]}", size + more
        self._ready -= size
        return text, size


class _Mapped(_Batch):
    def __init__(self, function: str, left: _Calls, chunksize: int | None) -> None:
        super().__init__(function, chunksize)
        self._left = left
        self._changed = threading.Condition()
        self._chunks: deque[Future[tuple[list[Any], BaseException | None]]] = deque()

    def __len__(self) -> int:
        with self._changed:
            return len(self._left)

    def take(self, count: int) -> Chunk | None:
        future: Future[Any] = Future()
        with self._changed:
            left = self._left
            if not left:  # the caller closed the result iterator
                return None
            try:
                text, size = left.take(count)
            except Exception as error:  # noqa: BLE001 - the arguments were mutated after validation
                self.fail(error)
                return None
            self._chunks.append(future)
            self._changed.notify()

        def settle(values: list[Any], errors: dict[int, BaseException]) -> None:
            first = min(errors, default=len(values))
            future.set_result((values[:first], errors.get(first)))

        return Chunk(self.function, text, size, settle, stop=True, flat=left.flat, common=left.common)

    def fail(self, error: BaseException) -> None:
        future: Future[Any] = Future()
        future.set_result(([], error))
        with self._changed:
            self._left = _Calls([])
            self._chunks.append(future)
            self._changed.notify()

    def cancel(self) -> None:
        self.fail(CancelledError())

    def results(self, timeout: float | None) -> Iterator[Any]:
        return self._results(None if timeout is None else time.monotonic() + timeout)

    def _results(self, deadline: float | None) -> Iterator[Any]:
        try:
            while (future := self._chunk(deadline)) is not None:
                values, error = future.result(_remaining(deadline))
                del future
                values.reverse()
                while values:
                    yield values.pop()  # drops the reference, to free memory
                if error is not None:
                    raise error
        finally:
            with self._changed:
                self._left = _Calls([])

    def _chunk(self, deadline: float | None) -> Future[Any] | None:
        with self._changed:
            while not self._chunks:
                if not self._left:
                    return None
                if not self._changed.wait(_remaining(deadline)):
                    raise TimeoutError
            return self._chunks.popleft()


def _chunks(items: Iterator[Any], chunksize: int, room: int) -> Iterator[tuple[str, int]]:
    while chunk := list(itertools.islice(items, chunksize)):
        yield from calls.chunks(chunk, room)


def _remaining(deadline: float | None) -> float | None:
    return None if deadline is None else max(deadline - time.monotonic(), 0)


class _Work:
    """The thread-safe queue of an executor's unsent calls. It decides how many calls each message holds."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.batches: deque[_Batch] = deque()
        self.closed = False
        #: The average seconds per call, by function.
        self._seconds: dict[str, float] = {}

    @property
    def idle(self) -> bool:
        with self.lock:
            return not any(len(batch) for batch in self.batches)

    def close_if_idle(self) -> bool:
        with self.lock:
            if any(len(batch) for batch in self.batches):
                return False
            self.closed = True
            return True

    def take_all(self) -> list[_Batch]:
        with self.lock:
            taken = list(self.batches)
            self.batches.clear()
            return taken

    def measured(self, function: str, count: int, seconds: float) -> None:
        each = max(seconds / count, 1e-7)
        before = self._seconds.get(function)
        self._seconds[function] = each if before is None else before + (each - before) * _SMOOTHING

    def next_chunk(self, in_flight: int, processes: int, waited: float) -> Chunk | None:
        """Return the next chunk (the calls for one message), or None if nothing should be sent now.

        `in_flight` is the number of sent chunks without a result, and `waited` is the age in seconds of the
        oldest of them. `processes` is the number of worker processes that have returned results.
        """
        with self.lock:
            while self.batches:
                batch = self.batches[0]
                if not len(batch):
                    self.batches.popleft()
                    continue
                count, limit = self._size(batch, processes, waited)
                if in_flight >= limit:
                    return None
                chunk = batch.take(count)
                if chunk is not None:
                    return chunk
            return None

    def _size(self, batch: _Batch, processes: int, waited: float) -> tuple[int, int]:
        few, many = max(32, 8 * processes), 1_000
        seconds = self._seconds.get(batch.function)
        if batch.chunksize and batch.chunksize < LARGE_CHUNK:
            return batch.chunksize, many
        if seconds is None:
            # Send small chunks until a call has been timed. Slow calls gain nothing from chunking.
            return batch.chunksize or 1, many if waited > CHUNK_SECONDS else few
        if batch.chunksize:
            largest = MAX_CHUNKS_PER_MESSAGE * batch.chunksize
            together = min(MIN_CHUNK_SECONDS / seconds, len(batch) / processes, largest)
            return (int(together), few) if together >= 2 * batch.chunksize else (batch.chunksize, many)
        fair = len(batch) / (ROUNDS * processes)
        count = min(max(fair, MIN_CHUNK_SECONDS / seconds), CHUNK_SECONDS / seconds, MAX_CHUNK_CALLS)
        size = max(int(count), 1)
        return size, many if size * seconds > CHUNK_SECONDS / 2 else few


class ClusterExecutor(Executor):
    """An executor that runs calls on a cluster's worker nodes.

    Calls are published with confirms to a quorum queue. A call runs again if its process dies, so functions
    should be idempotent. After ten unsuccessful deliveries, a call fails with `BrokenExecutor`.

    Args:
        max_workers: Ignored; accepted for compatibility. The inventory sets the number of processes.
        app: An app that is connected to a cluster. Default: the current app if it is connected, otherwise a
            new app from `connect()`.
        queue: The queue for the calls. Default: the cluster's default queue.

    Raises:
        BadInputError: `app` is not connected to a cluster.
    """

    def __init__(
        self, max_workers: int | None = None, *, app: Celery | None = None, queue: str | None = None
    ) -> None:
        if isinstance(max_workers, Celery):
            raise TypeError("max_workers must be a number; pass the app as ClusterExecutor(app=...)")
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        self._app = _connected(app)
        self._work, self._room = _Work(), calls.chunk_size(self._app)
        self._dispatcher = Dispatcher(self._app, self._work, queue=queue)
        # The callback must not refer to self, or an unused executor would never be collected.
        weakref.finalize(self, self._dispatcher.close)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> CallFuture[T]:
        """Schedule `fn(*args, **kwargs)` on the cluster and return its future.

        Raises:
            NotCallableError: Workers cannot import `fn` or are not allowed to call it.
            BadInputError: The arguments are not JSON-serializable, or are too large.
            RuntimeError: The executor was shut down.
        """
        function, positional, keywords = self._unwrapped(fn, args, kwargs)
        call = calls.to_json({"a": positional, "k": keywords} if keywords else positional)
        calls.check_size(call)
        future: CallFuture[T] = CallFuture()
        with self._work.lock:
            self._check_open()
            batches = self._work.batches
            last = batches[-1] if batches else None
            if not isinstance(last, _Submitted) or last.function != function:
                last = _Submitted(function, self._room)
                batches.append(last)
            last.waiting.append((call, future))
        self._dispatcher.wake()
        return future

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
    ) -> Iterator[T]:
        """Run `map(fn, *iterables)` in parallel and return an iterator over the results, in order.

        This method raises the same errors as `submit`, and does so before any call is sent.

        Args:
            fn: The function to call.
            *iterables: One iterable per argument of `fn`. They are consumed immediately.
            timeout: Seconds from now for all results. When it expires, the iterator raises `TimeoutError`.
            chunksize: Calls per message, at least 1. Default: the number of calls that run in about 0.1 s.
                A value of 100 or more is raised automatically for very fast calls, up to 5 ms of work per
                message.
        """
        if chunksize is not None and chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        function, first, keywords = self._unwrapped(fn, (), {})
        common = calls.to_json([first, keywords]) if first or keywords else ""
        calls.check_size(common)
        flat = len(iterables) == 1
        items = iter(iterables[0] if flat else zip(*iterables, strict=False))
        if chunksize is None:
            listed, chunks = list(items), []
            calls.check_json(listed)
        else:
            listed, chunks = [], list(_chunks(items, chunksize, self._room))
        batch = _Mapped(
            function, _Calls(listed, chunks, flat=flat, common=common, room=self._room), chunksize
        )
        with self._work.lock:
            self._check_open()
            self._work.batches.append(batch)
        self._dispatcher.wake()
        return batch.results(timeout)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002
        """Stop accepting calls. With `wait`, block until all remaining calls have finished.

        With `cancel_futures`, first cancel the calls that have not started.
        """
        with self._work.lock:
            self._work.closed = True
        if cancel_futures:
            for batch in self._work.take_all():
                batch.cancel()
            self._dispatcher.cancel_sent()
        self._dispatcher.close()
        if wait:
            self._dispatcher.join()

    def _check_open(self) -> None:
        if self._work.closed:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _unwrapped(
        self, fn: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[str, tuple[Any, ...], dict[str, Any]]:
        while isinstance(fn, functools.partial):
            fn, args, kwargs = fn.func, (*fn.args, *args), {**fn.keywords, **kwargs}
        function = calls.reference(fn)
        if calls.knows(self._app):
            calls.check(self._app, function)
        return function, args, kwargs


def _connected(app: Celery | None) -> Celery:
    found: Celery = app or internals.unwrap_proxy(current_app)
    if backend.store_of(found):
        return found
    if app is None:
        return client.connect()
    raise BadInputError(
        "ClusterExecutor needs an app that is connected to a cluster",
        next_step="pass the app that clusterkit.runtime.connect() returns",
    )
