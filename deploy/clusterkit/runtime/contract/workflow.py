"""Lists the calls that a worker makes for a message: its task, chain, chord body, callbacks and errbacks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

#: The built-in task that calls the errbacks of a dead letter.
ERRBACKS: Final = "clusterkit.errbacks"
#: A field of a message, or an option of a signature -> `Step.added` of its signatures. An errback gets the
#: task's id, or else the request, the exception and the traceback.
_LINKS: Final = {
    **dict.fromkeys(("callbacks", "link", "chain", "chord"), (1,)),
    **dict.fromkeys(("errbacks", "link_error"), (1, 3)),
}


class Step(NamedTuple):
    """A call of task ``name``."""

    name: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    options: Mapping[str, Any] | None = None
    """The options of ``apply_async``; None if the worker calls the task without another message."""
    added: Sequence[int] = (0,)
    """Each number of positional arguments that Celery may put before ``args``."""


def steps(name: str, body: Any) -> list[Step]:
    """Return the call of task ``name`` in the decoded ``body`` of a message, and then the later steps."""
    args, kwargs, links = (body.get("args"), body.get("kwargs"), body) if isinstance(body, dict) else body
    calls = [Step(name, args or (), kwargs or {})]
    with contextlib.suppress(Exception):  # a malformed signature fails when it is sent, not here
        calls.extend(_later(name, args, kwargs, links or {}))
    return calls


def _later(name: str, args: Any, kwargs: Any, links: Any) -> Iterator[Step]:
    for field, added in _LINKS.items():
        if links.get(field):
            yield from _of(links[field], added)
    if name in {"celery.chain", "celery.group", "celery.chord"}:
        for field in ("tasks", "header", "body"):
            yield from _of(kwargs.get(field), (0, 1))  # the rules differ between Celery versions
    elif name == "celery.map":
        yield Step(str(kwargs["task"]["task"]), [None], {})
    elif name in {"celery.starmap", "celery.chunks"}:
        for item in {len(item): item for item in kwargs["it"]}.values():
            yield Step(str(kwargs["task"]["task"]), item, {})
    elif name == "celery.chord_unlock":
        yield from _of(args[1], _LINKS["chord"])
    elif name == ERRBACKS:
        yield from _of(args[0].get("errbacks"), _LINKS["errbacks"])


def _of(signatures: Any, added: Sequence[int]) -> Iterator[Step]:
    for signature in [signatures] if isinstance(signatures, dict) else signatures or ():
        name, args = str(signature["task"]), tuple(signature.get("args") or ())
        kwargs, options = dict(signature.get("kwargs") or {}), signature.get("options") or {}
        if not signature.get("subtask_type"):
            yield Step(name, args, kwargs, options, (0,) if signature.get("immutable") else added)
        yield from _later(name, args, kwargs, options)
