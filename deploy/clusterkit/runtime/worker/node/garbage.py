"""Exempts the app's imported modules from garbage collection."""

from __future__ import annotations

import gc
from typing import Any

from celery import signals


def _freeze_imports(**_: Any) -> None:
    """Freeze all existing objects. Each fork would otherwise scan them for 90 ms."""
    gc.collect()
    gc.freeze()


# `celery worker` sends it after importing the app and before forking. A worker embedded in tests does not.
signals.celeryd_after_setup.connect(_freeze_imports)
