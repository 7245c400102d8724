"""Encodes cursors and the results of steps, so that a later run gets the same value or none.

Plain JSON would turn a tuple into a list, and a dict's integer keys into strings that match nothing.
"""

from __future__ import annotations

import datetime as dt
import functools
import sys
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from kombu.utils import json as typed_json

#: Bytes of an encoded value.
LARGEST: Final = 8_192
_SCALARS: Final = (int, str, float, type(None), bytes, Decimal, UUID, dt.date, dt.time)
#: The key of a JSON object that stands for another type.
_TAG: Final = "__clusterkit__"
_COLLECTIONS: Final = {kind.__name__: kind for kind in (tuple, set, frozenset, dict)}


def encode(value: Any) -> str:
    """Return ``value`` as JSON. Raise ValueError if `decode` could not restore it, or if it is too large."""
    try:
        text: str = str(value) if type(value) is int else typed_json.dumps(_pack(value))
    except RecursionError:
        raise ValueError("this one contains itself") from None
    if len(text) > LARGEST:
        raise ValueError(f"this one has {len(text):,} bytes, but the limit is {LARGEST:,}")
    return text


def decode(text: str, default: Any = None) -> Any:
    """Return the value that `encode` has turned into ``text``, or ``default`` if ``text`` is empty."""
    return _unpack(typed_json.loads(text)) if text else default


def _pack(value: Any) -> Any:
    kind = type(value)
    if isinstance(value, dt.datetime | dt.time) and (zone := value.tzinfo):
        if isinstance(zone, ZoneInfo) and zone.key:
            return {_TAG: ["zone", [value.replace(tzinfo=None), zone.key, value.fold]]}
        if zone.utcoffset(None) is None:  # kombu keeps only the offset, which changes in this zone
            raise ValueError(f"this one has the time zone {zone!r}; use zoneinfo.ZoneInfo or UTC")
    if isinstance(value, Enum):
        name = f"{kind.__module__}:{kind.__qualname__}"
        if _enum(name) is kind:
            return {_TAG: [name, _pack(value.value)]}
    elif isinstance(value, _SCALARS):
        return value
    if kind is list:
        return [_pack(item) for item in value]
    if kind is dict and all(type(key) is str and not key.startswith("__") for key in value):
        return {key: _pack(item) for key, item in value.items()}
    if kind in _COLLECTIONS.values():
        members = [_pack(item) for item in (map(list, value.items()) if kind is dict else value)]
        return {_TAG: [kind.__name__, members if kind in {tuple, dict} else sorted(members, key=repr)]}
    raise ValueError(f"this one contains a value of the type {kind.__name__}")


def _unpack(value: Any) -> Any:
    if isinstance(value, list):
        return [_unpack(item) for item in value]
    if not isinstance(value, dict):
        return value
    if _TAG not in value:
        return {key: _unpack(item) for key, item in value.items()}
    name, content = value[_TAG]
    if name == "zone":
        return content[0].replace(tzinfo=ZoneInfo(content[1]), fold=content[2])
    if not (kind := _COLLECTIONS.get(name) or _enum(name)):
        raise LookupError(f"cannot resume: a checkpoint refers to the enum {name}, which is not imported")
    return kind(_unpack(content))


def _enum(name: str) -> Any:
    """Return the enum class ``module:name``, or None. A message may name it, so nothing is imported."""
    module, _, path = name.partition(":")
    target: Any = sys.modules.get(module)
    target = functools.reduce(lambda owner, part: getattr(owner, part, None), path.split("."), target)
    return target if isinstance(target, type) and issubclass(target, Enum) else None
