"""Lists the calls that a worker makes for a task's message: its chain, chord body, callbacks and errbacks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from clusterkit.runtime._builtin.errbacks import ERRBACKS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

#: The fields of a message, and the options of a signature, whose signatures get the task's result.
_AFTER_SUCCESS: Final = ("callbacks", "link", "chain", "chord")
_AFTER_FAILURE: Final = ("errbacks", "link_error")
_CANVASES: Final = frozenset({"celery.chain", "celery.group", "celery.chord"})
_MAPS: Final = frozenset({"celery.map", "celery.starmap", "celery.chunks"})
_UNLOCK: Final = "celery.chord_unlock"
#: The built-in tasks that have signatures among their arguments.
CARRIERS: Final = frozenset({*_CANVASES, *_MAPS, _UNLOCK, ERRBACKS})


class Step(NamedTuple):
    """A later call of task ``name``."""

    name: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    options: Mapping[str, Any] | None
    """The options of ``apply_async``; None if the worker calls the task without a message."""
    is_complete: bool
    """Whether the task gets no further arguments. In ``args``, None stands for the previous step's result."""


def steps(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], links: Any) -> Iterator[Step]:
    """Yield all steps that follow from a call of task ``name``. A malformed signature may raise anything.

    ``links`` is the third part of the message's body, the task's request, or a signature's options.
    """
    for field in (*_AFTER_SUCCESS, *_AFTER_FAILURE):
        yield from _of(links.get(field), is_complete=field in _AFTER_SUCCESS)
    if name in _CANVASES:  # they pass their own arguments on, by rules that differ between Celery versions
        for field in ("tasks", "header", "body"):
            yield from _of(kwargs.get(field), is_complete=False)
    elif name in _MAPS:
        first = [[item] if name == "celery.map" else item for item in kwargs["it"][:1]]
        yield from (Step(kwargs["task"]["task"], one, {}, None, is_complete=True) for one in first)
    elif name == _UNLOCK:
        yield from _of(args[1], is_complete=True)
    elif name == ERRBACKS:
        yield from _of(args[0].get("errbacks"), is_complete=False)


def _of(signatures: Any, *, is_complete: bool) -> Iterator[Step]:
    for one in [signatures] if isinstance(signatures, dict) else signatures or ():
        name, args = one["task"], one.get("args") or ()
        kwargs, options = one.get("kwargs") or {}, one.get("options") or {}
        if not one.get("subtask_type"):
            result = [None] if is_complete and not one.get("immutable") else []
            yield Step(name, [*result, *args], kwargs, options, is_complete)
        yield from steps(name, args, kwargs, options)
