"""The state of one chord in the result store, and the atomic steps that change it.

A chord is *open* while it counts, *due* once its count is complete or it has a recorded error, and *closed*
once its body or its error callbacks are sent. The outcomes of a due chord never change. Celery's keys keep
their meaning, because nodes of two versions share a chord during a release.

An error that is not among the outcomes, such as a refused body, is recorded before the error callbacks run.
Only the first claim may record one: a later process cannot know whether the body was sent. A claim that is
released does not count. A claim lasts while its process lives. With a fixed lifetime, the reconciler would
send the body again for as long as the broker blocks the first publish.

A chord has no record until a header task has finished, and none at all in an app's own backend.
"""

from __future__ import annotations

import hashlib
from typing import Any, Final

from celery import uuid

from clusterkit.runtime.contract import chord_records
from clusterkit.runtime.core.store import task_context

#: The suffixes of a group's key: outcomes, added members, size, counted members, claim, and our own error.
SUFFIXES: Final = (".j", ".t", ".s", ".d", ".c", ".e")
#: The suffix of the set of the ids that `ADD` has added.
MEMBERS: Final = ".a"
#: Seconds for which a claim outlives its process. That is longer than a failover of the store takes.
CLAIM_EXPIRES: Final = 15
#: Starts a token that each delivery of one member has, so that a redelivery takes over its claim at once.
OWN_RUN: Final = "run:"
#: Seconds for which such a claim outlives its process. The broker notices a lost host within 90 s.
_OWN_RUN_EXPIRES: Final = 100
#: Seconds for which a due chord waits for a node, and an idle one for a busy cluster.
KEPT: Final = 7 * 86_400

_SHARED: Final = f"""
local outcomes, added, size, counted, claim, failure, saved, record, index = unpack(KEYS)
local group, is_ordered, token = ARGV[1], ARGV[2] == '1', ARGV[3]
local members = saved .. '{MEMBERS}'
local is_own_run = token:find('^{OWN_RUN}')
local claim_expires = is_own_run and {_OWN_RUN_EXPIRES} or {CLAIM_EXPIRES}
local function now() return tonumber(redis.call('TIME')[1]) end
local function expire(seconds, ...)
  for _, key in ipairs(tonumber(seconds) > 0 and {{...}} or {{}}) do redis.call('EXPIRE', key, seconds) end
end
local function keep(seconds)
  expire(seconds, outcomes, added, members, size, counted, failure, saved, record)
end
local function missing()
  local more, total, reason = unpack(redis.call('MGET', added, size, failure))
  if reason then return 0 elseif not total then return math.huge end
  local finished = is_ordered and redis.call('ZCOUNT', outcomes, '-inf', '+inf')
  return total + (more or 0) - (finished or redis.call('LLEN', outcomes))
end
local function fail(reason)
  redis.call('SET', failure, reason, 'EX', {KEPT})
  redis.call('DEL', size)
end
local function take(is_first)
  is_first = redis.call('DEL', record .. ':released') == 1 or is_first
  redis.call('SET', claim, is_first and token or token .. '+', 'EX', claim_expires)
end
local function forget()
  redis.call('ZREM', index, group)
  redis.call('DEL', record)
end
"""
#: The replies of `COUNT`. After `NEEDS_RECORD`, nothing is written: repeat the call with the record.
NEEDS_RECORD, COUNTED, REPEATED, CLAIMED = range(4)
#: Stores a result, counts its task once, and claims a due chord. Only the first claim is the plain token.
#: With an empty record, the caller cannot send the body, so the last member gets `NEEDS_RECORD`.
#: An open chord becomes idle after its lifetime. Its keys last longer, to prove that it is still open.
COUNT: Final = f"""{_SHARED}
local member, score, outcome, result, result_expires, publishes = unpack(ARGV, 4)
local expires, text = unpack(ARGV, 10)
local holder, left = redis.call('GET', claim), missing()
local is_new = holder ~= 'done' and left > 0 and outcome ~= ''
is_new = is_new and redis.call('SISMEMBER', counted, member) == 0
local is_handed_over = text == ''
if is_handed_over then
  if is_new and left == 1 then return {NEEDS_RECORD} end
  text = nil
elseif not text and not (is_new and left > 1 and redis.call('EXISTS', record) == 1) then
  return {NEEDS_RECORD}
end
if KEYS[10] then
  redis.call('SET', KEYS[10], result)
  expire(result_expires, KEYS[10])
  if publishes == '1' then redis.call('PUBLISH', KEYS[10], result) end
end
if holder == 'done' or (outcome == '' and left > 0) then return {COUNTED} end
if is_handed_over and not is_new then return {COUNTED} end
if is_new then
  if is_ordered then redis.call('ZADD', outcomes, score, outcome)
  else redis.call('RPUSH', outcomes, outcome) end
  redis.call('SADD', counted, member)
end
if text and (is_new or not (redis.call('GET', record) or ''):find('"{task_context.FIELD}"', 1, true)) then
  redis.call('SET', record, text)
end
if left > 1 or missing() > 0 then
  if expires ~= '0' then keep(expires + {KEPT}) end
  redis.call('ZADD', index, expires == '0' and '+inf' or now() + expires, group)
  return is_new and {COUNTED} or {REPEATED}
end
if expires ~= '0' then keep(math.max(expires, {KEPT})) end
redis.call('ZADD', index, 'LT', now(), group)
if not holder or (is_own_run and holder == token) then take(is_new) end
return (not holder or holder == token or holder == token .. '+') and {CLAIMED} or {COUNTED}
"""
COUNT_DIGEST: Final = hashlib.sha1(COUNT.encode(), usedforsecurity=False).hexdigest().encode()
#: Adds a member to a chord that is not closed, once for each id.
ADD: Final = f"""{_SHARED}
if redis.call('GET', claim) == 'done' or redis.call('SADD', members, ARGV[4]) == 0 then return end
redis.call('INCRBY', added, 1)
if ARGV[5] ~= '0' then expire(ARGV[5] + {KEPT}, added, members) end
"""
#: Replaces one outcome of an open chord with another.
REPLACE: Final = f"""{_SHARED}
local earlier, later, score = unpack(ARGV, 4)
if missing() <= 0 then return end
if is_ordered then
  if redis.call('ZREM', outcomes, earlier) == 1 then redis.call('ZADD', outcomes, score, later) end
elseif redis.call('LREM', outcomes, 1, earlier) == 1 then redis.call('RPUSH', outcomes, later) end
"""
#: Extends a claim, or takes it again if it has expired or was released.
RENEW: Final = f"""{_SHARED}
local holder = redis.call('GET', claim)
if holder == token or holder == token .. '+' then expire(claim_expires, claim)
elseif not holder and missing() <= 0 then take(false) end
"""
#: Gives up a claim under which nothing was sent.
RELEASE: Final = f"""{_SHARED}
local holder = redis.call('GET', claim)
if holder ~= token and holder ~= token .. '+' then return end
redis.call('DEL', claim)
if holder == token then redis.call('SET', record .. ':released', '', 'EX', {KEPT}) end
"""
#: Records an error and returns 1, unless another process has claimed the chord and may have sent the body.
FAIL: Final = f"""{_SHARED}
if redis.call('GET', claim) ~= token then return 0 end
fail(ARGV[4])
return 1
"""
#: Closes a chord, unless it has another claim or has started again. A failed one keeps its outcomes.
CLOSE: Final = f"""{_SHARED}
local has_failed, expires, saved_expires, done_expires = unpack(ARGV, 4)
local holder = redis.call('GET', claim) or token
if holder ~= token and holder ~= token .. '+' then return end
forget()
if missing() > 0 then return end
redis.call('DEL', size, failure, members, unpack(has_failed == '1' and {{}} or {{outcomes, added, counted}}))
expire(expires, outcomes, added, counted)
expire(saved_expires, saved)
redis.call('SET', claim, 'done', 'EX', done_expires)
"""
#: The replies of `RECONCILE`: do nothing, ask a worker to finish the chord, or repeat with an activity.
LEAVE, ASK, IDLE = range(3)
#: Seconds between two checks of an idle chord whose tasks may still run.
_RECHECK: Final = 60
#: The next request is ARGV[5] seconds later. ARGV[6] is the `worker.reconciler.Activity` of the cluster.
#: Without a size or a count, Celery's own code has closed the chord, or it has expired or started again.
RECONCILE: Final = f"""{_SHARED}
local since = redis.call('ZMSCORE', index, group)[1]
if not since or tonumber(since) > now() then return {LEAVE} end
local holder, left = redis.call('GET', claim), missing()
if holder == 'done' or left == math.huge or redis.call('EXISTS', counted, record) < 2 then
  forget()
  return {LEAVE}
end
if holder then return {LEAVE} end
if left > 0 and ARGV[6] == '' then return {IDLE} end
if left > 0 and ARGV[6] ~= 'quiet' then
  local waiting = record .. ':idle:' .. left
  local began = ARGV[6] == 'busy' and tonumber(redis.call('GET', waiting)) or now()
  if now() - began < {KEPT} then
    redis.call('SET', waiting, began, 'EX', 3600)
    keep({KEPT})
    redis.call('ZADD', index, now() + {_RECHECK}, group)
    return {LEAVE}
  end
end
if not redis.call('SET', record .. ':asked', '', 'NX', 'EX', ARGV[5]) then return {LEAVE} end
if left > 0 then
  fail(left .. ARGV[4])
  keep({KEPT})
end
return {ASK}
"""


class ChordState:
    """The keys of the chord whose header has ``group_id``, and a token with which to claim the chord."""

    def __init__(self, backend: Any, group_id: str, *, is_ordered: bool) -> None:
        self._backend, self.group_id, self.is_ordered, self.token = backend, group_id, is_ordered, uuid()
        saved = backend.get_key_for_group(group_id)
        self._keys = [*(saved + suffix.encode() for suffix in SUFFIXES), saved]
        self._keys += [chord_records.key(group_id), chord_records.INDEX]

    def arguments(self, *values: Any, more_keys: tuple[bytes, ...] = ()) -> tuple[Any, ...]:
        """Return what follows the script in an EVAL command."""
        keys = (*self._keys, *more_keys)
        return len(keys), *keys, self.group_id, int(self.is_ordered), self.token, *values

    def run(self, script: str, *values: Any, more_keys: tuple[bytes, ...] = ()) -> Any:
        """Run ``script``, wait for a replica, and return the reply. Each script is safe to repeat."""
        # EVAL, not EVALSHA: a new master does not have the script yet.
        arguments = self.arguments(*values, more_keys=more_keys)
        return self._backend.ensure(self._backend.replicated, (lambda pipe: pipe.eval(script, *arguments),))

    def read(self, position: Any = None) -> tuple[list[bytes], bytes | None, bytes | None]:
        """Return the encoded outcomes, the claim and the recorded error. ``position`` may narrow them."""
        with self._backend.client.pipeline() as pipe:
            if self.is_ordered and position is not None:
                pipe.zrange(self._keys[0], position, position, byscore=True)
            else:
                (pipe.zrange if self.is_ordered else pipe.lrange)(self._keys[0], 0, -1)
            outcomes, (claim, error) = pipe.mget(self._keys[4:6]).execute()
        return outcomes, claim, error


def due(store: Any, seconds: float = 0) -> list[tuple[str, chord_records.Record | None, float]]:
    """Return the group id, record (None if expired) and age of each chord that is due for ``seconds``."""
    if not store.zrange(chord_records.INDEX, 0, 0):
        return []
    now = store.time()[0]
    chords = dict(store.zrange(chord_records.INDEX, "-inf", now - seconds, byscore=True, withscores=True))
    ids = [name.decode() if isinstance(name, bytes) else name for name in chords]
    records = store.mget([chord_records.key(group_id) for group_id in ids]) if ids else []
    return [
        (group_id, chord_records.Record.parse(stored) if stored else None, now - since)
        for group_id, stored, since in zip(ids, records, chords.values(), strict=True)
    ]
