"""Carries the custom options of ``apply_async`` to ``request.properties``, in a message header.

Celery passes an option that it does not know to kombu, as a message property. The Redis transport delivers
any property that it can encode as JSON, but AMQP has a fixed set, and py-amqp drops all others.
"""

from __future__ import annotations

import warnings
from typing import Any, Final

from kombu.exceptions import EncodeError
from kombu.utils import json

#: Holds an object in kombu's JSON, which keeps types that an AMQP table lacks, such as UUID.
HEADER: Final = "clusterkit-properties"
#: In bytes. All headers must fit in one frame of 128 KiB, together with those of a failure and its replay.
MAX_SIZE: Final = 32_768
#: The properties that Celery and kombu set, and the options that Celery also delivers as headers.
_CELERYS: Final = frozenset(
    {
        *("correlation_id", "reply_to", "delivery_mode", "expiration", "priority"),
        *("content_type", "content_encoding", "argsrepr", "kwargsrepr", "origin", "redelivered"),
    }
)
_MAX_SHORT_STRING: Final = 255


def pack(headers: dict[str, Any], properties: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a message's ``(headers, properties)``, with the properties that AMQP lacks moved to `HEADER`.

    A value that cannot be encoded is left out with a warning, because Celery on RabbitMQ accepts the call.

    Raises:
        kombu.exceptions.EncodeError: the header would exceed `MAX_SIZE`.
    """
    if properties.keys() <= _CELERYS:
        return headers, properties
    native = {name: value for name, value in properties.items() if name in _CELERYS or _is_amqp(name, value)}
    custom = {
        name: value for name, value in properties.items() if name not in native and _is_json(name, value)
    }
    if not custom:
        return headers, native
    text = json.dumps(custom)
    if len(text) > MAX_SIZE:
        raise EncodeError(
            f"the custom options of the call ({', '.join(custom)}) have {len(text):,} bytes as JSON, but the"
            f" limit is {MAX_SIZE:,}; pass large values as arguments of the task"
        )
    return {**headers, HEADER: text}, native


def unpack(request: dict[str, Any], headers: dict[str, Any]) -> None:
    """Add the properties in a message's ``headers`` to ``request``, the fields of its ``Task.request``.

    As on Redis, they are not among ``request.headers``, so a retry does not inherit them. The message stays
    unchanged, because the worker may publish it again.
    """
    if text := headers.get(HEADER):
        request.pop(HEADER, None)
        request["properties"] = {**json.loads(text), **request.get("properties", {})}


def problem(text: Any) -> str:
    """Return why ``text`` is not a valid value of `HEADER`, or ""."""
    try:
        is_valid = isinstance(text, str) and isinstance(json.loads(text), dict)
    except Exception:  # noqa: BLE001 - the decoder of a registered type may raise anything
        is_valid = False
    return "" if is_valid else "must be text that holds a JSON object"


def _is_amqp(name: str, value: Any) -> bool:
    # Not `user_id`: RabbitMQ refuses the message unless it equals the name of the broker user.
    if name == "timestamp":
        return type(value) is int and 0 <= value < 2**63
    is_short = type(value) is str and len(value.encode(errors="replace")) <= _MAX_SHORT_STRING
    return is_short and name in {"message_id", "type", "app_id", "cluster_id"}


def _is_json(name: str, value: Any) -> bool:
    try:
        json.dumps(value)
    except (TypeError, ValueError) as error:
        warnings.warn(f"the option {name!r} is not delivered in request.properties: {error}", stacklevel=2)
        return False
    return True
