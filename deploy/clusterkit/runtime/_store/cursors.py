"""Reads the items of `checkpoint.each`, and refuses those in which a stored position could skip work."""

from __future__ import annotations

import contextlib
import datetime as dt
import itertools
import sys
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator, Sequence
from decimal import Decimal
from typing import Any, Final, NoReturn

from clusterkit.runtime._store import values
from clusterkit.runtime._store.steps import Position, Run
from clusterkit.runtime._util.digests import digest

#: Rows in each query of a QuerySet, as in Shopify's job-iteration.
_PAGE: Final = 100
#: Cursors that are remembered, to find a repeated one. Their hashes take about 7 MB.
_REMEMBERED: Final = 100_000
#: Cursors that Python and every database sort alike. Text may be an opaque token, or have another collation.
_SORTED: Final = (int, float, Decimal, dt.date)


def encode_cursor(run: Run, cursor: Any) -> str:
    """Return ``cursor`` as JSON, or end ``run`` with `CheckpointError`."""
    try:
        return values.encode(cursor)
    except ValueError as error:
        run.refuse(f"cursors must be JSON values, and small: {error}")


class Reader:
    """One pass over a step's items. Call `describe`, then `add` for each result of `read`, then `end`."""

    def __init__(self, run: Run, items: Any, key: Any, start: Any, batch_size: int | None) -> None:
        self.run, self.items, self.key, self.start, self.batch_size = run, items, key, start, batch_size
        #: The items that have been read, but not passed to the step's function.
        self.batch: list[Any] = []
        #: The encoded cursor of the last item that was read, and the number of items until there.
        self._value, self._count = "", 0

    def describe(self, name: str, total: int | None) -> Position:
        """Return the first position of the step ``name``. Refuse items in which it could not resume."""
        items, size, refuse = self.items, self.batch_size, self.run.refuse
        query_set = getattr(sys.modules.get("django.db.models"), "QuerySet", ())
        if size is not None and not (isinstance(size, int) and size > 0):
            refuse(f"the step {name!r} needs a positive integer as its batch_size, not {size!r}")
        if isinstance(items, Sequence) and self.start is None:
            keys, total = list(map(self.key, items)) if self.key else items, len(items)
            try:
                source = f"a list of {total:,} items (checksum {digest(keys)})"
            except TypeError as error:
                refuse(
                    f"the step {name!r} cannot verify that its list is the same in a later run: it contains"
                    f" a value of the type {error}. Pass cursor=, a function that returns an item's id"
                )
            self._after: Callable[[Any], Any] = lambda done: itertools.islice(items, done, None)
            self._size, self.key = total, lambda _: self._count + 1
        elif isinstance(items, query_set) and self.start is None and self.key is None:
            query, model = items.query, items.query.get_meta()
            is_sorted = query.standard_ordering and set(query.order_by) <= {"pk", model.pk.name}
            is_plain = query.default_cols and not (query.combinator or query.distinct_fields)
            if query.is_sliced or not (is_sorted and is_plain):
                refuse(
                    f"the step {name!r} reads its QuerySet in the order of the primary key, so it cannot use"
                    " order_by(), reverse(), values(), union(), distinct(field) or a slice. Remove that, or"
                    " pass a function and cursor="
                )
            source, self._after = f"rows of {model.label}", self._rows_after
        elif callable(items) and self.key:
            source, self._after = "a function", items
        else:
            refuse(
                f"the step {name!r} cannot resume in this {type(items).__name__}: pass a list, tuple, range"
                " or QuerySet alone, or a function that returns the items after a cursor, with cursor="
            )
        return Position(name, total=int(total or 0), is_loop=True, source=source)

    def read(self, position: Position) -> Any:
        """Return the items after ``position``, as an iterable or an async iterable."""
        self._position, self._count = position, position.done
        self._last = values.decode(position.value, self.start)
        self._seen: set[int] = set()
        self._directions: dict[int, bool] = {}
        return self._after(self._last)

    async def aread(self, position: Position) -> AsyncIterator[Any]:
        """Yield the items after ``position``."""
        items = self.read(position)
        if isinstance(items, AsyncIterable):
            async for item in items:
                yield item
        elif self._after == self._rows_after:
            from asgiref.sync import sync_to_async  # noqa: PLC0415 - comes with Django

            while (row := await sync_to_async(lambda: next(items, None))()) is not None:
                yield row
        else:
            for item in items:
                yield item

    def add(self, item: Any) -> bool:
        """Add ``item`` to the batch, and return whether the caller must call `Run.sync`.

        The previous batch gets its checkpoint only now, because ``item`` might have had the same cursor.
        """
        self._require_same_size()
        cursor = self.key(item)  # before the step's function: Django's `delete()` clears the primary key
        value = encode_cursor(self.run, cursor)
        if hash(value) in self._seen:
            self._refuse(f"two items have the cursor {value:.100}. Add a unique id to it, or use distinct()")
        if self._turns_back(cursor):
            self._refuse(f"the cursor {cursor!r} follows {self._last!r}. Sort the items by cursor")
        if len(self._seen) == _REMEMBERED:
            self._seen.clear()
        self._seen.add(hash(value))
        is_due = self._value and not self.batch and self.run.advance(self._position, self._value, self._count)
        self._last, self._value, self._count = cursor, value, self._count + 1
        self.batch.append(item)
        return bool(is_due)

    def take(self) -> Any:
        """Remove and return the argument of the step's function: the batch, or its only item."""
        batch, self.batch = self.batch, []
        return batch if self.batch_size else batch[0]

    def end(self) -> None:
        """Count the last batch, which is done."""
        self._require_same_size()
        self.run.advance(self._position, self._value or self._position.value, self._count)

    def _require_same_size(self) -> None:
        if isinstance(self.items, Sequence) and len(self.items) != self._size:
            self._refuse("its list has changed size. Pass a copy, or use checkpoint.step()")

    def _rows_after(self, cursor: list[Any] | None) -> Iterator[Any]:
        """Yield rows up to the highest key at the step's start, so that a step that adds rows ends."""
        rows = self.items.order_by("pk")
        last, highest = cursor or (None, rows.values_list("pk", flat=True).last())
        self.key = lambda row: [row.pk, highest]
        rows = rows.none() if highest is None else rows.filter(pk__lte=highest)
        while page := list((rows if last is None else rows.filter(pk__gt=last))[: _PAGE + 1]):
            if len(page) > _PAGE and page[-1].pk != page[-2].pk:  # otherwise `add` must see the repetition
                page.pop()
            last = page[-1].pk
            yield from page

    def _turns_back(self, cursor: Any) -> bool:
        """Return whether the first part of the cursor that has changed has both risen and fallen."""
        parts = [value if isinstance(value, list | tuple) else (value,) for value in (self._last, cursor)]
        with contextlib.suppress(TypeError):  # `start` is None, for example
            for number, (old, new) in enumerate(zip(*parts, strict=False)):
                if old != new:
                    rises = new > old
                    return isinstance(new, _SORTED) and self._directions.setdefault(number, rises) != rises
        return False

    def _refuse(self, problem: str) -> NoReturn:
        self._position.rewind()  # its cursor cannot be trusted
        self.run.refuse(f"the step {self._position.name!r} could skip items when it resumes: {problem}")
