"""Copy task results, chord counters, jobs and revoked task ids from one result store to another.

Each value is read and written with the commands for its Redis type. DUMP and MIGRATE are unsuitable: a server
rejects dumps from a newer version, and the two servers may be unable to reach each other.
"""

import contextlib
import itertools
import re
from typing import Any, Final, NamedTuple
lazy from collections.abc import Callable, Iterator

from celery import states
from celery.backends.base import KeyValueStoreBackend
lazy import redis

from clusterkit.ops.queues import sources
from clusterkit.ops.queues.server_url import ServerUrl
from clusterkit.runtime.contract import stored_results
from clusterkit.runtime.contract.store_keys import FATES, SCHEDULE
from clusterkit.runtime.core.store.replication import wait_for_replicas
from clusterkit.runtime.monitor.queues.dead_message import readable

_RESULT: Final = KeyValueStoreBackend.task_keyprefix
_GROUP: Final = KeyValueStoreBackend.group_keyprefix
#: The common prefix of those two.
_CELERY: Final = "celery-task"
#: Prefixes of the keys about tasks. The schedule moves earlier, entry by entry.
_PREFIXES: Final = (_CELERY, *(name for name, fate in FATES.items() if fate.moves and name != SCHEDULE))
_BATCH_SIZE: Final = 200
#: The number of group ids that a message lists.
_SHOWN: Final = 5
#: PTTL replies for a missing key and for a key without expiry.
_MISSING, _NO_EXPIRY = -2, -1
#: Roughly the bytes that a server needs for a key with an expiry, besides its name and value.
_KEY_OVERHEAD: Final = 100
#: Appends the values that a list lacks, and returns their number. The list has a chord's unordered outcomes.
_EXTEND: Final = """
local has, added = {}, 0
for _, value in ipairs(redis.call('LRANGE', KEYS[1], 0, -1)) do has[value] = true end
for _, value in ipairs(ARGV) do
  if not has[value] then redis.call('RPUSH', KEYS[1], value); added = added + 1 end
end
return added
"""


class _Entry(NamedTuple):
    key: bytes
    kind: bytes
    value: Any
    milliseconds: int | None


def _fetch(store: redis.Redis, keys: list[bytes]) -> list[_Entry]:
    with store.pipeline(transaction=False) as reading:
        for key in keys:
            reading.type(key)
        kinds = {key: kind for key, kind in zip(keys, reading.execute(), strict=True) if kind != b"none"}
        for key, kind in kinds.items():
            _read(reading, key, kind)
            reading.pttl(key)
        replies = reading.execute()
    return [
        _Entry(key, kinds[key], value, None if left == _NO_EXPIRY else max(left, 1))
        for key, value, left in zip(kinds, replies[::2], replies[1::2], strict=True)
        if left != _MISSING and value not in (None, [], set())
    ]


def _merge(store: redis.Redis, entries: list[_Entry], *, replicas: int) -> set[bytes]:
    """Add what ``store`` lacks of ``entries``, and return the keys that changed."""
    first_reply = {}
    with store.pipeline(transaction=False) as writing:
        for entry in entries:
            first_reply[entry.key] = len(writing)
            _write(writing, *entry)
        replies = writing.execute()
    if entries:
        wait_for_replicas(store, replicas)
    return {key for key, position in first_reply.items() if replies[position]}


class Copier:
    """Copies the keys about tasks, with their remaining TTLs. Nothing in ``new`` is overwritten.

    ``old`` is the URL of a stock Celery backend, which stays unchanged, or a client of another cluster's
    store. A cluster's key is deleted once ``new`` and this many of its ``replicas`` have stored it: a
    stale chord counter would corrupt an import in the other direction.

    If ``new`` is None, the keys are only counted. For a stock backend, ``size`` estimates their memory in
    bytes, and ``revoked`` lists the ids of the tasks in the state REVOKED.
    """

    def __init__(self, old: ServerUrl | redis.Redis, new: Any, *, replicas: int) -> None:
        self._url = old if isinstance(old, ServerUrl) else None
        self._old: Any = self._url.redis() if self._url else old
        self._new, self._replicas = new, replicas
        prefix = self._url.options.get("global_keyprefix", "") if self._url else ""
        self._prefix = prefix if prefix[-1:] in ":_-." else f"{prefix}_"  # Celery's rule
        #: A key that was copied is not copied again: the cluster may have deleted it since.
        self._done: set[bytes] = set()
        #: Sets and lists, which grow if an old worker is still running -> their length when last copied.
        self._lengths: dict[bytes, int] = {}
        #: The number of keys that are not JSON, and the ids of the groups among them.
        self.unreadable, self._unreadable_groups = 0, set[str]()
        #: The ids of the open chords.
        self.sized: set[str] = set()
        self._stranded: list[str] = []
        self.results = self.chords = self.size = 0
        self.revoked: list[str] = []

    def copy(
        self,
        report: Callable[[str], None] | None = None,
        *,
        groups_only: bool = False,
        everything: bool = False,
    ) -> None:
        """Copy the keys that are new since the last call. With ``groups_only``, skip the tasks' results.

        States such as STARTED are copied only with ``everything``, which is for the last call. Copied
        earlier, they would hide an outcome that the old backend receives later.

        Raises:
            ClusterUnreachableError: a request to the old backend failed.
            redis.exceptions.RedisError: ``new`` is unreachable or full.
        """
        start = len(self._prefix.encode())
        grown: dict[bytes, _Entry] = {}
        prefixes = [_GROUP] if groups_only else [_CELERY] if self._url else _PREFIXES
        scans = (
            self._old.scan_iter(sources.glob(self._prefix + prefix), sources.SCAN_COUNT)
            for prefix in prefixes
        )
        keys = (key for scan in scans for key in scan if key[start:] not in self._done)
        while True:
            with self._url.errors() if self._url else contextlib.nullcontext():
                if not (batch := list(itertools.islice(keys, _BATCH_SIZE))):
                    break
                found = [entry._replace(key=entry.key[start:]) for entry in _fetch(self._old, batch)]
            entries = [
                entry for entry in found if not self._url or self._accept(entry, everything=everything)
            ]
            if self._new is not None:
                changed = _merge(self._new, entries, replicas=self._replicas)
                grown |= {
                    entry.key[:-2]: entry
                    for entry in entries
                    if entry.key in changed and entry.key[-2:] == b".j"
                }
                if not self._url:
                    self._old.delete(*batch)
            self.results += sum(entry.key.startswith(_RESULT.encode()) for entry in entries)
            self.chords += sum(
                entry.key.startswith(_GROUP.encode()) and entry.key[-2:] == b".s" for entry in entries
            )
            if report:
                report(f"{self.results:,} results copied")
        self._stranded += [
            key.decode().removeprefix(_GROUP) for key in grown if self._is_stranded(grown[key])
        ]

    def _accept(self, entry: _Entry, *, everything: bool) -> bool:
        key, kind, value, _ = entry
        is_result, suffix = key.startswith(_RESULT.encode()), key[-2:]
        if not (is_result or key.startswith(_GROUP.encode())) or kind == b"hash":
            return False
        values = [value] if kind == b"string" else [entry[0] if kind == b"zset" else entry for entry in value]
        if self._lengths.get(key) == len(values):
            return False
        try:
            decoded = (
                []
                if not is_result and suffix in {b".c", b".d"}
                else [stored_results.decode(stored) for stored in values]
            )
            state = decoded[0]["status"] if is_result else ""
        except ValueError, TypeError, KeyError:  # the cluster's backend could not read it either
            self._done.add(key)
            self.unreadable += 1
            self._unreadable_groups.update([] if is_result else [_group_id(key)])
            return False
        if is_result and not everything and state not in states.READY_STATES:
            return False
        if kind == b"string":
            self._done.add(key)
        else:
            self._lengths[key] = len(values)
        if not is_result and suffix == b".s":
            self.sized.add(_group_id(key))
        if state == states.REVOKED:
            self.revoked.append(key.decode().removeprefix(_RESULT))
        self.size += _KEY_OVERHEAD + len(key) + sum(map(len, values))
        return True

    def _is_stranded(self, outcomes: _Entry) -> bool:
        """Return whether copying completed a chord. Only a worker can send the chord's body."""
        with self._new.pipeline() as reading:
            (reading.zcard if outcomes.kind == b"zset" else reading.llen)(outcomes.key)
            reading.mget([outcomes.key[:-2] + suffix for suffix in (b".s", b".t", b".c")])
            count, (size, added, claim) = reading.execute()
        return bool(size and not claim and len(outcomes.value) < count == int(size) + int(added or 0))

    def obstacles(self) -> list[str]:
        """Describe the open chords that the cluster could not finish, because it cannot read their state."""
        groups = sorted(self.sized & self._unreadable_groups)
        text = (
            f"{len(groups):,} open chords have results that are not JSON and cannot be copied, so they would"
            " never finish: let the old workers finish them, or set `result_backend: app` in the inventory."
            f" Group ids: {', '.join(map(readable, groups[:_SHOWN]))}"
        )
        return [text] if groups else []

    def problems(self) -> Iterator[str]:
        """Describe what the cluster did not get, or cannot finish."""
        if self.unreadable:
            yield (
                f"{self.unreadable:,} results or chords are not JSON, and stay in the old backend; the app"
                " cannot read them, unless the inventory has `result_backend: app`"
            )
        for group in self._stranded:
            yield (
                f"the last task of the chord with group id {group} finished on an old worker during the"
                " import, so its body was not sent: send the chord again"
            )


def _group_id(key: bytes) -> str:
    return re.sub(r"\.[jtsdc]$", "", key.decode(errors="replace").removeprefix(_GROUP))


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
        pipeline.eval(_EXTEND, 1, key, *value)
    else:
        pipeline.set(key, value, nx=True, px=milliseconds)
        return
    if milliseconds:
        pipeline.pexpire(key, milliseconds)
