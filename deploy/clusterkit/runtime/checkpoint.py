"""Lets a long task resume where it stopped, and report its progress (docs/howto/checkpoints.md).

```python
@app.task
def reindex():
    for product in checkpoint.iterate("products", products_after, start=0, cursor=lambda one: one.id):
        index(product)
    checkpoint.once("report", send_report)
```

A task's steps have unique names, and run one after another, always in the same order. Code outside the steps
runs again whenever the task resumes. Cursors and the results of steps are JSON values of up to 8 KiB. As in
task arguments, `datetime`, `Decimal` and `UUID` values are allowed, and a tuple becomes a list.

Outside a cluster's worker, in eager mode and in a task that is called directly, nothing is stored.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterable, Sequence
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar
from uuid import UUID

from clusterkit.runtime._store import checkpoints
from clusterkit.runtime._store.checkpoints import CheckpointError, Interrupted

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator

__all__ = ["CheckpointError", "Interrupted", "Items", "Step", "aonce", "astep", "iterate", "once", "step"]

_T = TypeVar("_T")
#: Begins the stored value of a step that iterates over a list. No JSON value begins like this.
_LIST: Final = "a list of"


class Step:
    """The argument of a function that `step` or `astep` calls.

    Attributes:
        cursor (Any): The value that was last saved, in this run or an earlier one, or else `start`.
    """

    def __init__(self, run: checkpoints.Run, position: checkpoints.Position, start: Any) -> None:
        self._run, self._position = run, position
        self.cursor: Any = position.decoded(start)

    def save(self, cursor: Any, *, done: int | None = None, total: int | None = None) -> None:
        """Record that the work before ``cursor`` is complete. This is a checkpoint.

        ``done`` and ``total`` are reported as the progress. By default, ``done`` counts the calls.

        Raises:
            Interrupted: The task must stop here, and will resume from ``cursor``.
            CheckpointError: ``cursor`` is not a small JSON value, or a Django transaction is open.
        """
        self._run.refuse_transaction()
        if self._advance(cursor, done, total):
            self._run.sync()

    async def asave(self, cursor: Any, *, done: int | None = None, total: int | None = None) -> None:
        """Like `save`, but do not block the event loop."""
        if self._advance(cursor, done, total):
            await asyncio.to_thread(self._run.sync)

    def _advance(self, cursor: Any, done: int | None, total: int | None) -> bool:
        self.cursor = cursor
        return self._run.advance(self._position, checkpoints.encode(cursor), done, total)


class Items(Generic[_T]):
    """The result of `iterate`, for one `for` or `async for` loop."""

    def __init__(self, name: str, after: Any, start: Any, cursor: Any, total: int | None) -> None:
        self._name, self._after, self._start, self._cursor, self._total = name, after, start, cursor, total
        self._list = "" if cursor else _describe(after)

    def _remaining(self, run: checkpoints.Run, position: checkpoints.Position) -> Any:
        had, has = (one if one.startswith(_LIST) else "a cursor" for one in (position.value, self._list))
        if position.done and had != has:  # so the position means another item
            run.refuse(
                f"cannot resume: the step {self._name!r} had {had}, but now has {has}. A list must have the"
                " same items in the same order in every run. To start afresh, submit the task again"
            )
        if self._cursor:
            return self._after(position.decoded(self._start))
        return map(self._after.__getitem__, range(position.done, len(self._after)))

    def _value(self, item: _T) -> str:
        # Before the loop's body, which may change the item: Django's `delete()` clears its primary key.
        return checkpoints.encode(self._cursor(item)) if self._cursor else self._list

    def __iter__(self) -> Iterator[_T]:
        run = checkpoints.current()
        position = run.begin(self._name, self._total)
        if position.finished:
            return
        for item in self._remaining(run, position):
            value = self._value(item)
            yield item
            if run.advance(position, value):
                run.sync()
        run.finish(position, None)

    async def __aiter__(self) -> AsyncIterator[_T]:
        run = checkpoints.current()
        position = await asyncio.to_thread(run.begin, self._name, self._total)
        if position.finished:
            return
        items = self._remaining(run, position)
        async for item in items if isinstance(items, AsyncIterable) else _asynchronous(items):
            value = self._value(item)
            yield item
            if run.advance(position, value):
                await asyncio.to_thread(run.sync)
        await asyncio.to_thread(run.finish, position, None)


def _describe(items: Sequence[Any]) -> str:
    """Return the length of ``items``, and a checksum of up to 1,000 whose text is the same in every run."""
    sample = items[:: len(items) // 1_000 + 1] if isinstance(items, list | tuple | range) else ()
    checksum = zlib.crc32(repr([one for one in sample if type(one) in {str, int, UUID}]).encode())
    return f"{_LIST} {len(items):,} items (checksum {checksum:08x})"


async def _asynchronous(items: Iterable[_T]) -> AsyncIterator[_T]:
    for item in items:
        yield item


def iterate(
    name: str,
    items: Sequence[_T] | Callable[[Any], Iterable[_T] | AsyncIterable[_T]],
    *,
    start: Any = None,
    cursor: Callable[[_T], Any] | None = None,
    total: int | None = None,
) -> Items[_T]:
    """Return the items that the step ``name`` has not completed, with a checkpoint after each item.

    An item is complete when the loop asks for the next one, so do not pass the result to code that reads
    ahead, such as `list()` or `Executor.map`. After `break`, a resumed task repeats the last item.

    Args:
        name: The step's name, which is also the description of its progress.
        items: A list, tuple or range that is the same in every run. Or a function that takes a cursor, and
            returns the items after that cursor in a fixed order, as an iterable or an async iterable.
        start: The function's cursor until the first item is complete.
        cursor: Returns the cursor of an item, which no other item has. Required if ``items`` is a function.
        total: The number of items in the whole step, if ``items`` is a function and the number is known.

    Raises:
        TypeError: ``items`` is neither a sequence nor a function with ``cursor``.
        CheckpointError: From the loop: the task cannot resume, or a cursor is not a small JSON value.
        Interrupted: From the loop: the task must stop, and will resume with the next item.
    """
    if isinstance(items, Sequence) and (start, cursor, total) == (None, None, None):
        return Items(name, items, None, None, len(items))
    if not (callable(items) and cursor):
        raise TypeError(
            f"step {name!r} cannot resume in this {type(items).__name__}: pass either a list, tuple or range"
            " alone, or a function that returns the items after a cursor, together with cursor="
        )
    return Items(name, items, start, cursor, total)


def step(name: str, function: Callable[[Step], _T], *, start: Any = None) -> _T:
    """Call ``function`` with a `Step`, with which it saves its own cursor, and return its result.

    If an earlier run has finished the step ``name``, return the stored result instead.

    Raises:
        CheckpointError: The task cannot resume, or the result is not a small JSON value.
        Interrupted: The task must stop, and will resume with this step.
    """
    run = checkpoints.current()
    position = run.begin(name)
    if not position.finished:
        run.finish(position, function(Step(run, position, start)))
    return position.decoded()  # type: ignore[no-any-return]


async def astep(name: str, function: Callable[[Step], Awaitable[_T]], *, start: Any = None) -> _T:
    """Like `step`, but await ``function``."""
    run = checkpoints.current()
    position = await asyncio.to_thread(run.begin, name)
    if not position.finished:
        await asyncio.to_thread(run.finish, position, await function(Step(run, position, start)))
    return position.decoded()  # type: ignore[no-any-return]


def once(name: str, function: Callable[..., _T], /, *args: Any, **kwargs: Any) -> _T:
    """Return ``function(*args, **kwargs)``, as a `step` without a cursor.

    The function runs again only if it raised an exception, or if a crash kept its result from being stored.
    """
    return step(name, lambda _: function(*args, **kwargs))


async def aonce(name: str, function: Callable[..., Awaitable[_T]], /, *args: Any, **kwargs: Any) -> _T:
    """Like `once`, but await ``function``."""
    return await astep(name, lambda _: function(*args, **kwargs))
