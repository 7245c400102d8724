"""Hypothesis strategies for malformed task messages, which any publisher could send.

Each message starts as a valid one and has up to three parts replaced. Such nearly valid messages resemble
those of a third-party client or a faulty release, and reach the most worker code.
"""

from __future__ import annotations

import copy
import json
import uuid
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from hypothesis import strategies as st

from clusterkit.runtime.worker.receive.validation import FIELDS, METHODS, SET_BY_WORKER

if TYPE_CHECKING:
    from collections.abc import Callable


@dataclass(frozen=True)
class Fuzzed:
    """The headers, body and properties of a message to publish."""

    headers: dict[str, Any]
    body: bytes
    content_type: str = "application/json"
    content_encoding: str = "utf-8"
    properties: dict[str, Any] = field(default_factory=dict)


_TEXT: Final = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
_INTEGERS: Final = st.integers(-(2**63), 2**63 - 1)
_FINITE: Final = (
    st.none() | st.booleans() | _INTEGERS | st.floats(allow_nan=False, allow_infinity=False) | _TEXT
)


def _nested(leaves: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.recursive(
        leaves,
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_TEXT, inner, max_size=3),
        max_leaves=6,
    )


#: Any value that Python's `json` module can write, including NaN and infinity.
VALUES: Final = _nested(_FINITE | st.floats())
#: Any value of an AMQP table. RabbitMQ closes the connection on NaN or infinity.
_HEADER_VALUES: Final = _nested(_FINITE | st.binary(max_size=8) | st.just(datetime(2026, 1, 1, tzinfo=UTC)))
#: Valid and nearly valid values, such as the correct type but out of range.
_NEAR: Final[st.SearchStrategy[Any]] = st.sampled_from(
    [
        *("", "x", "0", "2026-01-01T00:00:00", "2026-01-01T00:00:00+00:00"),
        *(0, 1, -1, 0.5, 2**40, float("nan"), float("inf"), True, None, [], {}, {"x": "y"}),
        *([None], [None, None], [1, None], [None, 1], ["x"], [{}], [[], []]),
        {"task": "tasks.probes.echo"},
        [{"task": "tasks.probes.echo", "args": [1], "kwargs": {}, "options": {}}],
    ]
)
#: Header names, except those that the broker sets: invalid values there break the broker, not a worker.
_NAMES: Final = st.sampled_from(
    sorted({*FIELDS, *METHODS, *SET_BY_WORKER, "own"} - {"x-delivery-count", "x-acquired-count"})
)
#: The headers of an ordinary Celery message; drawn more often than the others.
_USUAL: Final = st.sampled_from(
    ["id", "timelimit", "eta", "expires", "retries", "root_id", "shadow", "stamps"]
)


def _valid_message(task: str) -> Fuzzed:
    """Return a message with valid protocol 2 headers and an empty body."""
    headers: dict[str, Any] = {
        "lang": "py",
        "task": task,
        "id": str(uuid.uuid4()),
        "shadow": None,
        "eta": None,
        "expires": None,
        "group": None,
        "group_index": None,
        "retries": 0,
        "timelimit": [None, None],
        "root_id": None,
        "parent_id": None,
        "argsrepr": "(1,)",
        "kwargsrepr": "{}",
        "origin": "fuzz",
        "ignore_result": False,
        "replaced_task_nesting": 0,
        "stamped_headers": None,
        "stamps": {},
    }
    return Fuzzed(headers, b"")


@st.composite
def messages(draw: Callable[[Any], Any], task: str) -> Fuzzed:
    """Return a strategy for malformed messages that call ``task``, unless its name is the altered part."""
    message = _valid_message(task)
    protocol = draw(st.sampled_from([2, 2, 2, 2, 1, "hybrid", "raw"]))
    embed: dict[str, Any] = {"callbacks": None, "errbacks": None, "chain": None, "chord": None}
    body: Any = [[1], {}, embed]
    if protocol == 1:
        names = ("task", "id", "retries", "timelimit", "eta", "expires")
        body = {**{name: message.headers[name] for name in names}, "args": [1], "kwargs": {}}
        message = replace(message, headers={})
    elif protocol == "hybrid":
        body = {"args": [1], "kwargs": {}, "callbacks": None, "utc": True}
    for _ in range(draw(st.integers(1, 3))):
        place = draw(st.sampled_from(["header", "header", "header", "body", "part", "drop"]))
        name = draw(_USUAL | _NAMES)
        value = copy.deepcopy(draw(_NEAR | (_HEADER_VALUES if place == "header" else VALUES)))
        if place == "header":
            message.headers[name] = value
        elif place == "drop":
            message.headers.pop(name, None)
        elif isinstance(body, dict):
            body[name] = value
        elif place == "part":
            embed[name] = value
        else:
            body = draw(st.sampled_from([value, [value, {}, embed], [[1], value, embed], [[1], {}, value]]))
    raw = draw(st.binary(max_size=20)) if protocol == "raw" else json.dumps(body).encode()
    content_type = draw(st.sampled_from(["application/json"] * 8 + ["application/data", "text/plain", ""]))
    encoding = draw(st.sampled_from(["utf-8"] * 8 + ["binary", "latin-1", ""]))
    # Identifies the message in any queue; workers do not read this property.
    properties = {"message_id": str(uuid.uuid4())}
    return replace(
        message, body=raw, content_type=content_type, content_encoding=encoding, properties=properties
    )
