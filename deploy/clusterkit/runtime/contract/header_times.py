"""Carries the time zone and the microseconds of a ``datetime`` in a header, which AMQP's timestamps lack.

The header keeps its timestamp, for consumers without clusterkit. `HEADER` repeats its value in kombu's JSON,
which is how the Redis transport sends all headers.
"""

from __future__ import annotations

import contextlib
from datetime import datetime
from typing import Any, Final

from amqp.serialization import dumps
from kombu.utils import json

HEADER: Final = "clusterkit-times"
_MAY_HOLD_TIMES: Final = (datetime, dict, list, tuple)


def pack(headers: dict[str, Any]) -> dict[str, Any]:
    """Return ``headers``, with `HEADER` if AMQP would change a ``datetime`` in them."""
    exact = {
        name: value
        for name, value in headers.items()
        if value and isinstance(value, _MAY_HOLD_TIMES) and _is_changed(value)
    }
    return {**headers, HEADER: json.dumps(exact)} if exact else headers


def restore(headers: dict[str, Any]) -> dict[str, Any]:
    """Put the values in `HEADER` back into the decoded ``headers``, and return those."""
    with contextlib.suppress(Exception):  # without a valid `HEADER`, the timestamps stay
        for name, exact in json.loads(headers[HEADER]).items():
            # A retry inherits `HEADER`, but the app may have replaced or removed the value.
            if name in headers and dumps("A", [[exact]]) == dumps("A", [[headers[name]]]):
                headers[name] = exact
    return headers


def _is_changed(value: Any) -> bool:
    if isinstance(value, datetime):
        return bool(value.tzinfo or value.microsecond)
    items = value.values() if isinstance(value, dict) else value
    return any(_is_changed(item) for item in items if isinstance(item, _MAY_HOLD_TIMES))
