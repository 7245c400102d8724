"""Task messages as sent by clients in other languages. A stock Celery worker runs all of them.

The formats of the named clients come from their source code. The others are what JSON and AMQP libraries
produce: PHP and Lua do not distinguish an empty list from an empty object, Go has zero values, and .NET sends
text as bytes.
"""

from __future__ import annotations

import json
import uuid
from typing import Any, Final

from tests.support.inputs.malformed_messages import Fuzzed

_EMBED: Final = ("callbacks", "errbacks", "chain", "chord")
#: Name -> headers and body, without the task name and id. A dict body means message protocol 1.
SHAPES: Final[dict[str, tuple[dict[str, Any], Any]]] = {
    "gocelery": ({}, {"args": [1], "kwargs": {}, "retries": 0, "eta": None, "expires": None}),
    "gopher-celery": ({}, {"args": [1], "kwargs": {}, "eta": "2020-01-01T00:00:00+01:00", "utc": True}),
    "celery-php": ({}, {"args": [], "kwargs": {"value": 1}}),
    "celery-node": ({"lang": "js"}, [[1], {}, {}]),
    "rusty-celery": ({"timelimit": [None, None]}, [[], {"value": 1}, dict.fromkeys(_EMBED)]),
    "celery-java": ({"lang": "py", "retries": 0, "eta": None, "group": None}, [[1], {}, {}]),
    "embed as an empty list": ({}, [[1], {}, []]),
    "args as an empty object": ({}, [{}, {"value": 1}, {}]),
    "empty objects in embed": ({}, [[1], {}, {name: {} for name in _EMBED}]),
    "empty lists in embed": ({}, [[1], {}, {name: [] for name in _EMBED}]),
    "empty lists in headers": ({"timelimit": [], "stamps": [], "headers": []}, [[1], {}, {}]),
    "empty values in protocol 1": ({}, {"args": {}, "kwargs": {"value": 1}, "chord": [], "timelimit": []}),
    "numbers as booleans": ({}, {"args": [1], "utc": 1, "ignore_result": 0}),
    "numbers as text": ({"retries": "0", "group_index": ""}, [[1], {}, {}]),
    "text as bytes": ({"lang": b"cs", "origin": b"web@host", "root_id": b"r"}, [[1], {}, {}]),
    "arguments as their own repr": ({"argsrepr": [1], "kwargsrepr": {}, "parent_id": 0}, [[1], {}, {}]),
    "zero time": ({}, {"args": [1], "eta": "0001-01-01T00:00:00Z"}),
}


def message(shape: str, task: str) -> tuple[str, Fuzzed]:
    """Return a new task id and a message that calls ``task`` with 1 as its argument `value`."""
    headers, body = SHAPES[shape]
    names = {"task": task, "id": str(uuid.uuid4())}
    if isinstance(body, dict):
        return names["id"], Fuzzed(dict(headers), json.dumps({**names, **body}).encode())
    return names["id"], Fuzzed({**names, **headers}, json.dumps(body).encode())
