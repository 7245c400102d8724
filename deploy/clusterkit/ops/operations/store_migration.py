"""Moves what a result store knows of tasks to another one: results, counts of chords, revokes.

Values are read and written by their types. DUMP and MIGRATE would be shorter, but a server refuses what a
newer one dumped, and the two need not reach each other.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any, Final

from celery.backends.base import KeyValueStoreBackend

from clusterkit.runtime._store import rejections, revokes, settled
from clusterkit.runtime._store.connection import NotConfirmedError

if TYPE_CHECKING:
    from collections.abc import Callable

    import redis

_RESULT: Final = KeyValueStoreBackend.task_keyprefix
#: How the keys begin that are about tasks. Others are about the cluster itself: metrics, locks, rates.
_PREFIXES: Final = (
    _RESULT,
    KeyValueStoreBackend.group_keyprefix,
    revokes.KEY,
    rejections.PREFIX,
    settled.PREFIX,
)
#: Keys that are moved in one go.
_PART: Final = 200
#: Milliseconds for a replica to get them; less than a client waits for an answer.
_REPLICATED: Final = 4_000
#: What PTTL says of a key that is gone, and of one that never expires.
_GONE, _FOR_EVER = -2, -1


def move(old: redis.Redis, new: redis.Redis, report: Callable[[str], None], *, replicated: bool) -> int:
    """Move the keys, each with what is left of its time; return how many results of tasks were among them.

    A key is deleted when ``new`` has it, and a replica of that if it is ``replicated``: a stale count of a
    chord would be taken for the right one on the way back. A result that ``new`` has already stays.

    Raises:
        redis.exceptions.RedisError: a store does not answer, or is full.
    """
    results = 0
    for prefix in _PREFIXES:
        keys = old.scan_iter(f"{prefix}*", count=_PART)
        while part := list(itertools.islice(keys, _PART)):
            _copy(old, new, part, replicated=replicated)
            deleted: Any = old.delete(*part)
            results += deleted if prefix == _RESULT else 0
            report(f"{results} results moved")
    return results


def _copy(old: redis.Redis, new: redis.Redis, keys: list[bytes], *, replicated: bool) -> None:
    with old.pipeline(transaction=False) as reading, new.pipeline(transaction=False) as writing:
        for key in keys:
            reading.type(key)
        kinds = reading.execute()
        for key, kind in zip(keys, kinds, strict=True):
            _read(reading, key, kind)
            reading.pttl(key)
        found = reading.execute()
        for key, kind, value, milliseconds in zip(keys, kinds, found[::2], found[1::2], strict=True):
            if milliseconds != _GONE:
                _write(writing, key, kind, value, None if milliseconds == _FOR_EVER else max(milliseconds, 1))
        writing.execute()
    if replicated:
        wait_for_replica(new)


def wait_for_replica(store: redis.Redis) -> None:
    """Return when a replica has all that was written to ``store`` so far.

    Raises:
        NotConfirmedError: none has within seconds.
    """
    with store.pipeline(transaction=False) as commands:
        # WAIT is about the last write on its own connection; a second try may have had nothing to write.
        commands.set("clusterkit:moved", "", ex=60)
        commands.wait(1, _REPLICATED)
        if not commands.execute()[-1]:
            raise NotConfirmedError("no replica of the result store has confirmed a write")


def _read(commands: Any, key: bytes, kind: bytes) -> None:
    if kind == b"zset":
        commands.zrange(key, 0, -1, withscores=True)
    elif kind == b"set":
        commands.smembers(key)
    elif kind == b"list":
        commands.lrange(key, 0, -1)
    else:
        commands.get(key)


def _write(commands: Any, key: bytes, kind: bytes, value: Any, milliseconds: int | None) -> None:
    """Write a value so that doing it twice is the same as once."""
    if kind == b"zset":
        commands.zadd(key, dict(value), gt=True)
    elif kind == b"set":
        commands.sadd(key, *value)
    elif kind == b"list":
        commands.delete(key)
        commands.rpush(key, *value)
    else:
        commands.set(key, value, nx=True, px=milliseconds)
        return
    if milliseconds:
        commands.pexpire(key, milliseconds)
