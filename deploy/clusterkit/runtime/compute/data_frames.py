"""Takes pandas' data frames and series apart into Arrow's stream format, which carries no code.

Arrow changes some frames, for example the lists in a column of objects into arrays. Instead of listing those
cases, the sender decodes each frame again, and refuses it if the copy differs.
"""

from __future__ import annotations

import importlib
import sys
from datetime import date
from importlib.util import find_spec
from typing import Any, Final

_TYPES: Final = frozenset({"DataFrame", "Series", "Timestamp", "Timedelta"})
#: What a column or an index of objects may hold. Arrow keeps these, and `==` tells if it has.
_OBJECTS: Final = frozenset({str, bytes, bool, int, float, date, type(None)})


def parts(value: Any) -> list[Any] | None:
    """Return the type's name and the arguments of `frame` or `series`, or None if ``value`` is neither.

    For a point or a span of time, return `cell` and a series of one.

    Raises:
        TypeError: pyarrow is missing, or would change ``value``.
    """
    pandas: Any = sys.modules.get("pandas")
    name = type(value).__name__
    if name not in _TYPES or type(value) is not getattr(pandas, name, None):
        return None
    if name.startswith("Time"):
        return None if getattr(value, "fold", 0) and not value.tz else ["cell", pandas.Series([value])]
    if not find_spec("pyarrow"):
        raise TypeError(f"a {name} needs pyarrow, so install it here and in the deployed app")
    table = value.to_frame(0) if name == "Series" else value
    try:
        rows, labels = _encoded(table), _encoded(pandas.DataFrame(index=table.columns))
        _assert_same(table, frame(rows, labels, {}, table.flags.allows_duplicate_labels))
    except Exception as error:  # pandas and pyarrow have many errors
        reason = " ".join(str(error).split())[:300]
        raise TypeError(f"Arrow would change this {name} ({reason}), so convert it first") from error
    named = value.name if name == "Series" else labels
    return [name, rows, named, value.attrs, value.flags.allows_duplicate_labels]


def frame(rows: list[Any], labels: list[Any], attrs: dict[Any, Any], allows_duplicates: bool) -> Any:  # noqa: FBT001
    """Return the data frame of `parts`."""
    table = _decoded(*rows)
    table.columns = _decoded(*labels).index
    table.attrs, table.flags.allows_duplicate_labels = attrs, allows_duplicates
    return table


def series(rows: list[Any], name: Any, attrs: dict[Any, Any], allows_duplicates: bool) -> Any:  # noqa: FBT001
    """Return the series of `parts`."""
    column = _decoded(*rows).iloc[:, 0].copy()
    column.name, column.attrs, column.flags.allows_duplicate_labels = name, attrs, allows_duplicates
    return column


def _encoded(table: Any) -> list[Any]:
    """Return the stream of ``table`` without its columns' labels, and what Arrow does not keep."""
    arrow, index = importlib.import_module("pyarrow"), table.index
    plain = table.set_axis([*map(str, range(table.shape[1]))], axis=1)
    plain.index, plain.attrs = index.set_names([None] * index.nlevels), {}
    stream = arrow.BufferOutputStream()
    columns = arrow.Table.from_pandas(plain, nthreads=1)
    with arrow.ipc.new_stream(stream, columns.schema) as writer:
        writer.write_table(columns)
    objects = [number for number, dtype in enumerate(table.dtypes) if dtype == object]  # noqa: E721
    frequency = index.freqstr if hasattr(index, "inferred_freq") else None
    data = sys.modules["numpy"].frombuffer(stream.getvalue(), "u1")
    return [
        data,
        objects,
        list(index.names),
        frequency,
        type(index).__name__ == "Index" and index.dtype == "O",
    ]


def _decoded(data: Any, objects: list[int], names: list[Any], frequency: Any, has_objects: Any) -> Any:
    arrow, pandas = importlib.import_module("pyarrow"), importlib.import_module("pandas")
    columns = arrow.ipc.open_stream(arrow.py_buffer(data)).read_all()
    columns.validate(full=True)  # the sender may be any producer
    table = columns.to_pandas(use_threads=False).copy()  # some of Arrow's arrays are read-only
    for number in objects:
        table.isetitem(number, pandas.Series(columns[number].to_pylist(), table.index, object))
    if frequency:
        table.index.freq = frequency
    table.index = (table.index.astype(object) if has_objects else table.index).set_names(names)
    return table


def _assert_same(table: Any, copy: Any) -> None:
    testing = importlib.import_module("pandas.testing")
    testing.assert_frame_equal(table, copy, check_exact=True, check_index_type=True, check_column_type=True)
    for original, copied in zip(_object_arrays(table), _object_arrays(copy), strict=True):
        kinds = [*map(type, original)]
        if not _OBJECTS.issuperset(kinds) or kinds != [*map(type, copied)]:
            raise TypeError(f"its objects have the types {sorted({kind.__name__ for kind in kinds})}")


def _object_arrays(table: Any) -> list[Any]:
    """Return the columns, levels and categories of ``table`` that hold Python objects."""
    arrays = [column for _, column in table.items()]
    arrays += [axis.get_level_values(level) for axis in table.axes for level in range(axis.nlevels)]
    arrays += [array.dtype.categories for array in arrays if array.dtype == "category"]
    return [array for array in arrays if array.dtype == object]
