"""Records the attempts of tasks, and their places in workflows, for `task_info` (docs/decisions/0037).

Results and events cannot lead from a chord's body to its members, and keep only the last attempt. A worker's
main process therefore buffers records and writes them in bulk. No task waits for that, and a lost record
affects only what is shown. A plain task that succeeds within `LONG` seconds is not recorded.

A hash `task:ID`, `group:ID` or `chord:ID` has the fields `before`, `after` and `group`, which name other
hashes. A task also has `name`, and a field `@TIME` per attempt. The sorted set `members:HASH` has task ids.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from celery import states
from celery.utils.log import get_logger

from clusterkit.runtime.contract.failure_record import without_arguments
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.contract.store_keys import HISTORY
from clusterkit.runtime.core.backoff import Backoff

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    import redis

logger = get_logger(__name__)

#: Seconds between writes, and seconds after which a running task is recorded.
INTERVAL, LONG = 0.5, 2.0
#: The limits: records in the store, attempts per task, steps shown on each side, characters of a text.
MAX_RECORDS, MAX_ATTEMPTS, MAX_STEPS, LONGEST = 100_000, 20, 10, 250
_LONGEST_DETAIL: Final = 2_000
#: A member's score is one of these plus its index. It only rises, because nodes write in any order.
SPAN: Final = 10**9
UNFINISHED, FAILED, SUCCEEDED = 0, SPAN, 2 * SPAN
DEAD: Final = "DEAD-LETTERED"
DEFERRED: Final = "DEFERRED"
FAILURES: Final = frozenset({states.FAILURE, states.REVOKED, DEAD})
#: Records per script call. The store serves other clients between calls.
_BATCH: Final = 500
_INDEX: Final = f"{HISTORY}index"
#: KEYS[1] lists a key each time that it grows, so that the oldest keys can be deleted. Members need no entry,
#: because each has a hash that is newer than the sorted set.
_WRITE: Final = f"""
for name, fields in pairs(cjson.decode(ARGV[1])) do
  local key, added, attempts = '{HISTORY}' .. name, 0, {{}}
  local is_new = redis.call('EXISTS', key) == 0
  for field, value in pairs(fields) do
    if type(value) == 'number' then redis.call('ZADD', key, 'GT', value, field)
    else added = added + redis.call('HSET', key, field, value) end
  end
  redis.call('EXPIRE', key, ARGV[2])
  if is_new or added > 0 then redis.call('RPUSH', KEYS[1], key) end
  for _, field in ipairs(added > 0 and not is_new and redis.call('HKEYS', key) or {{}}) do
    if field:sub(1, 1) == '@' then table.insert(attempts, field) end
  end
  table.sort(attempts)
  for i = 1, #attempts - {MAX_ATTEMPTS} do redis.call('HDEL', key, attempts[i]) end
end
for _ = ARGV[3] + 1, redis.call('LLEN', KEYS[1]) do redis.call('DEL', redis.call('LPOP', KEYS[1])) end
redis.call('EXPIRE', KEYS[1], ARGV[2])
"""

#: A list of (key, field, value). An integer value is a member's score.
Record = list[tuple[str, str, str | int]]
#: The records that are not yet written. During an outage of the store, the oldest are dropped.
pending: Final[deque[Record]] = deque(maxlen=50_000)
_backoff: Final = Backoff()


class Attempt:
    """One run of a task. ``request`` has the message's headers, its `delivery_info`, `chain` and `chord`.

    Create it before the task runs, because Celery and the task may change the chain.
    """

    def __init__(self, request: Mapping[str, Any], node: str, started: float | None) -> None:
        self._id, self._field = request["id"][:LONGEST], f"@{started or time.time():.6f}"
        self._fields: dict[str, Any] = {
            "started": started,
            "sent": request.get(SENT),
            "eta": str(request.get("eta") or ""),
            "queue": named(request.get("delivery_info") or {}),
            "node": node,
            "release": os.environ.get("CLUSTERKIT_RELEASE", ""),
        }
        options = {**request, "task_id": request["id"], "group_id": request.get("group")}
        self._links: Record = []
        with contextlib.suppress(Exception):  # a malformed signature fails when it is sent, not here
            _link(self._links, {"task": request.get("shadow") or request["task"], "options": options})

    def record(self, state: str, error: str = "", due: float | None = None, detail: str = "") -> Record:
        """Return the record of ``state``. ``due`` is the time of the next retry, in Unix seconds.

        ``detail`` explains a hard time limit or a dead process. Of a long stack, the end is kept.
        """
        if len(detail) > _LONGEST_DETAIL:
            detail = detail.partition("\n")[0] + "\n  ...\n" + detail[-_LONGEST_DETAIL:].partition("\n")[2]
        ended = None if state == states.STARTED else time.time()
        error = without_arguments(error)[:LONGEST] or self._fields.get("error", "")  # a requeue has none
        self._fields |= {"state": state, "ended": ended, "due": due, "error": error, "detail": detail}
        text = json.dumps({name: value for name, value in self._fields.items() if value})
        record: Record = [(f"task:{self._id}", self._field, text)]
        for key, field, value in self._links:
            # A failure also fails the later steps, which may be members of a group.
            rank = FAILED if state in FAILURES else 0
            if state == states.SUCCESS and field == self._id:
                rank = SUCCEEDED
            record.append((key, field, value + rank if isinstance(value, int) else value))
        return record


def _link(links: Record, signature: Mapping[str, Any]) -> None:
    """Add the task ``signature``, the steps after it, and the groups and chords that enclose them."""
    previous = ""
    for _, (kind, step) in zip(range(MAX_STEPS + 2), _steps(signature), strict=False):
        options = step["options"]
        if kind == "task":
            key = f"task:{options['task_id'][:LONGEST]}"
        else:  # Celery gives a group that is a chord's body the id of the chord's header
            name = options.get("group_id") or options["task_id"]
            key = f"{'chord' if kind == 'chord' or options.get('chord') else 'group'}:{name[:LONGEST]}"
        if kind == "member":
            index = min(max(int(options["group_index"]), 0), SPAN - 1)
            links += [(previous, "group", key), (f"members:{key}", _cut(options["task_id"]), index)]
        else:
            links += [(previous, "after", key), (key, "before", previous)] if previous else []
            size = kind != "task" and str(len(step["kwargs"]["tasks"]))
            links.append((key, "size", size) if size else (key, "name", _cut(step["task"])))
        previous = key


def _cut(text: str) -> str:
    """Shorten ``text``. Raise `TypeError` for a list or bytes, which would fail each write of its batch."""
    return "" + text[:LONGEST]


def _steps(signature: Mapping[str, Any]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the steps from ``signature`` on: "task", "group", "chord" or "member", and a signature."""
    kind, options, inner = signature.get("subtask_type"), signature["options"], signature.get("kwargs") or {}
    if kind == "chord":
        yield kind, inner["header"]
    if kind in {"chain", "chord"}:
        for part in inner["tasks"] if kind == "chain" else [inner["body"]]:
            yield from _steps(part)
    else:
        yield kind or "task", signature
    # A chord's body has the id of its header's group too, but no index.
    if not kind and options.get("group_id") and options.get("group_index") is not None:
        yield "member", signature
    for step in (*reversed(options.get("chain") or ()), *filter(None, [not kind and options.get("chord")])):
        yield from _steps(step)


def write(store: redis.Redis, records: list[Record], expires: int) -> None:
    """Store ``records`` for ``expires`` seconds, and delete the oldest beyond `MAX_RECORDS`."""
    keys: dict[str, dict[str, Any]] = {}
    for record in records:
        for key, field, value in record:
            fields = keys.setdefault(key, {})
            fields[field] = max(value, fields.get(field, 0)) if isinstance(value, int) else value
    text = json.dumps(keys, ensure_ascii=False).encode(errors="replace")  # Lua rejects lone surrogates
    store.eval(_WRITE, 1, _INDEX, text, expires, MAX_RECORDS)


def state_of(store: redis.Redis, task_id: str) -> str:
    """Return the state of a task's latest attempt, or "" if it has no record."""
    fields: Any = store.hgetall(f"{HISTORY}task:{task_id[:LONGEST]}")
    attempts = [field for field in fields if field.startswith(b"@")]
    return str(json.loads(fields[max(attempts)])["state"]) if attempts else ""


def recorded_ids(store: redis.Redis) -> list[str]:
    """Return the ids of the tasks in the last `MAX_RECORDS` records. Unlike a scan, Flower may do this."""
    keys: Any = store.lrange(_INDEX, 0, -1)
    prefix = f"{HISTORY}task:".encode()
    return [key.removeprefix(prefix).decode(errors="replace") for key in keys if key.startswith(prefix)]


def mark_resent(store: redis.Redis, task_id: str, sent: object) -> None:
    """Record that the failed message with the time of sending ``sent`` was published again.

    That time identifies the attempt, so the mark needs no clock and does not apply to a later failure.
    """
    script = "if redis.call('EXISTS', KEYS[1]) == 1 then redis.call('HSET', KEYS[1], 'resent', ARGV[1]) end"
    store.eval(script, 1, f"{HISTORY}task:{task_id[:LONGEST]}", str(sent))


def flush(store: redis.Redis, expires: int) -> None:
    """Write the `pending` records. After an error, log it and keep them for a later call."""
    for _ in range(0, len(pending) if _backoff.is_over() else 0, _BATCH):
        records: list[Record] = []
        try:
            while pending and len(records) < _BATCH:
                records.append(pending.popleft())
            write(store, records, expires)
        except Exception as error:  # noqa: BLE001 - must never affect tasks
            pending.extendleft(reversed(records))
            logger.warning(
                "cannot write task histories to the result store; retrying in %d s: %s",
                _backoff.start(),
                error,
            )
            return
        _backoff.reset()
