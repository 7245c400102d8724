"""The installed Celery version. Only this package may compare versions."""

from __future__ import annotations

from typing import Final

import celery

#: (major, minor)
CELERY: Final[tuple[int, int]] = celery.VERSION[:2]
#: Whether Celery lacks fixes of 5.7 that the guarantees rely on. The `backport_*` modules supply them.
NEEDS_BACKPORTS: Final = CELERY < (5, 7)


def base_class(original: type, backport: type) -> type:
    """Return the class to inherit from: Celery's ``original``, or its subclass ``backport`` before 5.7."""
    return backport if NEEDS_BACKPORTS else original
