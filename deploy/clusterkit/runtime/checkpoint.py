"""Lets a long task resume where it stopped, and report its progress (docs/howto/checkpoints.md).

```python
@app.task
def reindex():
    checkpoint.each("products", Product.objects.all(), index)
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
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Coroutine, Generator, Iterable
from concurrent.futures import Future
from typing import Any, Final, NoReturn, TypeVar

from clusterkit.runtime._store import checkpoints, cursors, values
from clusterkit.runtime._store.steps import FROM_START, CheckpointError, Interrupted, Position, Run
from clusterkit.runtime._util.digests import digest

__all__ = [
    "CheckpointError",
    "Interrupted",
    "Step",
    "abandon",
    "aeach",
    "aonce",
    "astep",
    "each",
    "once",
    "step",
]

_T = TypeVar("_T")
#: Results that stand for work which has not happened yet.
_LAZY: Final = (Awaitable, Generator, AsyncGenerator, Future, map, filter)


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


def _require_done(run: Run, name: str, result: object) -> None:
    """Refuse a ``result`` of the step's function that shows unfinished work, also inside a collection."""
    parts = [*result.values()] if isinstance(result, dict) else result
    for part in parts if isinstance(parts, list | tuple | set) else [result]:
        if part is not None and isinstance(part, _LAZY):
            if isinstance(part, Coroutine):
                part.close()
            run.refuse(
                f"the step {name!r} returned a {type(part).__name__}, so its work is not done. Finish the"
                " work inside its function; for an `async def` function, await aeach(), aonce() or astep()"
            )


def _finish(run: Run, position: Position, result: object) -> None:
    """Record that a step has returned ``result``. This never interrupts, because the task may be done."""
    _require_done(run, position.name, result)
    value = ""
    with contextlib.suppress(ValueError):
        value = values.encode(result)
    run.advance(position, value, position.done)
    position.finished = True


def _position_of_call(name: str, args: Any, kwargs: dict[str, Any]) -> Position:
    """Return the first position of a `once` step, with a digest of the arguments that can be compared."""
    digests = []
    for argument in (*args, *kwargs.values()):
        with contextlib.suppress(TypeError):
            digests.append(digest([argument]))
    return Position(name, source=f"arguments with the checksum {digest(digests)}" if digests else "")


def _call(step: Position, function: Callable[[Run, Position], _T]) -> _T:
    with checkpoints.current() as run:
        position = run.begin(step)
        if position.finished:
            return values.decode(position.value, _MissingResult(run, step.name))  # type: ignore[no-any-return]
        result = function(run, position)
        _finish(run, position, result)
        run.write()
        return result


async def _await(step: Position, function: Callable[[Run, Position], Awaitable[_T]]) -> _T:
    with checkpoints.current() as run:
        position = await asyncio.to_thread(run.begin, step)
        if position.finished:
            return values.decode(position.value, _MissingResult(run, step.name))  # type: ignore[no-any-return]
        result = await function(run, position)
        _finish(run, position, result)
        await asyncio.to_thread(run.write)
        return result


def each(  # noqa: PLR0913
    name: str,
    items: Iterable[_T] | Callable[[Any], Iterable[_T]],
    function: Callable[[Any], object],
    *,
    start: Any = None,
    cursor: Callable[[_T], Any] | None = None,
    total: int | None = None,
    batch_size: int | None = None,
) -> None:
    """Call ``function`` with each item that is not done yet, with a checkpoint between any two calls.

    Args:
        name: The step's name, which is also the description of its progress.
        items: A list, tuple or range that is the same in every run. Or a Django QuerySet, which is read in
            the order of its primary key. Or a function that returns the items after a cursor, in order.
        function: Does the work. An item is done when this has returned; the result is discarded.
        start: The cursor for ``items`` until the first item is done.
        cursor: Returns a value that identifies an item. Required if ``items`` is a function, or a list of
            objects that cannot be compared between processes.
        total: The number of items in the whole step, for the progress of a function or a QuerySet.
        batch_size: Call ``function`` with lists of up to this many items.

    Raises:
        CheckpointError: The task cannot resume; a cursor is repeated, out of order or not a small JSON value;
            ``function`` has returned a coroutine, generator or future; or a database transaction is open.
        Interrupted: The task must stop, and will resume with the next item.
    """
    reader = cursors.Reader(checkpoints.current(), items, cursor, start, batch_size)

    def loop(run: Run, position: Position) -> None:
        for item in reader.read(position):
            if reader.add(item):
                run.sync()
            if len(reader.batch) == (batch_size or 1):
                _require_done(run, name, function(reader.take()))
        if reader.batch:
            _require_done(run, name, function(reader.take()))
        reader.end()

    _call(reader.describe(name, total), loop)


async def aeach(  # noqa: PLR0913
    name: str,
    items: Iterable[_T] | Callable[[Any], Iterable[_T] | AsyncIterable[_T]],
    function: Callable[[Any], Awaitable[object]],
    *,
    start: Any = None,
    cursor: Callable[[_T], Any] | None = None,
    total: int | None = None,
    batch_size: int | None = None,
) -> None:
    """Like `each`, but await ``function``. If ``items`` is a function, it may return an async iterable."""
    reader = cursors.Reader(checkpoints.current(), items, cursor, start, batch_size)

    async def loop(run: Run, position: Position) -> None:
        async for item in reader.aread(position):
            if reader.add(item):
                await asyncio.to_thread(run.sync)
            if len(reader.batch) == (batch_size or 1):
                _require_done(run, name, await function(reader.take()))
        if reader.batch:
            _require_done(run, name, await function(reader.take()))
        reader.end()

    await _await(reader.describe(name, total), loop)


def iterate(*_: Any, **__: Any) -> NoReturn:
    """Fail a task that uses this function of 0.6.0 in code that a deployment does not search."""
    checkpoints.current().refuse("iterate() has been replaced by checkpoint.each(name, items, function)")


def step(name: str, function: Callable[[Step], _T], *, start: Any = None) -> _T:
    """Call ``function``, a loop that saves its own cursor with a `Step`, and return its result.

    If an earlier run has finished the step ``name``, return the stored result instead, as `once` does.

    Raises:
        CheckpointError: The task cannot resume, or a database transaction is open.
        Interrupted: The task must stop, and will resume with this step.
    """
    return _call(Position(name, is_loop=True), lambda run, at: function(Step(run, at, start)))


async def astep(name: str, function: Callable[[Step], Awaitable[_T]], *, start: Any = None) -> _T:
    """Like `step`, but await ``function``."""
    return await _await(Position(name, is_loop=True), lambda run, at: function(Step(run, at, start)))


def once(name: str, function: Callable[..., _T], /, *args: Any, **kwargs: Any) -> _T:
    """Return ``function(*args, **kwargs)``, or its stored result if an earlier run has made the call.

    The function runs again only if it raised an exception, or if a crash kept its end from being stored.
    A result that is not a small JSON value is not stored: a later run gets a placeholder, any use of which
    raises `CheckpointError`. The other errors are those of `step`.
    """
    return _call(_position_of_call(name, args, kwargs), lambda *_: function(*args, **kwargs))


async def aonce(name: str, function: Callable[..., Awaitable[_T]], /, *args: Any, **kwargs: Any) -> _T:
    """Like `once`, but await ``function``."""
    return await _await(_position_of_call(name, args, kwargs), lambda *_: function(*args, **kwargs))


def abandon() -> None:
    """Give up the task's unfinished steps on purpose, for example because its job was cancelled.

    Call this before returning. Otherwise a resumed task that ends before its stored position fails.
    """
    checkpoints.current().may_end_early = True
