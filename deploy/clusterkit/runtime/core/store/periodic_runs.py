"""The starts and outcomes of a schedule entry's latest runs, which workers record for the scheduler.

A periodic task often ignores its result, and the scheduler cannot read a monitor's history. Each entry has
one short list. No task waits for a write. The scheduler copies the last success into its report, so the
list may expire between two runs.
"""

from __future__ import annotations

import json
import time
from collections import deque
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from celery.utils.log import get_logger

from clusterkit.runtime.contract.attempts import FINAL, State
from clusterkit.runtime.contract.headers import ENTRY
from clusterkit.runtime.contract.store_keys import RUNS
from clusterkit.runtime.core.backoff import Backoff

if TYPE_CHECKING:
    from collections.abc import Mapping

    import redis

logger = get_logger(__name__)

#: The records kept of an entry, two for each run, and the seconds until the list of a removed entry expires.
_KEPT, _EXPIRY = 40, 40 * 86_400


class Run(NamedTuple):
    """The start or the end of a run. ``at`` is a Unix time on the worker's clock."""

    task_id: str
    state: str
    at: float
    time_limit: float = 0


#: The runs that are not yet written, with their keys. During an outage, the oldest are dropped.
pending: Final[deque[tuple[str, Run]]] = deque(maxlen=1_000)
_backoff: Final = Backoff()


def note(headers: Mapping[str, Any], state: State, time_limit: float | None = None) -> None:
    """Add ``state`` to `pending`, if the scheduler sent the message and this starts or ends its run."""
    if headers.get(ENTRY) and (state in FINAL or state in {State.STARTED, State.REPLACED}):
        run = Run(headers.get("id", ""), state, time.time(), time_limit or 0)
        pending.append((RUNS + headers[ENTRY], run))


def flush(store: redis.Redis, time_limit: float | None = None) -> None:
    """Write the `pending` runs, with the node's ``time_limit`` as a default. Log an error, and keep them."""
    if not (pending and _backoff.is_over()):
        return
    runs = []
    try:
        with store.pipeline(transaction=False) as commands:
            while pending:
                runs.append(pending.popleft())
                key, run = runs[-1]
                commands.rpush(key, json.dumps(run._replace(time_limit=run.time_limit or time_limit or 0)))
                commands.ltrim(key, -_KEPT, -1)
                commands.expire(key, _EXPIRY)
            commands.execute()
        _backoff.reset()
    except Exception as error:  # noqa: BLE001 - must never affect tasks
        pending.extendleft(reversed(runs))
        logger.warning(
            "cannot record the outcomes of periodic tasks; retrying in %d s: %s", _backoff.start(), error
        )


def read(store: redis.Redis, entry: str) -> list[Run]:
    """Return the latest records of ``entry``, oldest first. A retried or replayed task has several."""
    values: Any = store.lrange(RUNS + entry, 0, -1)
    return [Run(*json.loads(value)[: len(Run._fields)]) for value in values]
