"""The types that the exact encoding carries besides JSON's own, tuples, dicts and NumPy's values.

Each is taken apart into simpler values, and all other types are refused. Leaving them to kombu would change
some silently: it follows any `__json__` method, and `json` itself writes a `frozendict` as a plain object.
"""

from __future__ import annotations

import builtins
import importlib
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path, PosixPath, PurePosixPath, PureWindowsPath
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compute import data_frames

#: The `__type__` of a value that is sent as `[name, *parts]`, with a name in `_BUILDERS`.
MARKER: Final = "clusterkit.parts"
#: A `datetime` or `time` with a named time zone, of which kombu keeps only the current offset.
ZONED: Final = "clusterkit.zoned"
#: `frozendict` is new in Python 3.15.
FROZEN: Final = frozenset(filter(None, [getattr(builtins, "frozendict", None)]))
_PATHS: Final = {PosixPath: "Path", PurePosixPath: "PurePosixPath", PureWindowsPath: "PureWindowsPath"}
IMMUTABLE: Final = frozenset({bytes, datetime, date, time, timedelta, Decimal, UUID, *_PATHS})
#: A `defaultdict` may have these factories. Any other could be code.
_FACTORIES: Final[dict[str, Any]] = {
    "None": None,
    **{kind.__name__: kind for kind in (bool, int, float, str, list, tuple, dict, Counter, OrderedDict)},
}
#: The modes in which a write to a `numpy.memmap` reaches its file, or raises.
_FILE_MODES: Final = frozenset({"r", "r+", "w+"})


class Bare(NamedTuple):
    """A part that is sent as a plain ``array``, whatever holds its memory."""

    array: Any


def is_file_backed(array: Any) -> bool:
    """Return whether a NumPy ``array`` is a `memmap`, or a view of one. A write to a copy would be lost."""
    memmap = sys.modules["numpy"].memmap
    while array is not None and not (isinstance(array, memmap) and array.mode in _FILE_MODES):
        array = getattr(array, "base", None)
    return array is not None


def taken_apart(value: Any, *, is_lenient: bool = False) -> tuple[str, list[Any]] | None:
    """Return the `__type__` and the parts of ``value``, or None if kombu encodes it without a change.

    With ``is_lenient``, a time may lose its `fold` and the name of its offset, for a receiver that has no
    `MARKER`.

    Raises:
        TypeError: the type is not allowed.
    """
    kind = type(value)
    if kind is datetime or kind is time:
        return _of_time(value, is_lenient=is_lenient)
    if parts := _parts(value):
        return MARKER, parts
    if kind in IMMUTABLE or internals.has_json_decoder(kind):  # the app has registered it with kombu
        return None
    raise TypeError(f"a {kind.__name__} would not arrive as it is, so convert it first")


def of_array(value: Any) -> list[Any] | None:
    """Return the parts of a masked array or a `memmap`, or None for NumPy's other values."""
    numpy, masks, kind = sys.modules["numpy"], sys.modules.get("numpy.ma"), type(value)
    if kind is numpy.memmap or (kind is numpy.ndarray and is_file_backed(value)):
        return ["memmap", Bare(numpy.asarray(value)), kind is numpy.memmap, not is_file_backed(value)]
    if masks and value is masks.masked:
        return ["masked"]
    if masks and kind is masks.MaskedArray:
        # The default is out of range for small types, so it cannot be passed to the constructor.
        is_default = repr(value.fill_value) == repr(masks.MaskedArray(value.data).fill_value)
        fill_value = None if is_default else value.fill_value
        return ["MaskedArray", value.data, masks.getmask(value), fill_value, value.hardmask]
    return None


def _parts(value: Any) -> list[Any] | None:
    kind = type(value)
    if kind is timedelta:
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if kind in _PATHS:
        return [_PATHS[kind], str(value)]
    if kind in FROZEN:
        return ["frozendict", [*map(list, value.items())]]
    if kind is defaultdict:
        for name, factory in _FACTORIES.items():
            if value.default_factory is factory:
                return ["defaultdict", name, [*map(list, value.items())]]
        raise TypeError(f"a defaultdict of {value.default_factory!r} has code, so convert it with dict()")
    return data_frames.parts(value)


def _of_time(value: datetime | time, *, is_lenient: bool) -> tuple[str, list[Any]] | None:
    zone = value.tzinfo
    if type(zone) is ZoneInfo and zone.key:
        return ZONED, [value.replace(tzinfo=None, fold=0), zone.key, value.fold]
    if is_lenient:
        return None
    if zone is not None and type(zone) is not timezone:
        raise TypeError(
            f"the time zone {zone!r} would arrive as a fixed offset, so convert it to a zoneinfo.ZoneInfo"
        )
    offset, name = value.utcoffset(), value.tzname()
    if offset is None or name == timezone(offset).tzname(None):
        name = None
    if name is None and not value.fold:
        return None
    return MARKER, ["time", value.replace(tzinfo=None, fold=0), value.fold, offset, name]


def _time(naive: datetime | time, fold: int, offset: timedelta | None, name: str | None) -> Any:
    zone = None if offset is None else timezone(offset) if name is None else timezone(offset, name)
    return naive.replace(tzinfo=zone, fold=fold)


def _memmap(array: Any, is_memmap: bool, is_writable: bool) -> Any:  # noqa: FBT001 - parts
    array.flags.writeable = is_writable
    return array.view(sys.modules["numpy"].memmap) if is_memmap else array


def _masked_array(data: Any, mask: Any, fill_value: Any, is_hard: bool) -> Any:  # noqa: FBT001 - parts
    masks = importlib.import_module("numpy.ma")
    return masks.MaskedArray(data, mask, fill_value=fill_value, hard_mask=is_hard)


_BUILDERS: Final[dict[str, Callable[..., Any]]] = {
    "time": _time,
    "timedelta": timedelta,
    "Path": Path,
    "PurePosixPath": PurePosixPath,
    "PureWindowsPath": PureWindowsPath,
    **dict.fromkeys(["frozendict"] * len(FROZEN), *FROZEN),
    "defaultdict": lambda factory, pairs: defaultdict(_FACTORIES[factory], pairs),
    "memmap": _memmap,
    "masked": lambda: importlib.import_module("numpy.ma").masked,
    "MaskedArray": _masked_array,
    "DataFrame": data_frames.frame,
    "Series": data_frames.series,
    "cell": lambda series: series.iloc[0],
}


def _built(parts: list[Any]) -> Any:
    if parts[0] not in _BUILDERS:
        raise ValueError(f"this version of Python or of clusterkit cannot decode a {parts[0]}")
    return _BUILDERS[parts[0]](*parts[1:])


DECODERS: Final[dict[str, Callable[[Any], Any]]] = {
    MARKER: _built,
    ZONED: lambda parts: parts[0].replace(tzinfo=ZoneInfo(parts[1]), fold=parts[2]),
}
