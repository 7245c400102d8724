"""The sources of `checkpoint.iterate`. Each refuses items in which a stored position could skip work."""

from __future__ import annotations

import datetime as dt
from abc import ABC, abstractmethod
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, NoReturn

from clusterkit.runtime._store import values
from clusterkit.runtime._store.steps import Position, Run
from clusterkit.runtime._util.digests import digest

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Sequence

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


class Source(ABC):
    """The items of a loop. Call the methods in this order."""

    _run: Run
    _total: int | None

    def describe(self, run: Run, name: str) -> Position:
        """Return the first position of the step ``name``."""
        self._run = run
        return Position(name, total=int(self._total or 0), is_loop=True, source=self._identity(name))

    @abstractmethod
    def _identity(self, name: str) -> str:
        """Return a text that differs if a cursor of an earlier run would mean other items."""

    @abstractmethod
    def remaining(self, position: Position) -> Any:
        """Return the items after ``position``, as an iterable or an async iterable."""

    @abstractmethod
    def value_of(self, position: Position, item: Any) -> str:
        """Return the encoded cursor of ``item``, which has just been read."""

    def _refuse(self, position: Position, problem: str) -> NoReturn:
        position.rewind()  # its cursor cannot be trusted
        self._run.refuse(f"the step {position.name!r} could skip items when it resumes: {problem}")


class ListSource(Source):
    """A sequence, whose cursor is the number of completed items."""

    def __init__(self, items: Sequence[Any], key: Callable[[Any], Any] | None) -> None:
        self._items, self._key, self._total, self._read = items, key, len(items), 0

    def _identity(self, name: str) -> str:
        keys = list(map(self._key, self._items)) if self._key else self._items
        try:
            return f"a list of {self._total:,} items (checksum {digest(keys)})"
        except TypeError as error:
            self._run.refuse(
                f"the step {name!r} cannot verify that its list is the same in a later run, because it"
                f" contains a value of the type {error}. Pass cursor=, a function that returns an item's id"
            )

    def remaining(self, position: Position) -> Iterator[Any]:
        """Yield the items after ``position``."""
        self._read = position.done
        while len(self._items) == self._total:
            if self._read == self._total:
                return
            self._read += 1
            yield self._items[self._read - 1]
        self._refuse(position, "its list has changed size. Pass a copy, or use checkpoint.step()")

    def value_of(self, position: Position, item: Any) -> str:  # noqa: ARG002
        """Return the number of items that have been read."""
        return str(self._read)


class FunctionSource(Source):
    """A function that returns the items after a cursor."""

    def __init__(
        self, after: Callable[[Any], Any], start: Any, key: Callable[[Any], Any], total: int | None
    ) -> None:
        self._after, self._start, self._key, self._total = after, start, key, total

    def _identity(self, name: str) -> str:  # noqa: ARG002
        return "a function"

    def remaining(self, position: Position) -> Any:
        """Call the function with the stored cursor."""
        self._last = values.decode(position.value, self._start)
        self._seen: set[int] = set()
        self._directions: dict[int, bool] = {}
        return self._after(self._last)

    def value_of(self, position: Position, item: Any) -> str:
        """Return the item's cursor. Refuse one that is repeated or out of order."""
        cursor = self._key(item)
        value = encode_cursor(self._run, cursor)
        if hash(value) in self._seen:
            self._refuse(position, f"two items have the cursor {value:.100}. Add a unique id to the cursor")
        if self._turns_back(cursor):
            self._refuse(position, f"the cursor {cursor!r} follows {self._last!r}. Sort the items by cursor")
        if len(self._seen) == _REMEMBERED:
            self._seen.clear()
        self._seen.add(hash(value))
        self._last = cursor
        return value

    def _turns_back(self, cursor: Any) -> bool:
        """Return whether the first part of the cursor that has changed has both risen and fallen."""
        parts = [one if isinstance(one, list | tuple) else (one,) for one in (self._last, cursor)]
        for number, (old, new) in enumerate(zip(*parts, strict=False)):
            if old != new:
                try:
                    return isinstance(new, _SORTED) and self._directions.setdefault(number, new > old) != (
                        new > old
                    )
                except TypeError:  # `start` is None, for example
                    break
        return False


class QuerySetSource(Source):
    """A Django QuerySet, read in pages. Its cursor has two primary keys: the last one read, and the highest.

    The highest key is that at the start of the step. Otherwise a loop that adds rows would never end.
    """

    def __init__(self, rows: Any, total: int | None) -> None:
        self._rows, self._total = rows, total
        self._last = self._highest = None

    def _identity(self, name: str) -> str:
        query, model = self._rows.query, self._rows.query.get_meta()
        is_sorted = query.standard_ordering and set(query.order_by) <= {"pk", model.pk.name}
        if (
            not (is_sorted and query.default_cols)
            or query.is_sliced
            or query.combinator
            or query.distinct_fields
        ):
            self._run.refuse(
                f"the step {name!r} reads its QuerySet in the order of the primary key, so it cannot use"
                " order_by(), reverse(), values(), union(), distinct(field) or a slice. Remove that, or pass"
                " a function and cursor="
            )
        return f"rows of {model.label}"

    def remaining(self, position: Position) -> QuerySetSource:
        """Return this object, which `for` and `async for` can read."""
        self._last, self._highest = values.decode(position.value, (None, None))
        return self

    def value_of(self, position: Position, item: Any) -> str:
        """Return the row's cursor. Refuse a row that a join has repeated."""
        if item.pk == self._last:
            self._refuse(position, f"the row {item.pk!r} appears twice. Add distinct() to the QuerySet")
        self._last = item.pk
        return encode_cursor(self._run, [self._last, self._highest])

    def _page(self) -> list[Any]:
        rows = self._rows.order_by("pk")
        if self._last is None:
            self._highest = rows.values_list("pk", flat=True).last()
        else:
            rows = rows.filter(pk__gt=self._last)
        if self._highest is None:
            return []
        page = list(rows.filter(pk__lte=self._highest)[: _PAGE + 1])
        # The next page would omit a repetition of the last row.
        return page[:_PAGE] if len(page) > _PAGE and page[-1].pk != page[-2].pk else page

    def __iter__(self) -> Iterator[Any]:
        while page := self._page():
            yield from page

    async def __aiter__(self) -> AsyncIterator[Any]:
        from asgiref.sync import sync_to_async  # noqa: PLC0415 - comes with Django

        while page := await sync_to_async(self._page)():
            for row in page:
                yield row
