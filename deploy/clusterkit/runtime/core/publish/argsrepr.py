"""A fast path for the `argsrepr` and `kwargsrepr` headers, which Flower and the logs show.

Celery's `saferepr` takes 0.5 ms for 1,024 characters of records, as long as the rest of a publish. This
module writes the values that fit. It leaves the cut to `saferepr`, because Celery's versions cut differently.
"""

from __future__ import annotations

import contextlib
from itertools import islice
from typing import Any, Final

from celery.utils.saferepr import saferepr

_PLAIN: Final = frozenset({int, float, bool, str, type(None)})
_BRACKETS: Final[dict[type, tuple[str, str]]] = {list: ("[", "]"), tuple: ("(", ")"), dict: ("{", "}")}
#: A higher `task_repr_maxlevels` is left to Celery, which needs no recursion.
_MAX_LEVELS: Final = 20


class _Written:
    """A text that `saferepr` shows as it is."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text

    def __repr__(self) -> str:
        return self.text


def text(arguments: Any, longest: int, levels: int | None) -> str:
    """Return ``saferepr(arguments, longest, maxlevels=levels)``."""
    if longest and levels and 0 < levels <= _MAX_LEVELS:
        with contextlib.suppress(RecursionError):
            written, arguments = _write(arguments, longest, levels, ())
            if written:
                return written
    return str(saferepr(arguments, longest, maxlevels=levels))


def _write(value: Any, room: int, levels: int, parents: tuple[int, ...]) -> tuple[str, Any]:
    """Return the text of ``value`` if it is shorter than ``room``, or else "" and a value for `saferepr`.

    That value has the same text as ``value``, but its first items are already written.

    Raises:
        RecursionError: ``value`` contains itself.
    """
    kind = type(value)
    if kind in _PLAIN:
        written = "'{}'".format(value[:room].replace("'", "\\'")) if kind is str else repr(value)
        return written if len(written) < room else "", value
    if kind not in _BRACKETS:
        return "", value
    opening, closing = ("(", ",)") if kind is tuple and len(value) == 1 else _BRACKETS[kind]
    if len(parents) >= levels:
        return f"{opening}...{closing}" if len("(...,)") < room else "", value
    if id(value) in parents:
        raise RecursionError
    parents, left = (*parents, id(value)), room - len("(,)")
    texts: list[str] = []
    items = iter(value.items() if kind is dict else enumerate(value))
    for key, item in items:
        label, written, rest = "", "", item
        if kind is dict and type(key) in _PLAIN and (label := _write(key, left, levels, parents)[0]):
            label += ": "
        if label or kind is not dict:
            written, rest = _write(item, left - len(label), levels, parents)
        if not written:
            # `saferepr` goes on after a string that it has cut, and keeps no room for the closing brackets.
            return "", _copy(kind, texts, [(key, rest), *islice(items, max(left, 0) + levels + 2)])
        texts.append(label + written)
        left -= len(label) + len(written) + len(", ")
    return f"{opening}{', '.join(texts)}{closing}" if len("(,)") < room else "", value


def _copy(kind: type, texts: list[str], others: list[tuple[Any, Any]]) -> Any:
    """Return a container that starts with the items ``texts``. ``others`` are the further keys and items."""
    start = ", ".join(texts)
    if kind is not dict:
        return kind([*([_Written(start)] if texts else []), *(item for _, item in others)])
    key, _, item = start.partition(": ")
    return dict([(_Written(key), _Written(item)), *others] if texts else others)
