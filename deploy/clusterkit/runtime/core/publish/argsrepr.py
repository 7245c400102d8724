"""A fast path for the `argsrepr` and `kwargsrepr` headers, which Flower and the logs show."""

from __future__ import annotations

from typing import Any, Final

#: Types for which `repr` and `saferepr` agree.
_PLAIN: Final = frozenset({int, float, bool, str, type(None)})


def plain(arguments: Any, longest: int) -> str | None:
    """Format task ``arguments`` like Celery's `saferepr`, but ten times as fast.

    Return None if the text might differ from Celery's. That is the case if the arguments have nested values
    or characters that need escaping, or if the text has at least ``longest`` characters.
    """
    kind = type(arguments)
    values = (*arguments, *arguments.values()) if kind is dict else arguments
    if arguments and not (kind in {tuple, list, dict} and _PLAIN.issuperset(map(type, values))):
        return None
    text = repr(arguments)
    return text if len(text) < longest and "\\" not in text and '"' not in text else None
