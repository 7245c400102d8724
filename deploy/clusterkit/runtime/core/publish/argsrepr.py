"""A fast path for the `argsrepr` and `kwargsrepr` headers, which Flower and the logs show.

Celery's `saferepr` takes 0.5 ms for 1,024 characters of records, as long as the rest of a publish. This
module writes values of a few exact built-in types, and leaves arguments with any other value to `saferepr`.
It also leaves the cut to `saferepr`, because Celery's versions cut differently. For that, it passes a copy
that ends with the first value that does not fit. If `saferepr` reads further, it gets the original instead.
"""

from __future__ import annotations

from typing import Any, Final

from celery.utils.saferepr import saferepr

_PLAIN: Final = frozenset({int, float, bool, str, type(None)})
_BRACKETS: Final[dict[type, tuple[str, str]]] = {list: ("[", "]"), tuple: ("(", ")"), dict: ("{", "}")}
#: A higher `task_repr_maxlevels` is left to Celery, which needs no recursion.
_MAX_LEVELS: Final = 20


class _NotPlainError(Exception):
    """The value has another type, or contains itself."""


class _Written:
    """A text that `saferepr` shows as it is."""

    def __init__(self, text: str) -> None:
        self.text = text

    def __repr__(self) -> str:
        return self.text


class _Rest:
    """Stands for the items that a copy lacks."""

    was_read = False

    def __repr__(self) -> str:
        self.was_read = True
        return ""


def text(arguments: Any, longest: int, levels: int | None) -> str:
    """Return ``saferepr(arguments, longest, maxlevels=levels)``."""
    if longest and levels and 0 < levels <= _MAX_LEVELS:
        rest = _Rest()
        try:
            written, copy = _write(arguments, longest, levels, (), rest)
        except _NotPlainError:
            pass
        else:
            written = written or saferepr(copy, longest, maxlevels=levels)
            if not rest.was_read:
                return written
    return str(saferepr(arguments, longest, maxlevels=levels))


def _write(value: Any, room: int, levels: int, parents: tuple[int, ...], rest: _Rest) -> tuple[str, Any]:
    """Return the text of ``value`` if it is shorter than ``room``, or else "" and a copy for `saferepr`."""
    kind = type(value)
    if kind in _PLAIN:
        written = "'{}'".format(value[: max(room, 0)].replace("'", "\\'")) if kind is str else repr(value)
        return written if len(written) < room else "", value
    if kind not in _BRACKETS or id(value) in parents:
        raise _NotPlainError
    opening, closing = ("(", ",)") if kind is tuple and len(value) == 1 else _BRACKETS[kind]
    if len(parents) >= levels:
        written = f"{opening}...{closing}"
        return written if len(written) < room else "", value
    parents, left = (*parents, id(value)), room - len(opening)
    texts: list[str] = []
    for key, item in value.items() if kind is dict else enumerate(value):
        label = ""
        if kind is dict:
            if type(key) not in _PLAIN:
                raise _NotPlainError
            label = _write(key, left, levels, parents, rest)[0] + ": "
        written, copy = (
            ("", rest) if label == ": " else _write(item, left - len(label), levels, parents, rest)
        )
        if not written:
            others = [(rest, rest)] if len(value) > len(texts) + 1 else []
            return "", _copy(kind, texts, [(key, copy), *others])
        texts.append(label + written)
        left -= len(label) + len(written) + len(", ")
    written = f"{opening}{', '.join(texts)}{closing}"
    return written if len(written) < room else "", value


def _copy(kind: type, texts: list[str], others: list[tuple[Any, Any]]) -> Any:
    """Return a container that starts with the items ``texts``. ``others`` are the further keys and items."""
    start = ", ".join(texts)
    if kind is not dict:
        return kind([*([_Written(start)] if texts else []), *(item for _, item in others)])
    key, _, item = start.partition(": ")
    return dict([(_Written(key), _Written(item)), *others] if texts else others)
