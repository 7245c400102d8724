"""The schedule as redbeat keeps it in the result store: out of it, and back into it."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from redbeat.decoder import RedBeatJSONDecoder

from clusterkit.ops.operations.store_migration import wait_for_replica
from clusterkit.runtime._config.schedule_keys import DUE, PREFIX, STATICS

if TYPE_CHECKING:
    import redis


@dataclass(frozen=True)
class ScheduleEntry:
    """One entry of the schedule."""

    name: str
    fields: dict[str, str]
    """What redbeat keeps of it: `definition`, and `meta` with when it last ran; both JSON."""
    due: float | None
    """When it is next due, in seconds since 1970."""


def read(store: redis.Redis) -> list[ScheduleEntry]:
    """Return every entry; ``store`` decodes its answers.

    Raises:
        redis.exceptions.RedisError: the store does not answer.
    """
    due: dict[str, float] = dict(store.zrange(DUE, 0, -1, withscores=True))  # type: ignore[arg-type]
    keys = sorted(key for key in store.scan_iter(f"{PREFIX}*") if not key.startswith(f"{PREFIX}:"))
    entries = []
    for key in keys:
        fields: Any = store.hgetall(key)
        entries.append(ScheduleEntry(key.removeprefix(PREFIX), dict(fields), due.get(key)))
    return entries


def write(store: redis.Redis, entries: list[ScheduleEntry], *, replace: bool = False) -> list[str]:
    """Put entries into the schedule; return the names of those that are there already and stay as they are.

    With ``replace`` they do not. An entry that has become due meanwhile runs at once.

    Raises:
        redis.exceptions.RedisError: the store does not answer.
    """
    kept = []
    for entry in entries:
        key = PREFIX + entry.name
        if not replace and store.exists(key):
            kept.append(entry.name)
            continue
        with store.pipeline() as commands:
            commands.hset(key, mapping=dict(entry.fields.items()))
            if entry.due is not None:
                commands.zadd(DUE, {key: entry.due})
            commands.execute()
    return kept


def hand_over(old: redis.Redis, new: redis.Redis, *, replicated: bool) -> tuple[list[str], list[str]]:
    """Have the schedule of ``new`` go on where that of ``old`` stopped; both decode their answers.

    Entries of the app are as the new app has them, and learn when they last ran: a weekly one would begin its
    week anew. Those that programs added move. Returns their names: of those that moved, and of those that
    ``new`` had already and keeps. ``replicated``: it has replicas, one of which is waited for.

    Raises:
        redis.exceptions.RedisError: a store does not answer.
    """
    of_the_app: Any = old.smembers(STATICS)
    entries = read(old)
    for entry in entries:
        if entry.name in of_the_app:
            _take_last_run(new, entry)
    added = [entry for entry in entries if entry.name not in of_the_app]
    kept = write(new, added)
    if replicated:
        wait_for_replica(new)
    for entry in entries:  # or a scheduler that starts there again would make up for all runs since
        with old.pipeline() as commands:
            commands.delete(PREFIX + entry.name)
            commands.zrem(DUE, PREFIX + entry.name)
            commands.execute()
    return [entry.name for entry in added if entry.name not in kept], kept


def _take_last_run(store: redis.Redis, entry: ScheduleEntry) -> None:
    """Note when ``entry`` last ran elsewhere, unless ``store`` lacks it or has run it since."""
    key, elsewhere = PREFIX + entry.name, entry.fields.get("meta")

    def take(commands: Any) -> None:
        here = commands.hget(key, "meta")
        if here and elsewhere and entry.due is not None and _last_run(here) <= _last_run(elsewhere):
            commands.multi()
            commands.hset(key, "meta", elsewhere)
            commands.zadd(DUE, {key: entry.due}, lt=True)  # when the scheduler looks; the entry decides

    store.transaction(take, key)


def _last_run(meta: str) -> float:
    """Return seconds since 1970; 0 if it never ran, where redbeat has the time at which it was made."""
    found = json.loads(meta, cls=RedBeatJSONDecoder)
    return float(found["last_run_at"].timestamp()) if found.get("total_run_count") else 0.0
