"""Lets a long task resume where it stopped, and report its progress (docs/howto/checkpoints.md).

```python
@app.task
def reindex():
    for product in checkpoint.iterate("products", Product.objects.all()):
        index(product)
    checkpoint.once("report", send_report)
```

A task's steps have unique names, and run one after another, always in the same order. Code outside the steps
runs again whenever the task resumes. Cursors and the results of steps are JSON values of up to 8 KiB.
Tuples, sets, enums, keys that are not strings, `datetime`, `Decimal` and `UUID` keep their types.

Outside a cluster's worker, in eager mode and in a task that is called directly, nothing is stored.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import sys
from collections.abc import AsyncIterable, Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Generic, NoReturn, Self, TypeVar, overload

from clusterkit.runtime._store import checkpoints, cursors, values
from clusterkit.runtime._store.steps import FROM_START, CheckpointError, Interrupted, Position, Run, Scope

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator

__all__ = [
    "CheckpointError",
    "Interrupted",
    "Items",
    "Step",
    "abandon",
    "aonce",
    "astep",
    "iterate",
    "once",
    "step",
]

_T = TypeVar("_T")


class Step:
    """The argument of a function that `step` or `astep` calls.

    Attributes:
        cursor (Any): The value that was last saved, in this run or an earlier one, or else `start`.
    """

    def __init__(self, run: Run, position: Position, start: Any) -> None:
        self._run, self._position = run, position
        self.cursor: Any = values.decode(position.value, start)

    def save(self, cursor: Any, *, done: int | None = None, total: int | None = None) -> None:
        """Record that the work before ``cursor`` is complete. This is a checkpoint.

        ``done`` and ``total`` are reported as the progress. By default, ``done`` counts the calls.

        Raises:
            Interrupted: The task must stop here, and will resume from ``cursor``.
            CheckpointError: ``cursor`` is not a small JSON value, or a database transaction is open.
        """
        if self._advance(cursor, done, total):
            self._run.sync()

    async def asave(self, cursor: Any, *, done: int | None = None, total: int | None = None) -> None:
        """Like `save`, but do not block the event loop."""
        if self._advance(cursor, done, total):
            await asyncio.to_thread(self._run.sync)

    def _advance(self, cursor: Any, done: int | None, total: int | None) -> bool:
        run, position, self.cursor = self._run, self._position, cursor
        position.total = position.total if total is None else int(total)
        done = position.done + 1 if done is None else int(done)
        return run.advance(position, cursors.encode_cursor(run, cursor), done)


class _Loop:
    """One pass over ``source``, as an iterator or an async iterator.

    An item's checkpoint comes after the next item has been read, because that one may have the same cursor.
    """

    def __init__(self, name: str, source: cursors.Source, batch_size: int | None) -> None:
        self._scope: Scope | None = None
        self._name, self._source, self._batch_size = name, source, batch_size
        self._run = checkpoints.current()
        self._items: Any = None
        #: The cursor of the last item that was read, and the number of items until there.
        self._value, self._done = "", 0

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __del__(self) -> None:
        if self._scope and (frame := inspect.currentframe()):
            self._scope.leave(frame.f_back)

    def __next__(self) -> Any:
        run = self._run
        scope = self._scope = self._scope or run.begin(self._source.describe(run, self._name), run.prepare())
        if not scope.is_active:
            raise StopIteration
        batch: list[Any] = []
        try:
            if self._items is None:
                self._items, self._done = iter(self._source.remaining(scope.position)), scope.position.done
            for item in self._items:
                if self._add(scope.position, batch, item):
                    run.sync()
                if len(batch) == (self._batch_size or 1):
                    break
        except BaseException as error:
            scope.fail(error)
            raise
        if batch:
            return batch if self._batch_size else batch[0]
        run.finish(scope, "", self._done)
        run.write()
        raise StopIteration

    async def __anext__(self) -> Any:
        run = self._run
        if not (scope := self._scope):
            step = self._source.describe(run, self._name)
            scope = self._scope = await asyncio.to_thread(run.begin, step, run.prepare())
        if not scope.is_active:
            raise StopAsyncIteration
        batch: list[Any] = []
        try:
            if self._items is None:
                self._items, self._done = (
                    _asynchronous(self._source.remaining(scope.position)),
                    scope.position.done,
                )
            async for item in self._items:
                if self._add(scope.position, batch, item):
                    await asyncio.to_thread(run.sync)
                if len(batch) == (self._batch_size or 1):
                    break
        except BaseException as error:
            scope.fail(error)
            raise
        if batch:
            return batch if self._batch_size else batch[0]
        run.finish(scope, "", self._done)
        await asyncio.to_thread(run.write)
        raise StopAsyncIteration

    def _add(self, position: Position, batch: list[Any], item: Any) -> bool:
        """Add ``item`` to ``batch``, whose first item completes the last batch. Return whether to sync."""
        # Before the loop's body, which may change the item: Django's `delete()` clears its primary key.
        value = self._source.value_of(position, item)
        is_due = bool(self._value) and not batch and self._run.advance(position, self._value, self._done)
        self._value, self._done = value, self._done + 1
        batch.append(item)
        return is_due


async def _asynchronous(items: Iterable[_T] | AsyncIterable[_T]) -> AsyncIterator[_T]:
    if isinstance(items, AsyncIterable):
        async for item in items:
            yield item
    else:
        for item in items:
            yield item


class Items(Generic[_T]):
    """The result of `iterate`, for one `for` or `async for` loop."""

    def __init__(self, name: str, source: cursors.Source, batch_size: int | None) -> None:
        self._arguments = name, source, batch_size

    def __iter__(self) -> Iterator[_T]:
        return _Loop(*self._arguments)

    def __aiter__(self) -> AsyncIterator[_T]:
        return _Loop(*self._arguments)

    def __length_hint__(self) -> NoReturn:
        # `list`, `tuple` and `sorted` ask for this before they read all items.
        checkpoints.current().refuse(
            f"the items of the step {self._arguments[0]!r} are being copied into a list, so they would"
            " count as done before their work. Use them directly in a `for` loop; batch_size= yields lists"
        )


@overload
def iterate(
    name: str,
    items: Iterable[_T] | Callable[[Any], Iterable[_T] | AsyncIterable[_T]],
    *,
    start: Any = None,
    cursor: Callable[[_T], Any] | None = None,
    total: int | None = None,
    batch_size: None = None,
) -> Items[_T]: ...


@overload
def iterate(
    name: str,
    items: Iterable[_T] | Callable[[Any], Iterable[_T] | AsyncIterable[_T]],
    *,
    start: Any = None,
    cursor: Callable[[_T], Any] | None = None,
    total: int | None = None,
    batch_size: int,
) -> Items[list[_T]]: ...


def iterate(  # noqa: PLR0913
    name: str,
    items: Any,
    *,
    start: Any = None,
    cursor: Callable[[Any], Any] | None = None,
    total: int | None = None,
    batch_size: int | None = None,
) -> Items[Any]:
    """Return the items that the step ``name`` has not completed, with a checkpoint between any two.

    An item is complete when the loop asks for the next one, so do not pass the result to code that reads
    ahead, such as `Executor.map`. After `break`, the step is finished when the next step begins.

    Args:
        name: The step's name, which is also the description of its progress.
        items: A list, tuple or range that is the same in every run. Or a Django QuerySet, which is read in
            the order of its primary key. Or a function that takes a cursor, and returns the items after that
            cursor in a fixed order, as an iterable or an async iterable.
        start: The function's cursor until the first item is complete.
        cursor: Returns a value that identifies an item. Required for a function, whose items must all have
            different cursors, and for a list of objects that cannot be compared between processes.
        total: The number of items in the whole step, for the progress of a function or a QuerySet.
        batch_size: Yield lists of up to this many items, with a checkpoint between any two lists.

    Raises:
        TypeError: The task could not resume in ``items``, or ``batch_size`` is not a positive integer.
        CheckpointError: From the loop: the task cannot resume, a cursor is repeated, out of order or not a
            small JSON value, or a database transaction is open.
        Interrupted: From the loop: the task must stop, and will resume with the next item.
    """
    query_set = getattr(sys.modules.get("django.db.models"), "QuerySet", ())
    if batch_size is not None and not (isinstance(batch_size, int) and batch_size > 0):
        problem = f"needs a positive integer as its batch_size, not {batch_size!r}"
    elif isinstance(items, Sequence) and start is None:
        return Items(name, cursors.ListSource(items, cursor), batch_size)
    elif isinstance(items, query_set) and start is None and cursor is None:
        return Items(name, cursors.QuerySetSource(items, total), batch_size)
    elif callable(items) and cursor:
        return Items(name, cursors.FunctionSource(items, start, cursor, total), batch_size)
    else:
        problem = (
            f"cannot resume in this {type(items).__name__}: pass a list, tuple, range or QuerySet alone,"
            " or a function that returns the items after a cursor, together with cursor="
        )
    return checkpoints.current().stop(TypeError(f"step {name!r} {problem}"))


class _MissingResult:
    """Stands in for a result that an earlier run could not store. Any use of it fails the task."""

    def __init__(self, run: Run, name: str) -> None:
        self._run, self._name = run, name

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        self._run.refuse(
            f"the step {self._name!r} ran in an earlier run, but its result was not stored, because it is not"
            f" a JSON value of up to {values.LARGEST:,} bytes. Return an id instead, then {FROM_START}"
        )

    def __repr__(self) -> str:
        return f"<the result of the step {self._name!r}, which was not stored>"

    __getattr__ = __getitem__ = __iter__ = __len__ = __bool__ = __call__ = __reduce_ex__ = _refuse
    __str__ = __format__ = __eq__ = __hash__ = _refuse
    __class__ = property(_refuse)  # for `isinstance`


def _finish(run: Run, scope: Scope, result: Any) -> Any:
    """Record that a step's function has returned ``result``, and return that."""
    is_lazy = inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result)
    if is_lazy or isinstance(result, map | Future):
        if inspect.iscoroutine(result):
            result.close()
        run.refuse(
            f"the step {scope.position.name!r} returned a {type(result).__name__}, so its work is not done."
            " Finish the work inside the step; for an `async def` function, await aonce() or astep()"
        )
    value = ""
    with contextlib.suppress(ValueError):
        value = values.encode(result)
    run.finish(scope, value, scope.position.done)
    return result


def _stored_result(run: Run, position: Position) -> Any:
    return values.decode(position.value, _MissingResult(run, position.name))


def _call(step: Position, function: Callable[[Step], _T], start: Any = None) -> _T:
    run = checkpoints.current()
    scope = run.begin(step, run.prepare())
    if scope.position.finished:
        return _stored_result(run, scope.position)  # type: ignore[no-any-return]
    try:
        result: _T = _finish(run, scope, function(Step(run, scope.position, start)))
    except BaseException as error:
        scope.fail(error)
        raise
    run.write()
    return result


async def _await(step: Position, function: Callable[[Step], Awaitable[_T]], start: Any = None) -> _T:
    run = checkpoints.current()
    scope = await asyncio.to_thread(run.begin, step, run.prepare())
    if scope.position.finished:
        return _stored_result(run, scope.position)  # type: ignore[no-any-return]
    try:
        result: _T = _finish(run, scope, await function(Step(run, scope.position, start)))
    except BaseException as error:
        scope.fail(error)
        raise
    await asyncio.to_thread(run.write)
    return result


def step(name: str, function: Callable[[Step], _T], *, start: Any = None) -> _T:
    """Call ``function``, a loop that saves its own cursor with a `Step`, and return its result.

    If an earlier run has finished the step ``name``, return the stored result instead, as `once` does.

    Raises:
        CheckpointError: The task cannot resume, or a database transaction is open.
        Interrupted: The task must stop, and will resume with this step.
    """
    return _call(Position(name, is_loop=True), function, start)


async def astep(name: str, function: Callable[[Step], Awaitable[_T]], *, start: Any = None) -> _T:
    """Like `step`, but await ``function``."""
    return await _await(Position(name, is_loop=True), function, start)


def once(name: str, function: Callable[..., _T], /, *args: Any, **kwargs: Any) -> _T:
    """Return ``function(*args, **kwargs)``, or its stored result if an earlier run has made the call.

    The function runs again only if it raised an exception, or if a crash kept its end from being stored.
    A result that is not a small JSON value is not stored: a later run gets a placeholder, any use of which
    raises `CheckpointError`. The other errors are those of `step`.
    """
    return _call(Position(name), lambda _: function(*args, **kwargs))


async def aonce(name: str, function: Callable[..., Awaitable[_T]], /, *args: Any, **kwargs: Any) -> _T:
    """Like `once`, but await ``function``."""
    return await _await(Position(name), lambda _: function(*args, **kwargs))


def abandon() -> None:
    """Give up the task's unfinished steps on purpose, for example because its job was cancelled.

    Call this before returning. Otherwise a resumed task that ends before its stored position fails.
    """
    checkpoints.current().may_end_early = True
