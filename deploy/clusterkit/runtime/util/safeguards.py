"""Records the safeguards of a worker node that failed to start, for `cluster status` to report."""

from __future__ import annotations

import logging
from typing import Final

logger = logging.getLogger(__name__)

#: The name of a safeguard, such as "the watchdog" -> why it does not run.
failed: Final[dict[str, str]] = {}


def report(name: str, error: str) -> None:
    """Record and log why the safeguard ``name`` does not run. An empty ``error`` means that it runs."""
    if not error:
        failed.pop(name, None)
    elif failed.get(name) != error:
        failed[name] = error
        logger.error("this node runs without %s: %s", name, error)
