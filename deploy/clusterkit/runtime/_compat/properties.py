"""Decodes AMQP properties and headers faster than py-amqp, and without failing on bad ones.

py-amqp 5.4 raises while reading from the socket if a property is not UTF-8 or a header has no Python type.
That crashes the worker, and then the next one. RabbitMQ does not validate them, so any producer can cause it.

Header decoding is also the main process's largest cost for a short task, so common types get a fast path.
"""

from __future__ import annotations

from struct import Struct
from typing import Any, Final

from amqp import serialization, spec
from amqp.serialization import _read_item, decode_properties_basic, loads

#: The only header of a message whose headers could not be decoded. Its value is the error.
UNREADABLE: Final = "clusterkit-unreadable"
#: AMQP 0-9-1: the length prefix, and the type tags of long strings, void, and fixed-size values.
_LENGTH: Final = Struct(">I")
_STRING, _VOID = b"SV"
_FIXED: Final = {b"t"[0]: Struct(">?"), b"I"[0]: Struct(">i"), b"d"[0]: Struct(">d")}


def patch_property_decoding() -> None:
    """Make py-amqp escape the properties that it cannot decode."""
    serialization.PROPERTY_CLASSES[spec.Basic.CLASS_ID] = _properties
    serialization.loads = _loads


def _loads(kinds: str, buffer: bytes, offset: int) -> tuple[list[Any], int]:
    """Decode a well-formed table on the fast path, and everything else with py-amqp's ``loads``."""
    if kinds == "F":
        try:
            table, end = _table(buffer, offset)
        except Exception:  # noqa: BLE001, S110 - py-amqp's decoder raises the proper error
            pass
        else:
            return [table], end
    return loads(kinds, buffer, offset)  # type: ignore[no-any-return]


def _table(buffer: bytes, offset: int) -> tuple[dict[str, Any], int]:
    """Return the table at ``offset``, and the offset after it."""
    (length,) = _LENGTH.unpack_from(buffer, offset)
    offset += 4
    end = offset + length
    table: dict[str, Any] = {}
    while offset < end:
        start = offset + 1
        offset = start + buffer[offset]
        name = buffer[start:offset].decode()
        kind = buffer[offset]
        if kind == _STRING:
            (length,) = _LENGTH.unpack_from(buffer, offset + 1)
            start = offset + 5
            offset = start + length
            table[name] = buffer[start:offset].decode()
        elif kind == _VOID:
            table[name] = None
            offset += 1
        elif kind in _FIXED:
            (table[name],) = _FIXED[kind].unpack_from(buffer, offset + 1)
            offset += 1 + _FIXED[kind].size
        else:
            table[name], offset = _read_item(buffer, offset)
    return table, offset


def _properties(buffer: Any, offset: int) -> Any:
    try:
        return decode_properties_basic(buffer, offset)
    except UnicodeDecodeError:
        pass
    except Exception as error:  # noqa: BLE001 - must affect only this message
        return _unreadable(buffer, error)
    strict = serialization.pstr_t
    serialization.pstr_t = _escaped
    try:
        return decode_properties_basic(buffer, offset)
    except Exception as error:  # noqa: BLE001
        return _unreadable(buffer, error)
    finally:
        serialization.pstr_t = strict


def _unreadable(buffer: Any, error: Exception) -> tuple[dict[str, Any], int]:
    """Return placeholder properties that carry ``error``, and consume the whole buffer."""
    return {"application_headers": {UNREADABLE: f"{type(error).__name__}: {error}"}}, len(buffer)


def _escaped(text: Any) -> str:
    return text.decode("utf-8", "backslashreplace") if isinstance(text, bytes) else str(text)
