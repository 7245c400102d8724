"""The calls that a task's message stands for: its own, and those of the later steps of its workflow."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

#: The content type of an executor's message that has raw bytes after its JSON (`compute.attachments`).
CALL_CONTENT_TYPE: Final = "application/x-clusterkit-call"
#: The keys whose signatures get the result of the previous task as their first argument.
_LATER: Final = frozenset({"chain", "callbacks", "chord", "link"})
#: Celery chooses the arguments of an error callback by its parameters.
_ON_ERROR: Final = frozenset({"errbacks", "link_error"})


class Call(NamedTuple):
    """A call without its values. In JSON it is a list."""

    task: str
    positional: int | None  # the number of positional arguments, or None if it is unknown
    keywords: Sequence[str]


def own(task: str, args: Any, kwargs: Any, prepended: int | None = 0) -> Call:
    """Return the call of ``task``, to whose ``args`` Celery adds ``prepended`` more. Accept any values."""
    is_known = isinstance(args or (), list | tuple)
    positional = len(args or ()) + prepended if is_known and prepended is not None else None
    return Call(task, positional, tuple(sorted(map(str, kwargs))) if isinstance(kwargs, dict) else ())


def of_message(task: str, payload: Any) -> Iterator[Call]:
    """Yield the message's own call, then those in its chain, chord, callbacks and arguments.

    ``payload`` is the decoded body, or anything else if it could not be decoded.
    """
    match payload:
        case [args, kwargs, _]:
            yield own(task, args, kwargs)
        case {"task": _}:  # message protocol 1
            yield own(task, payload.get("args"), payload.get("kwargs"))
        case _:
            yield Call(task, None, ())
    for step, prepended in _embedded(payload):
        yield own(step["task"], step.get("args"), step.get("kwargs"), prepended)


def steps(payload: Any) -> Iterator[dict[str, Any]]:
    """Yield the signatures in a message's chain, chord, callbacks and arguments."""
    return (step for step, _ in _embedded(payload))


def _embedded(payload: Any) -> Iterator[tuple[dict[str, Any], int | None]]:
    match payload:
        case [_, _, _]:
            values = list(payload)
        case {"task": _}:
            values = [{key: value for key, value in payload.items() if key != "task"}]
        case _:
            return
    # No recursion, and each container once: a body may be nested deeply, and a pickled one may have cycles.
    pending: list[tuple[Any, int | None]] = [(value, None) for value in values]
    seen: set[int] = set()
    while pending:
        value, prepended = pending.pop()
        if not isinstance(value, dict | list | tuple) or id(value) in seen:
            continue
        seen.add(id(value))
        if not isinstance(value, dict):
            pending += [(item, prepended) for item in value]
            continue
        if isinstance(value.get("task"), str) and "options" in value:
            is_immutable = value.get("immutable")
            yield value, 0 if is_immutable else prepended
            if is_immutable or not value.get("subtask_type"):  # only a canvas passes the result on
                prepended = None
        pending += [
            (item, 1 if key in _LATER else None if key in _ON_ERROR else prepended)
            for key, item in value.items()
        ]
