"""Lists and runs periodic tasks, for `clusterkit schedule` and the Schedule page.

Only the scheduler has the app and its database. The active one describes its schedule in the result store,
and takes requests to run an entry from there (`scheduler.schedule_reporter`).
"""

from __future__ import annotations

import contextlib
import json
import time
import uuid
from datetime import UTC, datetime
from typing import Any, Final

from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.contract.schedule_keys import ANSWER, LOCK, REPORT, REQUESTS
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    WaitTimeoutError,
)
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.util.suggest import did_you_mean

#: Seconds to wait for a scheduler. It looks for requests every 5 s, and a standby takes over within 35 s.
TIMEOUT: Final = 45.0
_POLL_INTERVAL: Final = 0.2
#: Seconds after which a report is stale: the longest interval between reports, and the clocks' tolerance.
_STALE: Final = 150
#: Seconds after its due time by which a run must have succeeded. A frequent entry has more tries until then.
GRACE: Final = 900


def entries(store: Any) -> list[dict[str, Any]]:
    """Return the entries of the last report, however old it is."""
    return list(_parse(store.get(REPORT))["entries"])


def _parse(stored: bytes | None) -> Any:
    report = {"scheduler": "", "at": None, "notes": [], "entries": []} | json.loads(stored or "{}")
    for entry in report["entries"]:
        entry["missed"] = _is_missed(entry)
    return report


def _is_missed(entry: dict[str, Any]) -> bool:
    """Return whether no run of ``entry`` has succeeded in time. This needs no current report."""
    if not entry.get("due"):
        return False
    late = time.time() - datetime.fromisoformat(entry["due"]).timestamp()
    return bool(late > GRACE + entry["extra_seconds"])


def _is_stale(report: dict[str, Any]) -> bool:
    return time.time() - datetime.fromisoformat(report["at"]).timestamp() > _STALE


def read(store: Any) -> dict[str, Any]:
    """Return the active ``scheduler`` ("" if none), ``notes`` and ``entries`` (docs/reference/pages.md)."""
    stored, is_active = store.get(REPORT), store.exists(LOCK)
    report = _parse(stored)
    if not is_active:
        report["notes"].insert(0, "No scheduler is active, so no periodic task is sent.")
    elif not stored:
        report["notes"].insert(0, "The active scheduler has not reported its schedule yet.")
    if stored and (not is_active or _is_stale(report)):
        report["notes"].append(f"This list is from {relative(report['at'])}.")
    return {**report, "scheduler": report["scheduler"] if is_active else ""}


def run(store: Any, name: str, timeout: float = TIMEOUT) -> str:
    """Make the active scheduler send the entry ``name``, without moving its schedule. Return the task id.

    Raises:
        ClusterkitError: nothing was sent, or the message says that this is unknown.
    """
    from redis.exceptions import RedisError  # noqa: PLC0415 - `task search` needs only `relative`

    check = "check clusterkit status, and the scheduler's log"
    if not store.exists(LOCK):
        raise ClusterkitError(f"no scheduler is active, so {name!r} was not sent", next_step=check)
    key, ends = uuid.uuid4().hex, time.monotonic() + timeout
    request = json.dumps([key, name])
    effect = "may have been sent, or may still be"
    try:
        with store.pipeline(transaction=False) as pipe:
            # The expiry keeps the request of a killed caller from running hours later.
            pipe.sadd(REQUESTS, request).expire(REQUESTS, int(timeout) + 15).execute()
        while not (stored := store.get(ANSWER + key)) and time.monotonic() < ends:
            time.sleep(_POLL_INTERVAL)
    except RedisError as error:
        raise ClusterUnreachableError(
            f"the result store failed, and {name!r} {effect}: {error}", next_step=check
        ) from error
    finally:
        with contextlib.suppress(RedisError):
            if store.srem(REQUESTS, request):  # whoever removes the request owns it
                effect = "was not sent"
    if not stored:
        raise WaitTimeoutError(f"no scheduler answered in {timeout:g} s; {name!r} {effect}", next_step=check)
    answer = json.loads(stored)
    if "error" in answer:
        raise ClusterkitError(f"the scheduler could not send {name!r}: {answer['error']}", next_step=check)
    if "id" not in answer:
        hint = did_you_mean(
            name, [entry["name"] for entry in read(store)["entries"]], otherwise="Its entries"
        )
        raise BadInputError(
            f"the schedule has no entry {name!r}. {hint}", next_step="clusterkit schedule list"
        )
    return str(answer["id"])


def sent(name: str, task_id: str) -> Result:
    """Return the result of a `run` that has sent a task."""
    return Result(Outcome.DONE, f"Sent {name} as task {task_id}.")


def relative(moment: str) -> str:
    """Describe the ISO 8601 time ``moment`` as `in 5m` or `5m ago`."""
    seconds = round((datetime.fromisoformat(moment) - datetime.now(UTC)).total_seconds())
    return f"in {duration(seconds)}" if seconds > 0 else f"{duration(-seconds)} ago"
