"""How much waits in the outbox. Only a relay can read the app's database, so it tells the result store.

`make cluster-status` reads it there.
"""

from __future__ import annotations

import json
import logging
import time
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime._store.connection import store_client
from clusterkit.runtime.outbox.database import MESSAGES, run

if TYPE_CHECKING:
    import threading

    from clusterkit.runtime._config.cluster_file import ClusterFile

logger = logging.getLogger(__name__)

#: Where the result store has it.
KEY: Final = "clusterkit:outbox"
#: Seconds for which it is kept: longer than a host takes to start a relay again.
KEPT: Final = 60
#: Seconds between two counts. Each reads the whole table.
_INTERVAL: Final = 10.0


@dataclass(frozen=True)
class Backlog:
    """What waits: the number of tasks, and for how many seconds the oldest does."""

    tasks: int
    oldest: float


def count(using: Any) -> Backlog:
    """Return what waits in the outbox of ``using``, a database as `database.run` takes it."""
    ((tasks, first),) = run(using, f"SELECT count(*), min(added_at) FROM {MESSAGES}")
    return Backlog(tasks, round(max(time.time() - first, 0.0), 1) if tasks else 0.0)


def tell(cluster: ClusterFile, using: Any, ended: threading.Event) -> None:
    """Keep the result store informed of what waits in the outbox of ``using``, until ``ended``."""
    store = store_client(cluster, retry_for=0)
    while not ended.is_set():
        try:
            store.set(KEY, json.dumps(asdict(count(using))), ex=KEPT)
        except Exception as error:  # noqa: BLE001 - of the database or the store: the status says that it is missing
            logger.warning("the status does not hear what waits in the outbox: %s", error)
        ended.wait(_INTERVAL)


def read(store: Any) -> Backlog | None:
    """Return what a relay told ``store``, a client of the result store; None when none did lately."""
    found = store.get(KEY)
    return Backlog(**json.loads(found)) if found else None
