"""Detects whether a caller masked a task's arguments by passing ``argsrepr`` or ``kwargsrepr``.

Celery generates these headers if the caller omits them, and no flag records their origin. Arguments therefore
count as masked if a header differs from what Celery would generate. This also covers plain Celery producers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery.utils.saferepr import saferepr

if TYPE_CHECKING:
    from celery import Celery

#: Removes what JSON changes on the way to the worker: tuples become lists, and numeric keys become strings.
_PUNCTUATION: Final = str.maketrans("", "", "()[],'")


def text(app: Celery, request: Any, field: str) -> str | None:
    """Return the caller's custom ``argsrepr`` or ``kwargsrepr``, or None. ``field`` is "args" or "kwargs"."""
    limit = getattr(app.amqp, f"{field}repr_maxsize")
    return mask(request.get(field), request.get(f"{field}repr"), limit, app.conf)


def mask(value: Any, shown: Any, limit: int = 1_024, settings: Any = None) -> str | None:
    """Return ``shown``, an ``argsrepr`` or ``kwargsrepr`` header, if the caller customized it, or else None.

    ``value`` is the real arguments, ``limit`` is Celery's maximum repr length, and ``settings`` is app.conf.
    """
    if not value or not isinstance(shown, str):
        return None
    wanted = shown.translate(_PUNCTUATION)
    # repr() gives the same text for most arguments, at a tenth of the cost of saferepr().
    if len(shown) < limit and "..." not in shown and repr(value).translate(_PUNCTUATION) == wanted:
        return None
    generated = saferepr(value, limit, maxlevels=(settings or {}).get("task_repr_maxlevels", 3))
    return None if generated.translate(_PUNCTUATION) == wanted else shown
