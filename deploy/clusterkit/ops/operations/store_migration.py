"""Move task results, chord counters and revoked task ids from one result store to another.

Each value is read and written with the commands for its Redis type. DUMP and MIGRATE are unsuitable: a server
rejects dumps from a newer version, and the two servers may be unable to reach each other.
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
#: Prefixes of the keys about tasks. Other keys (metrics, locks, rate limits) belong to the cluster.
_PREFIXES: Final = (
    _RESULT,
    KeyValueStoreBackend.group_keyprefix,
    revokes.KEY,
    rejections.PREFIX,
    settled.PREFIX,
)
_BATCH_SIZE: Final = 200
#: Milliseconds to wait for a replica. Must be less than the client's socket timeout.
_REPLICA_TIMEOUT_MS: Final = 4_000
#: PTTL replies for a missing key and for a key without expiry.
_MISSING, _NO_EXPIRY = -2, -1


def move(old: redis.Redis, new: redis.Redis, report: Callable[[str], None], *, replicated: bool) -> int:
    """Move all task-related keys with their remaining TTLs, and return the number of results moved.

    Each key is deleted from ``old`` only after ``new`` has stored the key. With ``replicated``, a replica of
    ``new`` must have the key too. Results that already exist in ``new`` are not overwritten.

    Raises:
        redis.exceptions.RedisError: a store is unreachable or full.
    """
    results = 0
    for prefix in _PREFIXES:
        keys = old.scan_iter(f"{prefix}*", count=_BATCH_SIZE)
        while batch := list(itertools.islice(keys, _BATCH_SIZE)):
            _copy(old, new, batch, replicated=replicated)
            deleted: Any = old.delete(*batch)  # a stale chord counter would corrupt a move back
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
            if milliseconds != _MISSING:
                _write(
                    writing, key, kind, value, None if milliseconds == _NO_EXPIRY else max(milliseconds, 1)
                )
        writing.execute()
    if replicated:
        wait_for_replica(new)


def wait_for_replica(store: redis.Redis) -> None:
    """Wait until a replica has all writes made to ``store`` so far.

    Raises:
        NotConfirmedError: no replica confirmed the writes within 4 seconds.
    """
    with store.pipeline(transaction=False) as pipeline:
        # WAIT covers only writes on its own connection, and a retry may have had nothing to write.
        pipeline.set("clusterkit:moved", "", ex=60)
        pipeline.wait(1, _REPLICA_TIMEOUT_MS)
        if not pipeline.execute()[-1]:
            raise NotConfirmedError(
                "no replica of the result store confirmed the latest write"
                f" within {_REPLICA_TIMEOUT_MS / 1000:g} s; check whether the replicas are down or lagging"
            )


def _read(pipeline: Any, key: bytes, kind: bytes) -> None:
    if kind == b"zset":
        pipeline.zrange(key, 0, -1, withscores=True)
    elif kind == b"set":
        pipeline.smembers(key)
    elif kind == b"list":
        pipeline.lrange(key, 0, -1)
    else:
        pipeline.get(key)


def _write(pipeline: Any, key: bytes, kind: bytes, value: Any, milliseconds: int | None) -> None:
    if kind == b"zset":
        pipeline.zadd(key, dict(value), gt=True)
    elif kind == b"set":
        pipeline.sadd(key, *value)
    elif kind == b"list":
        pipeline.delete(key)
        pipeline.rpush(key, *value)
    else:
        pipeline.set(key, value, nx=True, px=milliseconds)
        return
    if milliseconds:
        pipeline.pexpire(key, milliseconds)
