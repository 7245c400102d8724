"""Stores a task's state unless a later attempt has stored its own, in one atomic step.

Celery sends a retry before it stores RETRY, so the retry can finish first. RETRY would then stay forever.

The attempts of one call are ordered by their publish times, which increase whatever the clocks say
(`publish_ids.publish_time`). Celery's count of retries is not enough, because task code can reset it.
Different calls with the same task id are not ordered, except that a success yields only to a newer call.
A call from the same parent task is not newer: a step that runs twice sends its next step twice.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any, Final

from clusterkit.runtime.compat.results import publish_ids
from clusterkit.runtime.contract.headers import FIRST_SENT, SENT
from clusterkit.runtime.core.store.replication import SMALL_VALUE, ReplicatedBackend

#: Result fields, omitted if 0: the earlier deliveries of the message, and how often the task was replaced.
_DELIVERY: Final = "clusterkit-delivery"
_NESTING: Final = "clusterkit-nesting"
#: Only compared, not stored: the SHA-1 digest of `parent_id`, which may have any length.
_PARENT: Final = "clusterkit-parent"
_COMPARED: Final = ("status", "retries", SENT, FIRST_SENT, _DELIVERY, _NESTING)

_KEPT, _STORED, _UNREADABLE = 0, 1, 2
#: Arguments: the value, its lifetime in seconds (0: unlimited), whether to publish it, and its `_compared`
#: fields. Then, for a stored value that is compressed or large: its SHA-1 digest and its `_compared` fields.
_SCRIPT: Final = f"""
local finished = {{SUCCESS = true, FAILURE = true, REVOKED = true}}
local function call(meta) return tonumber(meta['{FIRST_SENT}']) or tonumber(meta['{SENT}']) end
local function parent(meta)
  return meta['{_PARENT}'] or type(meta.parent_id) == 'string' and redis.sha1hex(meta.parent_id)
end

local function is_outdated(new, old)
  local function lead(field) return (tonumber(new[field]) or 0) - (tonumber(old[field]) or 0) end
  if old.status == 'SUCCESS' then
    local is_duplicate = parent(new) and parent(new) == parent(old)
    return is_duplicate or not (call(new) and call(old) and call(new) > call(old))
  end
  if not call(new) or call(new) ~= call(old) then
    -- The retry was replaced by another task, or the first message came from a producer without clusterkit.
    local is_overtaken = lead('{_NESTING}') < 0 or not call(new) and lead('retries') < 0
    return new.status == 'RETRY' and finished[old.status] and is_overtaken
  end
  if lead('{SENT}') ~= 0 then return lead('{SENT}') < 0 end
  return finished[old.status] and not finished[new.status] and lead('{_DELIVERY}') < 0
end

local stored = redis.call('GET', KEYS[1])
if stored then
  if ARGV[5] and redis.sha1hex(stored) == ARGV[5] then stored = ARGV[6] end
  if #stored > {SMALL_VALUE} then return {_UNREADABLE} end
  local is_json, old = pcall(cjson.decode, stored)
  if not is_json or type(old) ~= 'table' then return {_UNREADABLE} end
  if is_outdated(cjson.decode(ARGV[4]), old) then return {_KEPT} end
end
if ARGV[2] == '0' then redis.call('SET', KEYS[1], ARGV[1])
else redis.call('SET', KEYS[1], ARGV[1], 'EX', ARGV[2]) end
if ARGV[3] == '1' then redis.call('PUBLISH', KEYS[1], ARGV[1]) end
return {_STORED}
"""


def marks(request: Any) -> dict[str, int]:
    """Return the fields that `store` needs in the result of ``request``, besides `publish_ids.marks`."""
    fields = {
        _DELIVERY: publish_ids.earlier_deliveries(request),
        _NESTING: request.get("replaced_task_nesting"),
    }
    return {name: value for name, value in fields.items() if value}


def store(backend: ReplicatedBackend, key: bytes, value: Any, meta: dict[str, Any], expires: int) -> None:
    """Store and publish ``value``, the encoded ``meta``, for ``expires`` seconds (0: forever).

    Do nothing if ``key`` holds the state of a later attempt, or a success of the same or a later call.
    """
    # With replicas, publish after the confirmation, so that what a client has seen survives a failover.
    publishes = not backend.cluster.store_is_replicated
    data = value.encode() if isinstance(value, str) else value
    arguments = [b"1", key, data, b"%d" % expires, b"%d" % publishes, _compared(meta)]
    reply = len(data) <= SMALL_VALUE and backend.try_together([b"EVALSHA", _DIGEST, *arguments])
    outcome = int(reply[1:]) if reply else _evaluate(backend, arguments)
    while outcome == _UNREADABLE:
        stored: Any = backend.client.get(key)
        outcome = _evaluate(backend, [*arguments, _digest(stored or b""), _compared(backend.decode(stored))])
    if outcome == _STORED and not publishes:
        backend.client.publish(key, data)


def _evaluate(backend: ReplicatedBackend, arguments: list[bytes]) -> int:
    def evaluate(pipe: Any) -> None:
        pipe.execute_command("EVAL", _SCRIPT, *arguments)  # not EVALSHA: a new master lacks the script

    return int(backend.ensure(backend.replicated, (evaluate,)))


def _compared(meta: dict[str, Any] | None) -> bytes:
    fields: dict[str, Any] = {name: meta[name] for name in _COMPARED if meta and name in meta}
    if meta and isinstance(parent := meta.get("parent_id"), str):
        fields[_PARENT] = _digest(parent.encode(errors="replace")).decode()
    return json.dumps(fields, default=str).encode()


def _digest(value: bytes) -> bytes:
    return hashlib.sha1(value, usedforsecurity=False).hexdigest().encode()


_DIGEST: Final = _digest(_SCRIPT.encode())
