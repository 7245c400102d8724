"""Prevents a dead-lettered task from being marked as failed twice, or after it has been resent.

When the broker dead-letters a message, clusterkit stores a failure as the task's result. But clusterkit can
learn of that event late, or more than once. This module therefore records in the result store which events
are "settled": the failure has been stored, or the message has been resent.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from celery import states
from celery.backends.base import KeyValueStoreBackend
from kombu.utils.encoding import bytes_to_str

from clusterkit.runtime.compat.results import publish_ids
from clusterkit.runtime.contract import store_keys, stored_results

if TYPE_CHECKING:
    import redis

#: Followed by `x_death.identity`. The worker's ACL allows this prefix.
PREFIX: Final = store_keys.SETTLED
#: Seconds until a record expires. No notification is later, if any worker host runs in that time.
KEEP: Final = 7 * 86_400
#: The result field that holds `Death.number`.
MARK: Final = "clusterkit-deaths"

#: Store the value ARGV[2] if the result is still ARGV[1] and the death ARGV[3] is not settled.
_STORE_OUTCOME: Final = """
if tonumber(redis.call('GET', KEYS[2]) or '0') >= tonumber(ARGV[3]) then return 1 end
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], ARGV[2])
if tonumber(ARGV[4]) > 0 then redis.call('EXPIRE', KEYS[1], ARGV[4]) end
return 2
"""
_CHANGED, _STORED = 0, 2
#: Settle the death ARGV[1], and delete the result if it is ARGV[3].
_REPLAYED: Final = """
redis.call('SET', KEYS[2], ARGV[1], 'EX', ARGV[2])
if ARGV[3] ~= '' and redis.call('GET', KEYS[1]) == ARGV[3] then return redis.call('DEL', KEYS[1]) end
return 0
"""


class Death(NamedTuple):
    """Identifies one occasion on which the broker moved a task's message to the dead-letter queue."""

    task_id: str
    identity: str
    """From `x_death.identity`. The task id is not enough, because callers may reuse it."""
    number: int
    """How often the message has been dead-lettered, including before replays."""


class Resent(NamedTuple):
    """A task whose message was resent, or a later step of that task's chain."""

    death: Death
    times: int
    """How often the resent message had been dead-lettered."""
    before: bytes | None = None
    """The task's stored result just before the resend."""


def is_settled(store: redis.Redis, death: Death) -> bool:
    """Return whether a dead-lettered message was handled: its failure was stored, or it was resent."""
    return int(store.get(PREFIX + death.identity) or 0) >= death.number


def settle(store: redis.Redis, death: Death) -> None:
    """Mark a dead-lettered message as handled, so that its task's failure is not stored a second time."""
    store.set(PREFIX + death.identity, death.number, ex=KEEP)


def store_outcome(store: redis.Redis, death: Death, value: Any, expires: int | None) -> bool:
    """Store ``value`` as the result of the task whose message was dead-lettered in the event ``death``.

    Nothing is written if the task already has a final result, or if the event is marked as handled. Return
    True if this call or an earlier one stored the task's current result for this event.
    """
    key, number = _key(death.task_id), death.number
    while True:
        stored: Any = store.get(key) or b""
        if stored and _is_final(stored, number) and not publish_ids.supersedes(decode(value), decode(stored)):
            return _death_number(stored) == number
        reply = store.eval(
            _STORE_OUTCOME, 2, key, PREFIX + death.identity, stored, value, number, expires or 0
        )
        if reply != _CHANGED:
            return bool(reply == _STORED)


def result(store: redis.Redis, task_id: str) -> bytes | None:
    """Return a task's stored result as raw bytes, or None."""
    stored: Any = store.get(_key(task_id))
    return stored  # type: ignore[no-any-return]


def has_succeeded(headers: dict[str, Any], value: bytes | None) -> bool:
    """Return whether the stored result ``value`` shows that the message with these ``headers`` succeeded."""
    return bool(value and publish_ids.succeeded(headers, decode(value)))


def results(store: redis.Redis, task_ids: Iterable[str]) -> list[bytes | None]:
    """Return the `result` of each task, in one round trip."""
    with store.pipeline(transaction=False) as pipe:
        for task_id in task_ids:
            result(pipe, task_id)
        return pipe.execute()


def replayed(store: redis.Redis, resent: Sequence[Resent]) -> None:
    """Record that dead-lettered messages were resent, and reset their tasks to PENDING.

    A resent task may already have failed again, and that new failure stays.
    """
    current = results(store, (each.death.task_id for each in resent))
    with store.pipeline(transaction=False) as pipe:
        for (death, times, before), stored in zip(resent, current, strict=True):
            is_stale = stored and (
                (stored == before and decode(stored).get("status") in states.EXCEPTION_STATES)
                or 0 < _death_number(stored) <= times
            )
            old = stored if stored and is_stale else b""
            pipe.eval(_REPLAYED, 2, _key(death.task_id), PREFIX + death.identity, death.number, KEEP, old)
        pipe.execute()


def _key(task_id: str) -> str:
    prefix: str = bytes_to_str(KeyValueStoreBackend.task_keyprefix)
    return prefix + task_id


def decode(value: bytes) -> dict[str, Any]:
    """Decode a stored result into Celery's result dict. For non-JSON data, return only status SUCCESS."""
    try:
        found: dict[str, Any] = stored_results.decode(value)
    except ValueError:
        return {"status": states.SUCCESS}
    return found


def _is_final(value: bytes, number: int) -> bool:
    return decode(value).get("status") in states.READY_STATES and not 0 < _death_number(value) < number


def _death_number(value: bytes) -> int:
    number = decode(value).get(MARK) if value else 0
    return number if isinstance(number, int) else 0
