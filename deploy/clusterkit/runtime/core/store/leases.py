"""A semaphore in the result store for each `concurrency_key` or `unique_key` value.

A running task holds a lease, which expires unless its worker renews it. A task that gets no lease is delayed
in the broker, and requests a lease again when it returns to a worker. The Lua scripts use these terms:

- ticket: the time of a task's first lease request.
- line: the delayed tasks, sorted by ticket. It determines their delays, but is not a strict start order.
- claim: the reservation of a lease for the oldest task in the line, so that this task does not starve.
- pace: the expected time between two task starts.

A unique task has a limit of 1. A successful run stores its result if another call was waiting at its start. A
call takes that result instead of a lease if the run started after the call's ticket, and thus after the call
was published.

Times are in milliseconds, on the result store's clock. The scripts remove members of sorted sets by score,
because the workers' Redis ACL may not allow ZREM.
"""

from __future__ import annotations

import random
import uuid
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from clusterkit.runtime.contract.store_keys import LEASES
from clusterkit.runtime.core.config.task_keys import Rules, digest
from clusterkit.runtime.core.store import call_identity, task_context
from clusterkit.runtime.util.watchdog import watchdog

#: Seconds until a lease expires: longer than the main process may hang before the watchdog restarts it.
LIFETIME: Final = max(watchdog.seconds, 40.0) + 5

_COMMON: Final = """
local STATE, LEASES, LINE, DUE, RESULT = unpack(KEYS)
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local TTL = 3600

local function remove(key, member)
  redis.call('ZADD', key, -1, member)
  redis.call('ZREMRANGEBYSCORE', key, -1, -1)
end
local function hold(token, lifetime)
  redis.call('ZADD', LEASES, now + lifetime, token)
  redis.call('EXPIRE', LEASES, TTL)
  redis.call('EXPIRE', STATE, TTL)
end
local function load() return cjson.decode(redis.call('GET', STATE) or '{}') end
local function save(state)
  redis.call('SET', STATE, cjson.encode(state), 'EX', TTL + (state.debounce_seconds or 0))
end
"""

_ACQUIRE: Final = """
local token, lifetime, task = ARGV[1], ARGV[2], ARGV[3]
local limit, since, jitter = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
local debounce, max_wait = tonumber(ARGV[7]), tonumber(ARGV[8]) -- only for a unique task
local state = load()
-- Tickets come from state.clock, which never goes back, even if the store's clock does.
state.offset = math.max(state.offset or 0, (state.clock or 0) - now)
state.clock = now + state.offset
local ticket = math.min(since or state.clock, state.clock)

local function leave()
  remove(LINE, task)
  remove(DUE, task)
  if state.claim and state.claim.task == task then state.claim = nil end
  save(state)
end

-- Milliseconds until the task may start, and until it must.
local early, deadline = 0, 0
if debounce then
  local result = ARGV[9] == '1' and (state.shared or 0) > ticket and redis.call('GET', RESULT)
  if result then
    leave()
    redis.call('EXPIRE', RESULT, TTL + state.debounce_seconds)
    return {ticket, 0, result}
  end
  state.debounce_seconds = math.ceil(debounce / 1000)
  if not since then state.called_before, state.called = state.called, state.clock end
  deadline = ticket + max_wait - state.clock
  early = math.min((state.called or ticket) + debounce - state.clock, deadline)
  -- A new call goes to the end of its queue once, so that workers see the queued duplicates before it runs.
  if not since then early = math.max(early, 1) end
end

-- How much later than planned this task has returned: the time that it spent in its queue.
local expected = tonumber(redis.call('ZMSCORE', DUE, task)[1]) or ticket
local late = math.min(math.max(now - expected, 0), 300000)
-- Forget tasks that were revoked or purged. One that is only late gets its place back with its ticket.
for _, gone in ipairs(redis.call('ZRANGE', DUE, 0, now - 60000, 'BYSCORE', 'LIMIT', 0, 100)) do
  remove(LINE, gone)
  remove(DUE, gone)
end
redis.call('ZREMRANGEBYSCORE', LEASES, 0, now)
if state.claim and state.claim.expires < now then state.claim = nil end

local claim = state.claim
local yields = claim and claim.task ~= task and claim.ticket <= ticket
local kept = redis.call('ZMSCORE', LEASES, 'kept:' .. task)[1]
if kept then remove(LEASES, 'kept:' .. task) end
local reserved = yields and not kept and claim.starts <= now and 1 or 0
if early <= 0 and redis.call('ZCOUNT', LEASES, 0, '+inf') + reserved < limit then
  -- Has another call come since the last success? The line does not tell: late and delayed calls leave it.
  local other = state.called == ticket and (state.called_before or -1) or state.called or math.huge
  state.granted = now
  state.run = {token = token, started = state.clock, awaited = other >= (state.succeeded or 0)}
  leave()
  hold(token, lifetime)
  return {ticket, 0}
end

redis.call('ZADD', LINE, ticket, task)
local ahead = redis.call('ZCOUNT', LINE, 0, ticket - 1)
if ahead == 0 and early <= 0 and not yields then
  -- Any task may take a free lease, until the oldest has been passed over for 5 s. Then its claim reserves a
  -- lease. That lease is idle while the task is in its queue, so a slow queue extends the 5 s.
  local starts = math.min(claim and claim.task == task and claim.starts or math.huge, now + 5000 + 10 * late)
  state.claim = {task = task, ticket = ticket, starts = starts, expires = now + 10000 + 2 * late}
end

-- The pace grows while no task starts. Its upper bound of 500 ms keeps tasks returning, in case the next ones
-- are much shorter.
if state.runtime then state.runtime = math.min(state.runtime, 500 * limit) end
local stalled = (now - (state.granted or now)) / (state.runtime and 20 or limit)
local pace = math.min(math.max(((state.runtime or 0) + 20) / limit, stalled), 500)
-- One run serves the whole line of a unique task, so its delays double instead.
local wait = debounce and state.clock - ticket or (ahead - limit) * pace
if deadline > 0 then wait = math.min(wait, deadline) end
-- The cap makes a long line return at about 20 tasks per second.
wait = math.min(wait, math.max(30000, 50 * redis.call('ZCOUNT', LINE, 0, '+inf'))) * jitter
-- Enough tasks must be about to return, even if the tasks ahead of this one no longer exist.
if ahead == 0 or redis.call('ZCOUNT', DUE, now + 1, now + 2000) < 1000 / pace then wait = 0 end
local seconds = math.max(math.floor(wait / 1000), math.ceil(early / 1000), 1)
redis.call('ZADD', DUE, now + 1000 * seconds, task)
redis.call('EXPIRE', LINE, TTL + seconds)
redis.call('EXPIRE', DUE, TTL + seconds)
save(state)
return {ticket, seconds}
"""

# A lease that a failover has lost is created again, because its task is still running.
_RENEW: Final = "hold(ARGV[1], ARGV[2])"

_KEEP: Final = "remove(LEASES, ARGV[1]) hold('kept:' .. ARGV[2], ARGV[3])"

_RELEASE: Final = """
remove(LEASES, ARGV[1])
local runtime = tonumber(ARGV[2])
if runtime then
  local state = load()
  state.runtime = 0.8 * (state.runtime or runtime) + 0.2 * runtime
  save(state)
end
"""

# If a failover has lost the run's start, it is unknown which calls came before it.
_SHARE: Final = """
local state = load()
if state.run and state.run.token == ARGV[1] then
  state.succeeded = state.run.started
  if state.run.awaited then
    state.shared = state.run.started
    redis.call('SET', RESULT, ARGV[2], 'EX', TTL + state.debounce_seconds)
  end
  save(state)
end
"""


@dataclass(frozen=True)
class Lease:
    """Permission for one task to run. At most ``limit`` leases with the same ``name`` are granted at once."""

    name: str
    limit: int
    token: str = field(default_factory=lambda: uuid.uuid4().hex)
    waits: tuple[float, ...] = ()
    """Only for a unique task: its ``debounce`` and ``debounce_max_wait`` in seconds, or zeros."""
    may_reuse: bool = True
    """Whether a unique task may get another run's result, instead of the lease."""

    @classmethod
    def of(cls, task: str, option: str, key: str, limit: int, waits: tuple[float, ...] = ()) -> Lease:
        """Return a lease (expiring lock), not yet acquired, for the calls of ``task`` that share ``key``.

        ``option`` is "unique" if ``key`` comes from the task's `unique_key`, or "limit" if it comes from
        `concurrency_key`. At most ``limit`` calls with that key run at once. ``waits`` is the task's
        `debounce` and `debounce_max_wait`.
        """
        return cls(f"{LEASES}{task}:{option}:{digest(key)}", limit, waits=waits)


def wanted(rules: Rules, request: Any) -> list[Lease]:
    """Return the leases that a worker's ``request`` needs, in the order in which it must acquire them."""
    task, args, kwargs = request.type, request.args, request.kwargs
    found = []
    if rules.is_unique:
        context = call_identity.of_message(request.message.headers, request.message.properties)
        lease = Lease.of(task, "unique", rules.identity(args, kwargs, context), 1, rules.waits)
        payload = request.message.payload
        links = payload if isinstance(payload, dict) else payload[2] or {}
        found.append(replace(lease, may_reuse=not task_context.needs_own_run(request.app, links)))
    if rules.concurrency_limit:
        key = rules.key(rules.concurrency_key or "", args, kwargs)
        found.append(Lease.of(task, "limit", key, rules.concurrency_limit))
    return found


class Answer(NamedTuple):
    """The reply to a task's request for a lease: run now, ask again later, or reuse another run's result."""

    since: float
    """The Unix time, on the store's clock, at which the task first requested a lease."""
    wait: int
    """The seconds until the task should request a lease again, or 0 if it has the lease or a `result`."""
    result: bytes | None = None
    """What another run has passed to `share`. The task must use it instead of running."""


def acquire(store: Any, lease: Lease, task_id: str, since: float | None) -> Answer:
    """Request ``lease`` (permission to run) for a task. The answer is to run, wait, or reuse a result.

    ``since`` is the time of the task's first request, from the previous `Answer`, or None if there was none.
    """
    jitter = random.uniform(0.7, 1)  # noqa: S311 - spreads the tasks that return
    ticket = "" if since is None else round(since * 1000)
    waits = [round(seconds * 1000) for seconds in lease.waits]
    unique = [*waits, int(lease.may_reuse)] if waits else []
    reply = _call(store, _ACQUIRE, lease, LIFETIME * 1000, task_id, lease.limit, ticket, jitter, *unique)
    return Answer(reply[0] / 1000, *reply[1:])


def share(store: Any, lease: Lease, result: bytes) -> None:
    """Store a task's ``result`` so that waiting calls with the same `unique_key` can reuse it.

    The task must hold ``lease``, the lock on that key. Only calls that were already waiting when the task
    started reuse the result; without such a call, it is not stored. The result expires after an hour plus the
    task's ``debounce`` time.
    """
    _call(store, _SHARE, lease, result)


def keep(store: Any, lease: Lease, task_id: str, seconds: float) -> None:
    """Keep the acquired ``lease`` for up to ``seconds``, until the task acquires it again in any worker."""
    _call(store, _KEEP, lease, task_id, round(seconds * 1000))


def update(store: Any, renew: Collection[Lease], release: Collection[tuple[Lease, float | None]]) -> None:
    """Renew and release leases in one round trip.

    ``release`` pairs each lease with its task's run time in seconds, or with None if the task did not run.
    """
    with store.pipeline(transaction=False) as commands:
        for lease in renew:
            _call(commands, _RENEW, lease, LIFETIME * 1000)
        for lease, seconds in release:
            _call(commands, _RELEASE, lease, "" if seconds is None else round(seconds * 1000))
        commands.execute()


def _call(store: Any, script: str, lease: Lease, *args: Any) -> Any:
    keys = [f"{lease.name}:{part}" for part in ("state", "leases", "line", "due", "result")]
    return store.eval(_COMMON + script, len(keys), *keys, lease.token, *args)
