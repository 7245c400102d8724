"""Decodes the properties of a task message in a third of the time that py-amqp needs.

py-amqp makes three calls for each header, which adds up to a tenth of a short task's time in the worker.
This module reads the usual types in one loop, and leaves the others to py-amqp. `confirms` has the encoder.
"""

from __future__ import annotations

import functools
from struct import Struct
from typing import Any

from amqp import Message, serialization

_FLAGS, _LENGTH = Struct(">H").unpack_from, Struct(">I").unpack_from
_INTEGER, _DOUBLE = Struct(">i").unpack_from, Struct(">d").unpack_from
#: The type codes of table values.
_TEXT_TYPE, _NULL_TYPE, _INTEGER_TYPE, _DOUBLE_TYPE, _BOOLEAN_TYPE = b"SVIdt"
_NO_TIME_LIMITS, _NO_STAMPS = b"A\0\0\0\2VV", b"F\0\0\0\0"


def decode(buffer: bytes, at: int) -> tuple[dict[str, Any], int]:
    """Return what py-amqp's ``decode_properties_basic`` does, or raise. After an error, ask that function."""
    properties: dict[str, Any] = {}
    (flags,) = _FLAGS(buffer, at)
    at += 2
    for name, kind in _present(flags):
        if kind == "s":
            start = at + 1
            at = start + buffer[at]
            properties[name] = buffer[start:at].decode()
        elif kind == "o":
            properties[name] = buffer[at]
            at += 1
        elif kind == "F":
            properties[name], at = _table(buffer, at)
        else:
            (properties[name],), at = serialization.loads(kind, buffer, at)
    return properties, at


@functools.lru_cache
def _present(flags: int) -> list[tuple[str, str]]:
    return [entry for index, entry in enumerate(Message.PROPERTIES) if flags & 0x8000 >> index]


def _table(buffer: bytes, at: int) -> tuple[dict[str, Any], int]:
    table: dict[str, Any] = {}
    end = at + 4 + _LENGTH(buffer, at)[0]
    at += 4
    while at < end:
        start = at + 1
        at = start + buffer[at]
        name, kind = buffer[start:at].decode(), buffer[at]
        if kind == _NULL_TYPE:
            table[name] = None
            at += 1
        elif kind == _TEXT_TYPE:
            start = at + 5
            at = start + _LENGTH(buffer, at + 1)[0]
            table[name] = buffer[start:at].decode()
        elif kind == _INTEGER_TYPE:
            (table[name],) = _INTEGER(buffer, at + 1)
            at += 5
        elif kind == _DOUBLE_TYPE:
            (table[name],) = _DOUBLE(buffer, at + 1)
            at += 9
        elif kind == _BOOLEAN_TYPE:
            table[name] = bool(buffer[at + 1])
            at += 2
        elif buffer.startswith(_NO_TIME_LIMITS, at):
            table[name] = [None, None]
            at += len(_NO_TIME_LIMITS)
        elif buffer.startswith(_NO_STAMPS, at):
            table[name] = {}
            at += len(_NO_STAMPS)
        else:
            table[name], at = serialization._read_item(buffer, at)
    return table, at
