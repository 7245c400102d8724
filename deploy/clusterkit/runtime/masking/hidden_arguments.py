"""Detects whether a task's sender hid the arguments from logs by passing ``argsrepr`` or ``kwargsrepr``.

A message does not say whether the sender or Celery wrote these two headers. The arguments therefore count as
hidden if a header differs from what Celery would generate. The sender does not need to use clusterkit.
"""

from __future__ import annotations

import contextlib
import re
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery import Celery

#: Removes what JSON changes on the way to the worker: tuples become lists, and numeric keys become strings.
_PUNCTUATION: Final = str.maketrans("", "", "()[],'")
#: How Celery ends a text that it has cut: perhaps within a string, then with dots and the open brackets.
_CUT: Final = re.compile(r"(?:\.\.\.'*[\])}]*, )?\.\.\.[\])}',]*[\])}]\Z")
#: Celery cuts a string after a word, so its text can be this many characters below the limit.
_LONGEST_WORD: Final = 64


class _Omitted(str):
    """Celery's text for a container at the fourth level."""

    __slots__ = ()
    __repr__ = str.__str__


_OMITTED: Final[dict[type, str]] = {
    list: _Omitted("[...]"),
    tuple: _Omitted("(...)"),
    dict: _Omitted("{...}"),
}


def text(app: Celery, request: Any, field: str) -> str | None:
    """Return the caller's custom ``argsrepr`` or ``kwargsrepr``, or None. ``field`` is "args" or "kwargs"."""
    limit = getattr(app.amqp, f"{field}repr_maxsize")
    return mask(request.get(field), request.get(f"{field}repr"), limit, app.conf)


def mask(value: Any, shown: Any, limit: int = 1_024, settings: Any = None) -> str | None:
    """Return the text with which a task's sender hid its arguments, or None if they are not hidden.

    ``shown`` is the message's ``argsrepr`` or ``kwargsrepr`` header. It is returned if it differs from the
    text that Celery would generate for the real arguments, ``value``. ``limit`` is the maximum length of
    Celery's text, and ``settings`` is ``app.conf``.
    """
    if not value or not isinstance(shown, str):
        return None
    wanted = shown.translate(_PUNCTUATION)
    # repr() gives the same text for most arguments, at a tenth of the cost of saferepr().
    is_whole = len(shown) < limit and "..." not in shown and "<Unrepresentable" not in shown
    if is_whole and repr(value).translate(_PUNCTUATION) == wanted:
        return None
    cut = _CUT.search(shown, max(limit - _LONGEST_WORD, _LONGEST_WORD))
    if cut or "..." in shown:
        start = ""
        with contextlib.suppress(Exception):  # the app's own `__repr__`
            for piece in _pieces(value, limit):
                if len(start := start + piece) > limit + _LONGEST_WORD:
                    break
        start = start.translate(_PUNCTUATION)
        # Celery also writes ", " between a key and the dots.
        before = cut and shown[: cut.start()].removesuffix(", ").translate(_PUNCTUATION)
        if start.startswith(before) if before else start == wanted:
            return None
    from celery.utils.saferepr import saferepr  # noqa: PLC0415 - every command imports this module

    generated = saferepr(value, limit, maxlevels=(settings or {}).get("task_repr_maxlevels", 3))
    return None if generated.translate(_PUNCTUATION) == wanted else shown


def _pieces(value: Any, limit: int, levels: int = 2) -> Iterator[str]:
    """Yield the start of Celery's text for ``value``, without some of `_PUNCTUATION`."""
    if levels and type(value) in {list, tuple}:
        for position, item in enumerate(value):
            yield " " if position else ""
            yield from _pieces(item, limit, levels - 1)
    elif levels and type(value) is dict:
        for position, (key, item) in enumerate(value.items()):
            yield f"{' ' if position else '{'}{key!r}: "
            yield from _pieces(item, limit, levels - 1)
        yield "}"
    elif type(value) is dict:
        yield repr({key: _OMITTED.get(type(item), item) for key, item in islice(value.items(), limit)})
    elif type(value) in {list, tuple}:
        yield repr([_OMITTED.get(type(item), item) for item in value[:limit]])
    elif type(value) is str:
        yield repr(value[:limit])
    else:
        yield repr(value) if type(value) in {int, float, bool, type(None)} else "?"
