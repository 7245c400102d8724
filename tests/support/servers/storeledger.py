"""A writer that records which of its results a real result store has confirmed."""

from __future__ import annotations

import itertools
import threading
from typing import Any

from tests.support.harness import WAIT_TIMEOUT
from tests.support.servers.resultstore import wait_until


class Ledger(threading.Thread):
    """Stores a numbered result through a worker's ``backend`` every ``interval`` seconds.

    The ledger named "general" uses `store_result`, and any other the fast path's `try_write`.
    """

    def __init__(self, backend: Any, name: str, interval: float = 0.01) -> None:
        super().__init__(name=name, daemon=True)
        self.backend, self._interval = backend, interval
        self.confirmed: list[str] = []
        #: While this is true, the ledger writes nothing and keeps its connection.
        self.is_idle = False
        self._done = threading.Event()
        self.start()

    def run(self) -> None:
        for number in itertools.count():
            if not self.is_idle:
                self._write(f"{self.name}-{number}")
            if self._done.wait(self._interval):
                return

    def _write(self, task_id: str) -> None:
        if self.name == "general":
            self.backend.store_result(task_id, 1, "SUCCESS")
            self.confirmed.append(task_id)
        elif self.backend.try_write(self.backend.get_key_for_task(task_id), "{}"):
            self.confirmed.append(task_id)
        else:
            self.backend.client.ping()  # `try_write` needs an open connection

    def advance(self, count: int = 50) -> None:
        """Wait until the store has confirmed ``count`` more results."""
        wanted = len(self.confirmed) + count
        wait_until("more writes are confirmed", lambda: len(self.confirmed) >= wanted)

    def finish(self) -> None:
        self._done.set()
        self.join(WAIT_TIMEOUT)

    def lost(self, client: Any) -> list[str]:
        """Return the task IDs of the confirmed results that the server of ``client`` lacks."""
        confirmed = list(self.confirmed)
        values = client.mget([self.backend.get_key_for_task(task_id) for task_id in confirmed])
        return [task_id for task_id, value in zip(confirmed, values, strict=True) if value is None]
