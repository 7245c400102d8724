"""The text of a task's arguments, as Celery puts it into each message for Flower and the log."""

from __future__ import annotations

from typing import Any, Final

#: Values whose text `repr` gives just as Celery's `saferepr` does.
_PLAIN: Final = frozenset({int, float, bool, str, type(None)})


def plain(arguments: Any, longest: int) -> str | None:
    """Return the text that `saferepr` would, at a tenth of the cost; None where it may be another.

    That is where something is nested, or too long, or has to be quoted. ``longest`` is in characters.
    """
    kind = type(arguments)
    values = (*arguments, *arguments.values()) if kind is dict else arguments
    if arguments and not (kind in {tuple, list, dict} and _PLAIN.issuperset(map(type, values))):
        return None
    text = repr(arguments)
    return text if len(text) < longest and "\\" not in text and '"' not in text else None
