"""Reads a message's properties and headers even where py-amqp cannot.

py-amqp 5.4 raises an error for a property that is no UTF-8, and for a header whose value Python has no type
for, while it reads from the connection: not an error of the message, which nobody has seen yet, but of the
whole worker, which exits, and then of the next one. RabbitMQ does not look at them, so anybody who may
publish can send such a message.

Reading headers is also what a short task costs most in the main process. So what nearly all of them are is
read here in one go, and the rest by py-amqp.
"""

from __future__ import annotations

from struct import Struct
from typing import Any, Final

from amqp import serialization, spec
from amqp.serialization import _read_item, decode_properties_basic, loads

#: The only header of a message whose headers cannot be read; its value says why.
UNREADABLE: Final = "clusterkit-unreadable"
#: AMQP 0-9-1: the length of a table or a text, the letters before a text and before nothing, and those before
#: what has one length: true or false, and numbers.
_LENGTH: Final = Struct(">I")
_TEXT, _NOTHING = b"SV"
_FIXED: Final = {b"t"[0]: Struct(">?"), b"I"[0]: Struct(">i"), b"d"[0]: Struct(">d")}


def patch_property_decoding() -> None:
    """Have py-amqp escape what it cannot decode, in this process; a second time changes nothing."""
    serialization.PROPERTY_CLASSES[spec.Basic.CLASS_ID] = _properties
    serialization.loads = _loads


def _loads(kinds: str, buffer: bytes, offset: int) -> tuple[list[Any], int]:
    """Read what py-amqp's ``loads`` does, which has the last word of all but well-formed tables."""
    if kinds == "F":
        try:
            table, end = _table(buffer, offset)
        except Exception:  # noqa: BLE001, S110 - py-amqp's own reader raises what it should
            pass
        else:
            return [table], end
    return loads(kinds, buffer, offset)  # type: ignore[no-any-return]


def _table(buffer: bytes, offset: int) -> tuple[dict[str, Any], int]:
    """Return the table at ``offset``, and where it ends."""
    (length,) = _LENGTH.unpack_from(buffer, offset)
    offset += 4
    end = offset + length
    table: dict[str, Any] = {}
    while offset < end:
        begin = offset + 1
        offset = begin + buffer[offset]
        name = buffer[begin:offset].decode()
        kind = buffer[offset]
        if kind == _TEXT:
            (length,) = _LENGTH.unpack_from(buffer, offset + 1)
            begin = offset + 5
            offset = begin + length
            table[name] = buffer[begin:offset].decode()
        elif kind == _NOTHING:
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
    except Exception as error:  # noqa: BLE001 - whatever it is, it concerns one message
        return _nothing(buffer, error)
    strict = serialization.pstr_t
    serialization.pstr_t = _escaped
    try:
        return decode_properties_basic(buffer, offset)
    except Exception as error:  # noqa: BLE001
        return _nothing(buffer, error)
    finally:
        serialization.pstr_t = strict


def _nothing(buffer: Any, error: Exception) -> tuple[dict[str, Any], int]:
    """Return properties that say why there are none; what the buffer holds counts as read."""
    return {"application_headers": {UNREADABLE: f"{type(error).__name__}: {error}"}}, len(buffer)


def _escaped(text: Any) -> str:
    # As py-amqp's own: it passes text on.
    return text.decode("utf-8", "backslashreplace") if isinstance(text, bytes) else str(text)
