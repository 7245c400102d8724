"""The malformed messages of the drill of that name: each wrong in one field, and none harms a stock worker.

Celery as it comes refuses these, ignores what is wrong with them, or fails the task. What would end a stock
worker is in no drill, for a drill may be run on one: the kit's own check is tested with that
(``clusterkit.runtime._worker.validation``).
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime._builtin.drill import DRILL

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


Content = tuple[dict[str, Any], Any]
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


#: What is wrong -> how a right message becomes it.
KINDS: Final[Mapping[str, Callable[[Content], Content]]] = {
    "an ETA that is no time": _header(eta="soon"),
    "an expiry that is no time": _header(expires="soon"),
    "retries that are no number": _header(retries="many"),
    "nesting that is no number": _header(replaced_task_nesting="deep"),
    "time limits that are no numbers": _header(timelimit=[True, None]),
    "a group index that is no number": _header(group_index="first"),
    "stamped headers that are no list": _header(stamped_headers="on"),
    "callbacks that are no list": _embedded(callbacks=5),
    "errbacks that are no list": _embedded(errbacks=5),
    "a chain that is no list": _embedded(chain=5),
    "a chord that is no signature": _embedded(chord=5),
    "protocol 1, keywords that are no object": _protocol_1(kwargs=[]),
    "protocol 1, an ETA that is no time": _protocol_1(eta="soon"),
}


def content(drill: str, number: int, task_id: str, kind: str) -> tuple[dict[str, Any], bytes]:
    """Return headers and body of the message ``number`` of a drill, malformed in the way ``kind``."""
    headers = {"lang": "py", "task": DRILL, "id": task_id, "retries": 0}
    embed = {"callbacks": None, "errbacks": None, "chain": None, "chord": None}
    changed, body = KINDS[kind]((headers, [[drill, number, 0, "ok"], {}, embed]))
    return changed, json.dumps(body).encode()
