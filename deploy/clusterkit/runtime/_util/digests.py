"""Digests of values that are equal in every process, unlike `hash`, `repr` and pickles."""

from __future__ import annotations

import dataclasses
import datetime as dt
import hashlib
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum
from numbers import Number
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

_PLAIN: Final = (
    str,
    int,
    type(None),
    Number,
    bytes,
    range,
    UUID,
    PurePath,
    Enum,
    dt.date,
    dt.time,
    dt.timedelta,
)


def digest(items: Sequence[Any]) -> str:
    """Return 16 hexadecimal digits that depend on all ``items`` and on their order.

    A Django model counts by its primary key.

    Raises:
        TypeError: An item has no value that could be compared between processes. The text is its type.
    """
    hasher = hashlib.blake2b(digest_size=8)
    try:
        for item in [items] if isinstance(items, range) else items:
            hasher.update(_text(item).encode() + b"\n")
    except RecursionError:
        raise TypeError(type(item).__name__) from None
    return hasher.hexdigest()


def _text(value: Any) -> str:
    if isinstance(value, _PLAIN):
        return repr(value if isinstance(value, str | int | None) else str(value))
    if isinstance(value, Mapping | AbstractSet):
        members = value.items() if isinstance(value, Mapping) else value
        return f"{{{','.join(sorted(map(_text, members)))}}}"
    if isinstance(value, Sequence):
        return f"[{','.join(map(_text, value))}]"
    if dataclasses.is_dataclass(value):
        return _text([getattr(value, field.name) for field in dataclasses.fields(value)])
    if getattr(value, "pk", None) is not None:
        return type(value).__name__ + _text(value.pk)
    raise TypeError(type(value).__name__)
