"""Build the task messages that the `malformed` drill sends. Each message has one invalid field.

Drills also run against unmodified Celery for comparison, so this module omits messages that would crash an
unmodified worker.
"""

import json
from typing import Any, Final
lazy from collections.abc import Callable, Mapping

from clusterkit.runtime.core.builtin.drill import DRILL

type Content = tuple[dict[str, Any], Any]
"""Headers and body of a message."""


def _header(**wrong: Any) -> Callable[[Content], Content]:
    return lambda content: ({**content[0], **wrong}, content[1])


def _embedded(**wrong: Any) -> Callable[[Content], Content]:
    return lambda content: (content[0], [*content[1][:2], {**content[1][2], **wrong}])


def _protocol_1(**wrong: Any) -> Callable[[Content], Content]:
    def change(content: Content) -> Content:
        headers, (args, kwargs, _) = content
        return {}, {**headers, "args": args, "kwargs": kwargs, **wrong}

    return change


#: Description of the defect -> function that applies it to a valid message.
KINDS: Final[Mapping[str, Callable[[Content], Content]]] = {
    "an ETA that is not a time": _header(eta="soon"),
    "an expiry that is not a time": _header(expires="soon"),
    "retries that are not a number": _header(retries="many"),
    "nesting that is not a number": _header(replaced_task_nesting="deep"),
    "time limits that are not numbers": _header(timelimit=[True, None]),
    "a group index that is not a number": _header(group_index="first"),
    "stamped headers that are not a list": _header(stamped_headers="on"),
    "callbacks that are not a list": _embedded(callbacks=5),
    "errbacks that are not a list": _embedded(errbacks=5),
    "a chain that is not a list": _embedded(chain=5),
    "a chord that is not a signature": _embedded(chord=5),
    "protocol 1, keywords that are not an object": _protocol_1(kwargs=[]),
    "protocol 1, an ETA that is not a time": _protocol_1(eta="soon"),
}


def content(drill: str, number: int, task_id: str, kind: str) -> tuple[dict[str, Any], bytes]:
    """Return the headers and body of a task message with the defect ``kind``, a key of `KINDS`."""
    headers = {"lang": "py", "task": DRILL, "id": task_id, "retries": 0}
    embed = {"callbacks": None, "errbacks": None, "chain": None, "chord": None}
    changed, body = KINDS[kind]((headers, [[drill, number, 0, "ok"], {}, embed]))
    return changed, json.dumps(body).encode()
