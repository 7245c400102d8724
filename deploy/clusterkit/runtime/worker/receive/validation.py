"""Validates a task message before Celery sees it: every field that the worker or the result backend reads.

Celery 5.7 checks little on arrival. A field of the wrong type can crash each worker that receives the
message. It can also silently kill a greenlet and leave the message unacknowledged forever.

Every message that Celery can run is accepted: fields may be missing or null, unknown headers belong to the
app, and clients in other languages may send ``[]`` for an empty object. Harmless type errors are corrected.
Sources: Celery's message protocol (docs.celeryq.dev, internals/protocol, versions 1 and 2), and what Celery
5.7 reads in ``worker/request.py``, ``worker/strategy.py``, ``app/task.py:Context`` and ``app/trace.py``.

pydantic is not used, because its version could conflict with the app's.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable, Mapping
from datetime import MAXYEAR, datetime
from functools import cache
from typing import Any, Final

from celery.app.task import Context
from celery.canvas import Signature
from celery.utils.time import maybe_iso8601
from kombu import Message

from clusterkit.runtime.contract import custom_properties, parameters
from clusterkit.runtime.contract.headers import (
    DEFERRED,
    DELIVERIES,
    ENTRY,
    FIRST_SENT,
    ORIGIN,
    RELEASE,
    SENT,
    SINCE,
    TURN,
    UNREADABLE,
)
from clusterkit.runtime.core.config import task_keys

#: args, kwargs and embed (callbacks, errbacks, chain, chord) of message protocol 2.
BODY_PARTS: Final = 3
#: Bytes in a task id. It is used as a correlation id, which is an AMQP short string.
MAX_ID_BYTES: Final = 255
#: Seconds in a time limit: Python's longest thread timeout, 292 years.
MAX_TIME_LIMIT: Final = threading.TIMEOUT_MAX
#: Years in which a time can be converted to any time zone without leaving Python's range.
FIRST_YEAR, LAST_YEAR = 2, 9998
#: Nesting depth of signatures, which Celery processes recursively.
MAX_DEPTH: Final = 100

_Rule = Callable[[Any], str]


class MalformedTaskError(ValueError):
    """A message is not a valid Celery task message."""


def _kind(value: Any) -> str:
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true or false"
    if isinstance(value, (int, float)):
        return "a number"
    kinds = {str: "text", list: "a list", tuple: "a list", dict: "an object", bytes: "bytes"}
    return next((word for kind, word in kinds.items() if isinstance(value, kind)), type(value).__name__)


def _none_or(rule: _Rule) -> _Rule:
    return lambda value: "" if value is None else rule(value)


def _empty_or(rule: _Rule) -> _Rule:
    return lambda value: rule(value) if value else ""


def _text(value: Any) -> str:
    if type(value) is str and value.isascii():
        return ""
    if not isinstance(value, str):
        return f"must be text, not {_kind(value)}"
    try:
        value.encode()
    except UnicodeEncodeError:
        return "must be text that can be written as UTF-8"
    return ""


_optional_text: Final = _none_or(_text)


def _id(value: Any) -> str:
    problem = _text(value)
    if problem or 0 < len(value) <= MAX_ID_BYTES / 4 or 0 < len(value.encode()) <= MAX_ID_BYTES:
        return problem
    return f"must have 1 to {MAX_ID_BYTES} bytes, not {len(value.encode())}"


def _number(value: Any) -> str:
    # Clients in other languages may send 1.0 for 1.
    is_whole = isinstance(value, int) or (isinstance(value, float) and value.is_integer())
    if isinstance(value, bool) or not is_whole:
        return f"must be a whole number, not {_kind(value)}"
    return "" if 0 <= value < 2**63 else "must be from 0 to 2^63 - 1"


def _seconds(value: Any) -> str:
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return f"must be a number of seconds, not {_kind(value)}"
    if not (math.isfinite(value) and 0 <= value <= MAX_TIME_LIMIT):
        return f"must be from 0 to {MAX_TIME_LIMIT:.0f} seconds"
    return ""


def _limits(value: Any) -> str:
    if not isinstance(value, (list, tuple)) or len(value) != len(("hard", "soft")):
        return "must be [hard, soft]"
    if value[0] is None and value[1] is None:
        return ""
    problems = [_none_or(_seconds)(limit) for limit in value]
    return next((f"[hard, soft] {problem}" for problem in problems if problem), "")


def _time(value: Any, last_year: int = LAST_YEAR) -> str:
    try:
        time = maybe_iso8601(value) if isinstance(value, (str, datetime)) else None
    except (ValueError, OverflowError):
        time = None
    if not isinstance(time, datetime):
        return f"must be a time in ISO 8601, not {_kind(value)}"
    if not FIRST_YEAR <= time.year <= last_year:
        return f"must be in a year from {FIRST_YEAR} to {last_year}"
    return ""


def _expiry(value: Any) -> str:
    # Python's datetime.max and .NET's MaxValue mean never.
    return _time(value, MAXYEAR)


def _bool(value: Any) -> str:
    return "" if isinstance(value, bool) else f"must be true or false, not {_kind(value)}"


def _object(value: Any) -> str:
    if not isinstance(value, dict):
        return f"must be an object, not {_kind(value)}"
    return "must be an object whose names are text" if any(map(_text, value)) else ""


def _list(value: Any) -> str:
    return "" if isinstance(value, (list, tuple)) else f"must be a list, not {_kind(value)}"


def _args(value: Any) -> str:
    # Celery unpacks any iterable, but an object's keys or a string's characters are never meant.
    return "" if value in ({}, "") else _list(value)


def _list_of(rule: _Rule) -> _Rule:
    def check(value: Any) -> str:
        problem = _list(value)
        if problem:
            return problem
        problems = ((number, rule(item)) for number, item in enumerate(value))
        return next((f"[{number}] {problem}" for number, problem in problems if problem), "")

    return check


def _signature(value: Any, depth: int = 0) -> str:
    problem = _object(value)
    if problem:
        return problem
    if depth > MAX_DEPTH:
        return f"must not be nested more than {MAX_DEPTH} times"
    problem = _first_problem(_SIGNATURE, value) or ("" if value.get("task") else "must name a task")
    return problem or _nested(value.get("kwargs") or {}, depth + 1)


def _nested(kwargs: Mapping[str, Any], depth: int) -> str:
    for name in ("tasks", "header", "body"):
        parts = kwargs.get(name)
        for part in parts if isinstance(parts, (list, tuple)) else [parts]:
            # An app's task may have an argument with this name, so check only values that are signatures.
            if isinstance(part, dict) and "task" in part and "subtask_type" in part:
                problem = _signature(part, depth)
                if problem:
                    return f"{name}: {problem}"
    return ""


def _signature_type(value: Any) -> str:
    return "" if value in _signature_types() else "must be a signature type that Celery knows"


@cache
def _signature_types() -> frozenset[str]:
    return frozenset(Signature.TYPES)


def _reserved(_: Any) -> str:
    return "must not be present: the worker sets it"


_SIGNATURE: Final[dict[str, _Rule]] = {
    "task": _text,
    "args": _none_or(_args),
    "kwargs": _empty_or(_object),
    "options": _none_or(_object),
    "subtask_type": _empty_or(lambda value: _text(value) or _signature_type(value)),
}
#: Fields that Celery uses as integers.
_WHOLE: Final = ("retries", "group_index", "replaced_task_nesting")
_SIGNATURES: Final = _empty_or(_list_of(_signature))

#: Field name -> rule, which returns the problem or "". The rules apply to the headers, to the body's third
#: part (Celery merges the two), and to a protocol 1 body.
FIELDS: Final[dict[str, _Rule]] = {
    "task": lambda value: _text(value) or ("" if value else "must not be empty"),
    "id": _id,
    "root_id": _optional_text,
    "parent_id": _optional_text,
    "group": _optional_text,
    "taskset": _optional_text,
    "group_index": _none_or(_number),
    "lang": _optional_text,
    "meth": _optional_text,
    "shadow": _optional_text,
    "origin": _optional_text,
    "argsrepr": _optional_text,
    "kwargsrepr": _optional_text,
    "compression": _optional_text,
    "eta": _none_or(_time),
    "expires": _none_or(_expiry),
    "utc": _none_or(_bool),
    "retries": _none_or(_number),
    "timelimit": _none_or(_limits),
    "replaced_task_nesting": _none_or(_number),
    "ignore_result": _none_or(_bool),
    "stamped_headers": _none_or(_list_of(_text)),
    "stamps": _none_or(_object),
    "headers": _none_or(_object),
    "callbacks": _SIGNATURES,
    "errbacks": _SIGNATURES,
    "chain": _SIGNATURES,
    "chord": _empty_or(_signature),
    "x-delivery-count": _none_or(_number),
    "x-acquired-count": _none_or(_number),
    SINCE: _none_or(_seconds),
    TURN: _none_or(_seconds),
    DELIVERIES: _none_or(_number),
    DEFERRED: _none_or(_number),
    SENT: _none_or(_seconds),
    FIRST_SENT: _none_or(_seconds),
    ORIGIN: _none_or(_seconds),
    RELEASE: _optional_text,
    ENTRY: _optional_text,
    parameters.HEADER: _optional_text,
    custom_properties.HEADER: _none_or(custom_properties.problem),
}
#: Request fields that the worker sets, and that the body's third part would overwrite.
SET_BY_WORKER: Final = frozenset(
    {
        *("id", "task", "args", "kwargs", "properties", "reply_to", "correlation_id", "hostname"),
        *("delivery_info", "is_eager", "called_directly", "loglevel", "logfile"),
        *("time_limit", "soft_time_limit", task_keys.UNIQUE),
    }
)
#: Methods of ``task.request`` that a header with the same name would shadow.
METHODS: Final = frozenset(name for name, value in vars(Context).items() if callable(value)) - {
    "update",
    "clear",
}
_HEADERS: Final = {**FIELDS, **dict.fromkeys(METHODS, _reserved)}
_EMBED: Final = {**_HEADERS, **dict.fromkeys(SET_BY_WORKER, _reserved)}
_PARTS: Final = {"args": _args, "kwargs": _object, "embed": _empty_or(_object)}
_PROTOCOL_1: Final = {**_HEADERS, **{name: _PARTS[name] for name in ("args", "kwargs")}}
#: Fields that may be missing, but not null.
_NEVER_NULL: Final = frozenset(
    name for rules in (_EMBED, _PARTS, _PROTOCOL_1) for name, rule in rules.items() if rule(None)
)


def _decoded(value: Any) -> Any:
    return value.decode() if isinstance(value, bytes) else value


def _as_text(value: Any) -> str | None:
    return str(_decoded(value)) if value else None


def _as_shown(value: Any) -> str | None:
    # The text of the arguments has whatever they have, such as the surrogates of an undecodable file name.
    text = _as_text(value)
    return text and text.encode(errors="backslashreplace").decode()


def _as_number(value: Any) -> int | None:
    return int(value) if isinstance(value, (str, bytes)) and value else value or None


def _as_eta(value: Any) -> Any:
    # Go's zero time and .NET's MinValue mean that there is none.
    text = _decoded(value)
    return None if str(text).startswith("0001-01-01") else text


#: Field name -> converter for a value that fails its rule in `FIELDS`; None removes the field. Not for the
#: third part of the body: a pool process decodes that again.
_CONVERSIONS: Final[dict[str, Callable[[Any], Any]]] = {
    **dict.fromkeys(("root_id", "parent_id", "group", "taskset"), _as_text),
    **dict.fromkeys(("lang", "meth", "shadow", "origin"), _as_text),
    **dict.fromkeys(("argsrepr", "kwargsrepr"), _as_shown),
    **dict.fromkeys(_WHOLE, _as_number),
    **dict.fromkeys(("utc", "ignore_result"), bool),
    **dict.fromkeys(
        ("timelimit", "stamped_headers", "stamps", "headers", "compression"), lambda value: value or None
    ),
    "id": _decoded,
    "eta": _as_eta,
}


def check(message: Message) -> None:
    """Validate a task ``message``, and correct harmless type errors in place, such as "1" for a number.

    The message caches its decoded body, so validation costs no second decoding.

    Raises:
        MalformedTaskError: a field is invalid. The error names the field.
        Exception: the body cannot be decoded; a decoder may raise anything.
    """
    headers = message.headers or {}
    if UNREADABLE in headers:
        raise MalformedTaskError(f"the task message's headers cannot be read: {headers[UNREADABLE]}")
    _check_fields("header", _HEADERS, headers)
    payload = message.payload
    if "task" in headers:
        if "id" not in headers:
            raise MalformedTaskError("the task id is missing: the producer must set the message header 'id'")
        if isinstance(payload, dict):  # a hybrid of protocols 1 and 2
            if "args" not in payload:
                raise MalformedTaskError("the message body has no 'args' key: the producer must send one")
            _check_protocol_1(payload)
        else:
            _check_protocol_2(payload)
    elif isinstance(payload, dict) and "task" in payload:
        if "id" not in payload:
            raise MalformedTaskError(
                "the task id is missing: the body of a Celery protocol 1 message needs the key 'id'"
            )
        _check_protocol_1(payload)


def explain(message: Message, error: Exception) -> Exception:
    """Return why ``message`` cannot be decoded: an error that names an invalid header, or else ``error``."""
    headers = message.headers or {}
    problem = _first_problem(_HEADERS, headers)
    if problem:
        return MalformedTaskError(f"header {problem}")
    if isinstance(error, KeyError) and headers.get("compression"):
        return MalformedTaskError(
            f"header compression is not supported by this worker: {headers['compression']}"
        )
    return error


def _check_protocol_1(body: dict[str, Any]) -> None:
    _check_fields("in the body,", _PROTOCOL_1, body)


def _check_fields(where: str, rules: Mapping[str, _Rule], fields: dict[str, Any]) -> None:
    if _first_problem(rules, fields):
        _convert(fields)
        _raise_for(where, _first_problem(rules, fields))
    _simplify(fields)


def _convert(fields: dict[str, Any]) -> None:
    for name in _CONVERSIONS.keys() & fields.keys():
        if fields[name] is not None and FIELDS[name](fields[name]):
            with contextlib.suppress(ValueError):  # the value stays invalid and is rejected
                fields[name] = _CONVERSIONS[name](fields[name])
            if fields[name] is None:
                del fields[name]


def _simplify(fields: dict[str, Any]) -> None:
    for name in _WHOLE:
        if isinstance(fields.get(name), float):
            fields[name] = int(fields[name])
    expires = fields.get("expires")
    # East of UTC, converting the last day of year 9999 to the app's time zone overflows.
    if expires and str(expires).startswith(str(MAXYEAR)):
        fields["expires"] = None


def _check_protocol_2(body: Any) -> None:
    if not isinstance(body, (list, tuple)) or len(body) != BODY_PARTS:
        raise MalformedTaskError(
            f"the producer must send [args, kwargs, embed] as the body, not {_kind(body)}"
        )
    args, kwargs, embed = body
    _raise_for("", _first_problem(_PARTS, {"args": args, "kwargs": kwargs, "embed": embed}))
    _raise_for("in the third part of the body,", _first_problem(_EMBED, embed or {}))


def _first_problem(rules: Mapping[str, _Rule], values: Mapping[Any, Any]) -> str:
    for name, value in values.items():
        rule = rules.get(name)
        if rule is _optional_text and (value is None or (type(value) is str and value.isascii())):
            continue  # most headers
        if rule is None:
            if _text(name):
                return "names must be text"
        elif value is not None or name in _NEVER_NULL:
            problem = rule(value)
            if problem:
                return f"{name} {problem}"
    return ""


def _raise_for(where: str, problem: str) -> None:
    if problem:
        raise MalformedTaskError(f"{where} {problem}".strip())
