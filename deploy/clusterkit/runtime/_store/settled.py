"""Which deaths of a task's message are settled: told to its callers, or taken back by a replay.

A message may die, be replayed and die again, and the notice of a death may come late or twice. So the result
store keeps a record of each death, and each change of a result goes by it in one step (docs/decisions/0024).
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from celery import states
from celery.backends.base import KeyValueStoreBackend, decompress_payload
from kombu.utils.encoding import bytes_to_str

from clusterkit.runtime._config import publish_ids

if TYPE_CHECKING:
    import redis

#: Followed by `deaths.identity`; the worker's rights at the store allow it.
PREFIX: Final = "clusterkit:executions:deaths:"
#: Seconds it is kept: no notice comes later, as long as a worker host is up now and then.
KEEP: Final = 7 * 86_400
#: In a result that comes of a death: which one it was.
MARK: Final = "clusterkit-deaths"

#: Store the value ARGV[2] if the result is still ARGV[1] and the death ARGV[3] is not settled.
_END: Final = """
if tonumber(redis.call('GET', KEYS[2]) or '0') >= tonumber(ARGV[3]) then return 1 end
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], ARGV[2])
if tonumber(ARGV[4]) > 0 then redis.call('EXPIRE', KEYS[1], ARGV[4]) end
return 2
"""
_CHANGED, _STORED = 0, 2
#: Settle the death ARGV[1], and forget the result if it is ARGV[3].
_REPLAYED: Final = """
redis.call('SET', KEYS[2], ARGV[1], 'EX', ARGV[2])
if ARGV[3] ~= '' and redis.call('GET', KEYS[1]) == ARGV[3] then return redis.call('DEL', KEYS[1]) end
return 0
"""


class Death(NamedTuple):
    """One death of a task's message."""

    task_id: str
    identity: str
    """From `deaths.identity`: the task id alone may have been used, and have died, before."""
    number: int
    """How often the message has died, replays included."""


def is_settled(store: redis.Redis, death: Death) -> bool:
    """Return whether ``death`` was reported to the caller, or replayed."""
    return int(store.get(PREFIX + death.identity) or 0) >= death.number


def settle(store: redis.Redis, death: Death) -> None:
    """Record that ``death`` is settled."""
    store.set(PREFIX + death.identity, death.number, ex=KEEP)


def end(store: redis.Redis, death: Death, value: Any, expires: int | None) -> bool:
    """Store the result ``value`` for ``death``; return False if the same call had ended otherwise."""
    key, number = _key(death.task_id), death.number
    while True:
        found: Any = store.get(key) or b""
        if found and _has_ended(found, number) and not publish_ids.supersedes(_meta(value), _meta(found)):
            return _died(found) == number
        answer = store.eval(_END, 2, key, PREFIX + death.identity, found, value, number, expires or 0)
        if answer != _CHANGED:
            return bool(answer == _STORED)


def result(store: redis.Redis, task_id: str) -> bytes | None:
    """Return the result of a task as it is stored."""
    found: Any = store.get(_key(task_id))
    return found  # type: ignore[no-any-return]


def replayed(store: redis.Redis, death: Death, before: bytes | None = None) -> None:
    """Settle a death that a replay took back, after it; the task has no result until it ends again.

    ``before`` is the result that it had before, should that be none of a death: it may have raised.
    """
    found = result(store, death.task_id) or b""
    of_old = _died(found) or (found == before and _meta(found).get("status") in states.EXCEPTION_STATES)
    old = found if found and of_old else b""
    store.eval(_REPLAYED, 2, _key(death.task_id), PREFIX + death.identity, death.number, KEEP, old)


def _key(task_id: str) -> str:
    prefix: str = bytes_to_str(KeyValueStoreBackend.task_keyprefix)
    return prefix + task_id


def _meta(value: bytes) -> dict[str, Any]:
    """Return a stored result; one that an app's own settings wrote in another way counts as a success."""
    try:
        found: dict[str, Any] = json.loads(decompress_payload(value))
    except ValueError:
        return {"status": states.SUCCESS}
    return found


def _has_ended(value: bytes, number: int) -> bool:
    """Whether the result says that the task has ended, and not by an earlier death than ``number``."""
    return _meta(value).get("status") in states.READY_STATES and not 0 < _died(value) < number


def _died(value: bytes) -> int:
    """Return by which of its deaths the task has ended; 0 if by none."""
    number = _meta(value).get(MARK) if value else 0
    return number if isinstance(number, int) else 0
