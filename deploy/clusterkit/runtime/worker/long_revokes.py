"""Keeps revokes for as long as a task can still wait in the delay queues. It is a thread of the notifier.

A sender cannot do this, because plain Celery only publishes the command. A node's main process must not wait
for the broker.
"""

from __future__ import annotations

import logging
import threading
from typing import Final

from celery import Celery

from clusterkit.runtime.contract import store_keys
from clusterkit.runtime.contract.queues import DELAY_LEVELS, DELAY_PREFIX
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.core.store.backend import store_of

logger = logging.getLogger(__name__)

#: Seconds between two passes of the whole cluster.
_INTERVAL: Final = 3_600
#: Exists while the latest pass is recent.
_RECENT: Final = store_keys.REVOKES_EXTENDED
#: A task below this level is due within 6 days, and every revoke is kept for longer.
_FIRST_LEVEL: Final = 19


def run(app: Celery, stop: threading.Event) -> None:
    """Extend the revokes in the cluster of ``app`` until ``stop`` is set."""
    while backend := store_of(app):
        try:
            store = backend.client
            if store.exists(revokes.KEY) and not store.exists(_RECENT) and (seconds := _longest_delay(app)):
                revokes.extend(store, seconds)
                store.set(_RECENT, "", ex=_INTERVAL)
        except Exception as error:  # noqa: BLE001 - later passes have days to succeed
            logger.warning("cannot extend the revokes of delayed tasks: %r", error)
        if stop.wait(_INTERVAL):
            return


def _longest_delay(app: Celery) -> int:
    """Return the most seconds that a task may still wait in the broker, or 0 if that is under 6 days."""
    with app.connection_for_read() as connection:
        channel = connection.channel()
        for level in reversed(range(_FIRST_LEVEL, DELAY_LEVELS)):
            if channel.queue_declare(f"{DELAY_PREFIX}{level}", passive=True).message_count:
                return int(2 ** (level + 1))
    return 0
