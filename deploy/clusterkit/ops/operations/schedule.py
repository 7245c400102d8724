"""Read and write RedBeat's schedule in the result store."""

import json
from dataclasses import dataclass
from typing import Any

from redbeat.decoder import RedBeatJSONDecoder
lazy import redis

from clusterkit.runtime.contract.schedule_keys import DUE, PREFIX, STATICS
from clusterkit.runtime.contract.store_keys import SCAN_COUNT
from clusterkit.runtime.core.store.replication import wait_for_replicas


@dataclass(frozen=True)
class ScheduleEntry:
    """One entry of the schedule."""

    name: str
    fields: dict[str, str]
    """RedBeat's hash fields as JSON: `definition`, and `meta` with the time of the last run."""
    due: float | None
    """The next due time, as a Unix timestamp."""


def read(store: redis.Redis, prefix: str = PREFIX) -> list[ScheduleEntry]:
    """Return all schedule entries. ``store`` must have ``decode_responses=True``. Redis errors propagate."""
    due: dict[str, float] = dict(store.zrange(f"{prefix}:schedule", 0, -1, withscores=True))  # type: ignore[arg-type]
    keys = sorted(
        key for key in store.scan_iter(f"{prefix}*", SCAN_COUNT) if not key.startswith(f"{prefix}:")
    )
    entries = []
    for key in keys:
        fields: Any = store.hgetall(key)
        entries.append(ScheduleEntry(key.removeprefix(prefix), dict(fields), due.get(key)))
    return entries


def write(store: redis.Redis, entries: list[ScheduleEntry]) -> list[str]:
    """Add ``entries`` to the schedule. Return the names of those skipped because they already exist.

    An overdue entry runs immediately. Redis errors propagate.
    """
    kept = []
    for entry in entries:
        key = PREFIX + entry.name
        if store.exists(key):
            kept.append(entry.name)
            continue
        with store.pipeline() as pipeline:
            pipeline.hset(key, mapping=dict(entry.fields.items()))
            if entry.due is not None:
                pipeline.zadd(DUE, {key: entry.due})
            pipeline.execute()
    return kept


def restore(store: redis.Redis, entries: list[ScheduleEntry], *, replace: bool) -> list[str]:
    """Add a backup's ``entries`` as `write` does. With ``replace``, existing ones get its definitions too.

    An existing entry keeps the later of the two last runs, so that no run is skipped or repeated.
    """
    existing = write(store, entries)
    for entry in (entry for entry in entries if entry.name in existing):
        if replace and "definition" in entry.fields:
            store.hset(PREFIX + entry.name, "definition", entry.fields["definition"])
            store.zadd(DUE, {PREFIX + entry.name: 0})  # only triggers a check of the entry's schedule
        _copy_last_run(store, entry)
    return [] if replace else existing


def hand_over(old: redis.Redis, new: redis.Redis, *, replicas: int) -> tuple[list[str], list[str]]:
    """Move the schedule from the store ``old`` to ``new``. Both need ``decode_responses=True``.

    For an entry that the app defines, only the last run time is copied, so that the entry's interval does
    not restart. Entries added at run time are moved whole. Wait until this many ``replicas`` of
    ``new`` have the data. Return the names of the moved entries, and of entries that ``new`` already had.
    """
    static: Any = old.smembers(STATICS)
    entries = read(old)
    for entry in entries:
        if entry.name in static:
            _copy_last_run(new, entry)
    added = [entry for entry in entries if entry.name not in static]
    kept = write(new, added)
    wait_for_replicas(new, replicas)
    for entry in entries:  # otherwise a restarted old scheduler would catch up on the missed runs
        with old.pipeline() as pipeline:
            pipeline.delete(PREFIX + entry.name)
            pipeline.zrem(DUE, PREFIX + entry.name)
            pipeline.execute()
    return [entry.name for entry in added if entry.name not in kept], kept


def _copy_last_run(store: redis.Redis, entry: ScheduleEntry) -> None:
    key, old_meta = PREFIX + entry.name, entry.fields.get("meta")

    def update(pipeline: Any) -> None:
        new_meta = pipeline.hget(key, "meta")
        if new_meta and old_meta and entry.due is not None and _last_run(new_meta) <= _last_run(old_meta):
            pipeline.multi()
            pipeline.hset(key, "meta", old_meta)
            pipeline.zadd(DUE, {key: entry.due}, lt=True)  # only triggers a check of the entry's schedule

    store.transaction(update, key)


def _last_run(meta: str) -> float:
    """Return the last run time in RedBeat's ``meta`` JSON as a Unix timestamp, or 0 if it never ran."""
    decoded = json.loads(meta, cls=RedBeatJSONDecoder)
    return float(decoded["last_run_at"].timestamp()) if decoded.get("total_run_count") else 0.0
