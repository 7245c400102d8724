"""Implements `ClusterExecutor`: its futures, and how it groups calls into chunks.

No speed-up changes what a call receives or returns:

- Calls are grouped into chunks, sized by the measured duration of a call. In a chunk, each call has its own
  objects, and its outcome is encoded before the next call starts. The size affects only time limits and
  cancellation.
- A chunk has the function and a partial's arguments once. The worker decodes them again for each call, unless
  they are immutable. A call that has one of their objects as an argument is sent with its own copy of them.
- Results that are numbers, strings or `None` are encoded together, after the last call. They cannot change.
- `map` without `chunksize` encodes an item when it sends it, as `ProcessPoolExecutor` does.
- Large arrays and pickles travel as raw bytes. Each array is decoded into memory of its own, or is
  mapped copy-on-write from its host's one copy.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError, Executor, Future
from types import TracebackType
from typing import Any, Final, ParamSpec, TypeVar, cast, overload

from celery import Celery, current_app, uuid
from celery.local import maybe_evaluate

from clusterkit.runtime import client
from clusterkit.runtime.compat import internals
from clusterkit.runtime.compute import call_values, calls
from clusterkit.runtime.compute.attachments import NOTHING, Encoded, fitted, joined
from clusterkit.runtime.compute.chunks import Chunk
from clusterkit.runtime.compute.dispatch import Dispatcher
from clusterkit.runtime.compute.inline import InlineDispatcher
from clusterkit.runtime.errors import NotCallableError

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
#: Seconds of work per process that are not split further, because more messages would take longer.
_LAST_ROUND: Final = 0.02
#: Weight of the newest chunk in the moving average of a call's duration.
_SMOOTHING: Final = 0.3
#: The functions whose durations are remembered. Each pickled closure counts as one.
_MAX_TIMED: Final = 1_000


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
    """Unsent calls of one function. `Chunk` describes the attributes."""

    def __init__(self, function: str, chunksize: int | None, common: Encoded, scope: str) -> None:
        self.function, self.chunksize, self.common, self.scope = function, chunksize, common, scope
        self.timed_as = function

    def __len__(self) -> int:
        raise NotImplementedError

    def take(self, count: int) -> Chunk | None:
        raise NotImplementedError

    def fail(self, error: BaseException) -> None:
        raise NotImplementedError

    def cancel(self) -> None:
        raise NotImplementedError


class _Submitted(_Batch):
    def __init__(
        self, function: str, room: int = calls.CHUNK_SIZE, common: Encoded = NOTHING, scope: str = ""
    ) -> None:
        super().__init__(function, None, common, scope)
        self._room = room
        #: Each call as a list of one, with its future.
        self.waiting: deque[tuple[Encoded, CallFuture[Any]]] = deque()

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
        claim = len(taken) == 1 and not futures[0].running()
        return Chunk(
            self.function,
            joined([call for call, _ in taken]),
            len(taken),
            functools.partial(_settle, futures),
            claim=claim,
            common=self.common,
            future=futures[0] if len(taken) == 1 else None,
            scope="" if claim else self.scope,
            timed_as=self.timed_as,
        )

    def _pop_calls(self, count: int) -> list[tuple[Encoded, CallFuture[Any]]]:
        taken: list[tuple[Encoded, CallFuture[Any]]] = []
        free = self._room
        while self.waiting and len(taken) < count:
            free -= self.waiting[0][0].size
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
        items: One list of arguments per call, not yet encoded.
        chunks: Calls that are already encoded, as pairs of a list and the number of calls in that list.
        flat: Whether each call is given as a single argument instead of a list.
        room: The bytes that several calls in one message may have.
        encoding: The encoding of `items`.
    """

    def __init__(
        self,
        items: list[Any],
        chunks: Iterable[tuple[Encoded, int]] = (),
        *,
        flat: bool = False,
        room: int = calls.CHUNK_SIZE,
        encoding: call_values.Encoding = call_values.EXACT,
    ) -> None:
        self.flat, self._room, self._encoding = flat, room, encoding
        self._items, self._next = items, 0
        self._chunks = deque(chunks)
        self._ready = sum(count for _, count in self._chunks)

    def __len__(self) -> int:
        return len(self._items) - self._next + self._ready

    def take(self, count: int) -> tuple[Encoded, int]:
        """Remove up to `count` calls that fit in one message. Return their JSON and their number.

        Raises:
            BadInputError: A call's arguments are not serializable.
        """
        if not self._chunks:
            taken = self._items[self._next : self._next + count]
            self._next += len(taken)
            if self._next == len(self._items):
                self._items, self._next = [], 0
            self._chunks.extend(calls.chunks(taken, self._room, self._encoding))
            self._ready = len(taken)
        encoded, size = self._chunks.popleft()
        while self._chunks:
            following, more = self._chunks[0]
            if size + more > count or encoded.size + following.size > self._room:
                break
            self._chunks.popleft()
            encoded, size = joined([encoded, following]), size + more
        self._ready -= size
        return encoded, size


class _Mapped(_Batch):
    def __init__(self, function: str, left: _Calls, chunksize: int | None, common: Encoded = NOTHING) -> None:
        super().__init__(function, chunksize, common, uuid())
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
                encoded, size = left.take(count)
            except Exception as error:  # noqa: BLE001 - the arguments were mutated after validation
                self.fail(error)
                return None
            self._chunks.append(future)
            self._changed.notify()

        def settle(values: list[Any], errors: dict[int, BaseException]) -> None:
            first = min(errors, default=len(values))
            future.set_result((values[:first], errors.get(first)))

        return Chunk(
            self.function,
            encoded,
            size,
            settle,
            stop=True,
            flat=left.flat,
            common=self.common,
            scope=self.scope,
            timed_as=self.timed_as,
        )

    def fail(self, error: BaseException) -> None:
        future: Future[Any] = Future()
        future.set_result(([], error))
        with self._changed:
            self._left = _Calls([])
            self._chunks.append(future)
            self._changed.notify()

    def cancel(self) -> None:
        self.fail(CancelledError())

    def results(self, timeout: float | None, cancel_scope: Callable[[str], None]) -> Iterator[Any]:
        """Return an iterator over the results. If it ends early or is closed, it calls `cancel_scope`."""
        return self._results(None if timeout is None else time.monotonic() + timeout, cancel_scope)

    def _results(self, deadline: float | None, cancel_scope: Callable[[str], None]) -> Iterator[Any]:
        try:
            while (future := self._chunk(deadline)) is not None:
                values, error = future.result(_remaining(deadline))
                del future
                values.reverse()
                while values:
                    yield values.pop()  # drops the reference, to free memory
                if error is not None:
                    raise error  # noqa: TRY301 - cancels the rest, as any other end does
        except BaseException:
            with self._changed:
                self._left = _Calls([])
            cancel_scope(self.scope)
            raise

    def _chunk(self, deadline: float | None) -> Future[Any] | None:
        with self._changed:
            while not self._chunks:
                if not self._left:
                    return None
                if not self._changed.wait(_remaining(deadline)):
                    raise TimeoutError
            return self._chunks.popleft()


def _chunks(
    items: Iterator[Any], chunksize: int, room: int, encoding: call_values.Encoding
) -> Iterator[tuple[Encoded, int]]:
    while chunk := list(itertools.islice(items, chunksize)):
        yield from calls.chunks(chunk, room, encoding)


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
        if before is None and len(self._seconds) >= _MAX_TIMED:
            self._seconds.clear()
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
        seconds = self._seconds.get(batch.timed_as)
        if batch.chunksize and batch.chunksize < LARGE_CHUNK:
            return batch.chunksize, many
        if seconds is None:
            # Send small chunks until a call has been timed. Slow calls gain nothing from chunking.
            return batch.chunksize or 1, many if waited > CHUNK_SECONDS else few
        if batch.chunksize:
            largest = MAX_CHUNKS_PER_MESSAGE * batch.chunksize
            together = min(MIN_CHUNK_SECONDS / seconds, len(batch) / processes, largest)
            return (int(together), few) if together >= 2 * batch.chunksize else (batch.chunksize, many)
        fair = max(len(batch) / (ROUNDS * processes), min(len(batch) / processes, _LAST_ROUND / seconds))
        count = min(max(fair, MIN_CHUNK_SECONDS / seconds), CHUNK_SECONDS / seconds, MAX_CHUNK_CALLS)
        size = max(int(count), 1)
        return size, many if size * seconds > CHUNK_SECONDS / 2 else few


class ClusterExecutor(Executor):
    """An executor that runs calls on a cluster's worker nodes.

    Calls are published with confirms to a quorum queue. A call runs again if its process dies, so functions
    should be idempotent. After ten unsuccessful deliveries, a call fails with `BrokenExecutor`.

    Ctrl-C cancels the calls that have not started. Running calls are never interrupted. A `RuntimeWarning`
    says if the workers have another version of a function's module than the caller. A call's warnings are
    raised again in the caller. Under the `task_queue` fixture, each call runs before `submit` returns.

    Args:
        max_workers: Ignored; accepted for compatibility. The inventory sets the number of processes.
        app: An app that is connected to a cluster, by the library or by `celery.env`. Default: the current
            app if it is connected, otherwise a new app from `connect()`.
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
        is_tested = hasattr(app or current_app, "clusterkit_recorded")
        self._app = app or internals.unwrap_proxy(current_app) if is_tested else client.connected(app)
        self._work, self._room = _Work(), calls.chunk_size(self._app)
        self._dispatcher = (
            InlineDispatcher(self._app, self._work)
            if is_tested
            else Dispatcher(self._app, self._work, queue=queue)
        )
        self._encoding, self._scope = self._dispatcher.encoding, uuid()
        # The callback must not refer to self, or an unused executor would never be collected.
        weakref.finalize(self, self._dispatcher.close)

    @overload
    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> CallFuture[T]: ...
    @overload
    def submit(self, fn: str, /, *args: Any, **kwargs: Any) -> CallFuture[Any]: ...
    def submit(self, fn: Callable[..., T] | str, /, *args: Any, **kwargs: Any) -> CallFuture[T]:
        """Schedule `fn(*args, **kwargs)` on the cluster and return its future.

        `fn` is a function, or its name as `"package.module:function"`, which the caller need not have.

        Raises:
            NotCallableError: Workers cannot import `fn` or are not allowed to call it.
            BadInputError: The arguments would not arrive as they are, or do not fit in the result store.
            RuntimeError: The executor was shut down.
        """
        fn, positional, keywords = _unwrapped(fn, args, kwargs)
        function, shared, common = self._prepared(fn, [], {})
        arguments = {"a": positional, "k": keywords} if keywords else positional
        call = calls.to_json([*calls.beside(shared, [arguments], self._encoding)], self._encoding)
        self._dispatcher.check_room(max(common.size, call.size))
        future: CallFuture[T] = CallFuture()
        with self._work.lock:
            self._check_open()
            batches = self._work.batches
            last = batches[-1] if batches else None
            if not isinstance(last, _Submitted) or last.function != function or last.common[:2] != common[:2]:
                last = _Submitted(function, self._room, common, self._scope)
                self._add(last)
            last.waiting.append((call, future))
        self._dispatcher.wake()
        return future

    def map(
        self,
        fn: Callable[..., T] | str,
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Run `map(fn, *iterables)` in parallel and return an iterator over the results, in order.

        This method raises the same errors as `submit`, and does so before any call is sent. If the iterator
        raises an exception or is closed, as by `break`, the calls that have not started are cancelled.

        Args:
            fn: The function to call, or its name.
            *iterables: One iterable per argument of `fn`. Without `buffersize`, they are consumed at once.
            timeout: Seconds from now for all results. When it expires, the iterator raises `TimeoutError`.
            chunksize: Calls per message, at least 1. Default: the number of calls that run in about 0.1 s.
                A value of 100 or more is raised automatically for very fast calls, up to 5 ms of work per
                message.
            buffersize: The most calls whose results the iterator has not yet returned. Each call is then
                passed to `submit` when its turn comes, and `chunksize` is ignored. Needs Python 3.14.
        """
        if chunksize is not None and chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None:
            if sys.version_info < (3, 14):
                raise TypeError("buffersize needs Python 3.14 or later")
            return super().map(
                cast("Callable[..., T]", fn), *iterables, timeout=timeout, buffersize=buffersize
            )
        function, shared, common = self._prepared(*_unwrapped(fn, (), {}))
        flat, encoding = len(iterables) == 1, self._encoding
        arguments = iterables[0] if flat else map(list, zip(*iterables, strict=False))
        items = calls.beside(shared, arguments, encoding, flat=flat)
        if chunksize is None:
            listed, chunks = list(items), []
            largest = calls.check_json(listed, encoding)
        else:
            listed, chunks = [], list(_chunks(items, chunksize, self._room, encoding))
            largest = max((encoded.size for encoded, _ in chunks), default=0)
        self._dispatcher.check_room(max(common.size, largest))
        left = _Calls(listed, chunks, flat=flat, room=self._room, encoding=encoding)
        batch = _Mapped(function, left, chunksize, common)
        with self._work.lock:
            self._check_open()
            self._add(batch)
        self._dispatcher.wake()
        return batch.results(timeout, self._dispatcher.cancel_scope)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002
        """Stop accepting calls. With `wait`, block until all remaining calls have finished.

        With `cancel_futures`, first cancel the calls that have not started. Those that share a message
        already count as running, so their futures get the exception `CancelledError`.
        """
        with self._work.lock:
            self._work.closed = True
        try:
            if cancel_futures:
                self._dispatcher.cancel_all()
            self._dispatcher.close()
            if wait:
                self._dispatcher.join()
        except KeyboardInterrupt:
            self._dispatcher.cancel_all()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        # A terminal's Ctrl-C reaches the processes of a local pool, but not the cluster.
        self.shutdown(cancel_futures=isinstance(error, KeyboardInterrupt))

    def _check_open(self) -> None:
        if self._work.closed:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _add(self, batch: _Batch) -> None:
        if self._encoding is call_values.PICKLED:  # all lambdas have the same name
            batch.timed_as = f"{batch.function} {hash(batch.common[:2])}"
        self._work.batches.append(batch)

    def _prepared(self, fn: Any, args: list[Any], kwargs: dict[str, Any]) -> tuple[str, list[Any], Encoded]:
        """Return the name of `fn`, and what all its calls have in common, as objects and as JSON."""
        is_pickled = self._encoding is call_values.PICKLED
        if is_pickled and callable(fn):
            function, shared = calls.label(fn), [args, kwargs, maybe_evaluate(fn)]
        else:
            function, shared = self._name_of(fn), [args, kwargs]
        common = (
            calls.to_json(shared, self._encoding, together=True) if is_pickled or args or kwargs else NOTHING
        )
        return function, shared, fitted(common, self._room)

    def _name_of(self, fn: Any) -> str:
        try:
            function = calls.reference(fn)
        except NotCallableError as error:
            if callable(fn):
                error.add_note(f"or:   {calls.pickle_advice(self._app)}")
            raise
        if calls.knows(self._app):
            calls.check(self._app, function)
        return function


def _only_prepends_arguments(fn: Any) -> bool:
    """Return whether `fn` is a partial that has neither a `__call__` of its own nor a placeholder."""
    if not isinstance(fn, functools.partial) or type(fn).__call__ is not functools.partial.__call__:
        return False
    return sys.version_info < (3, 14) or all(argument is not functools.Placeholder for argument in fn.args)


def _unwrapped(
    fn: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[Any, list[Any], dict[str, Any]]:
    while _only_prepends_arguments(fn):
        fn, args, kwargs = fn.func, (*fn.args, *args), {**fn.keywords, **kwargs}
    return fn, list(args), kwargs
