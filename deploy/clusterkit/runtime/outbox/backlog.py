"""Count the unsent tasks in the outbox table, and share the count with status commands through Redis."""

from __future__ import annotations

import json
import logging
import time
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime._store.connection import store_client
from clusterkit.runtime.contract.store_keys import OUTBOX
from clusterkit.runtime.outbox.database import MESSAGES, run

if TYPE_CHECKING:
    import threading

    from clusterkit.runtime.contract.cluster_file import ClusterFile

logger = logging.getLogger(__name__)

#: Seconds until the key expires; longer than a restart of the relay takes.
_TTL: Final = 60
#: Seconds between counts. Each count scans the whole table.
_INTERVAL: Final = 10.0


@dataclass(frozen=True)
class Backlog:
    """The number of unsent tasks in the outbox, and the age of the oldest in seconds."""

    tasks: int
    oldest: float


def count(using: Any) -> Backlog:
    """Return the number of unsent tasks in the outbox of database `using`, and the oldest task's age."""
    ((tasks, first),) = run(using, f"SELECT count(*), min(added_at) FROM {MESSAGES}")
    return Backlog(tasks, round(max(time.time() - first, 0.0), 1) if tasks else 0.0)


def report(cluster: ClusterFile, using: Any, stop: threading.Event) -> None:
    """Write the backlog to the result store every 10 s, for `cluster status`, until `stop` is set."""
    store = store_client(cluster, retry_for=0)
    while not stop.is_set():
        try:
            store.set(OUTBOX, json.dumps(asdict(count(using))), ex=_TTL)
        except Exception as error:  # noqa: BLE001 - any database or store error; the status shows the gap
            logger.warning("cannot report the outbox backlog to the result store: %s", error)
        stop.wait(_INTERVAL)


def read(store: Any) -> Backlog | None:
    """Return the latest outbox backlog report from the result store, or None if it is over a minute old."""
    stored = store.get(OUTBOX)
    return Backlog(**json.loads(stored)) if stored else None
