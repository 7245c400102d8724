"""Keeps task events out of Flower's memory, because the task history records them.

Flower 2.2 has no option for this. It queues one callback per event in its event loop, without a limit, and
doubles its delay between reconnections, also without a limit.
"""

from __future__ import annotations

import logging
import time
from typing import Any, Final

from celery.events import EventReceiver
from flower.events import Events

logger = logging.getLogger(__name__)

_RECONNECT_DELAY: Final = 5  # seconds


def patch_event_capture() -> None:
    """Make Flower subscribe only to the events that say which workers are online."""

    def run(self: Any) -> None:
        while True:
            try:
                with self.capp.connection() as connection:
                    EventReceiver(connection, {"*": self.on_event}, "worker.#", app=self.capp).capture()
            except Exception as error:  # noqa: BLE001 - nothing would restart this thread
                logger.warning("cannot receive worker events; retrying in %d s: %s", _RECONNECT_DELAY, error)
                time.sleep(_RECONNECT_DELAY)

    Events.run = run
