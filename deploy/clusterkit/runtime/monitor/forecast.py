"""Predicts when the result store will be full, from a random sample of its keys.

A result's time to live says both when it was written and when it will expire. One sample therefore gives the
present rate and the future expiries, without a history, and at the same cost for a store of any size.
"""

from __future__ import annotations

import contextlib
import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from redis.exceptions import ResponseError

from clusterkit.runtime.contract import stored_results
from clusterkit.runtime.monitor.catalogue.store_capacity import Forecast

_RESULT_PREFIX: Final = b"celery-task-meta-"
_SAMPLE_SIZE: Final = 1_000
#: An emptier store gets no forecast, because every burst of tasks would cause a warning.
_MIN_USAGE: Final = 0.25
#: Fewer distinct results give no rate.
_MIN_RESULTS: Final = 20
#: The present rate is that of this newest share of the results. With 200 samples, its error is about 7 %.
_RECENT_SHARE: Final = 0.2
#: How far the forecast looks, as a share of `result_expires`. Steady traffic fills a store within
#: `result_expires` or never, so any share above one half warns before the store is half full.
_HORIZON: Final = 0.6
#: The most results, and about the most bytes, that are read for the names of their tasks.
_MAX_READS: Final = 50
_MAX_READ_BYTES: Final = 8 * 2**20
#: A task is named only if its results take at least this share of the data.
_MIN_TASK_SHARE: Final = 0.2
#: Fields of INFO: memory that does not grow with the keys.
_OVERHEAD: Final = (
    "used_memory_startup",
    "mem_clients_normal",
    "mem_total_replication_buffers",
    "mem_aof_buffer",
)


@dataclass(frozen=True)
class Key:
    """A sampled key: its bytes, and the seconds until it expires (negative: never) and since it was used."""

    name: bytes
    size: int
    ttl: float
    idle: int


def has_enough_data(info: Mapping[str, Any]) -> bool:
    """Return whether the store with this `INFO` has a memory limit, and uses a quarter of it."""
    limit = int(info.get("maxmemory", 0))
    return bool(limit and info["used_memory"] >= _MIN_USAGE * limit)


def read(store: Any, info: Mapping[str, Any], expires: int) -> Forecast:
    """Sample ``store``. ``info`` is its `INFO`, and ``expires`` the deployed `result_expires` in seconds.

    Raises:
        redis.exceptions.RedisError: the store does not answer.
    """
    if not has_enough_data(info):
        return Forecast()
    try:
        key_count = store.dbsize()
        keys = _sample(store)
    except ResponseError:  # an existing store may deny these commands
        return Forecast()
    results = [key for key in keys if key.name.startswith(_RESULT_PREFIX)]
    if not results:
        return Forecast()
    data = max(info["used_memory"] - sum(info.get(field, 0) for field in _OVERHEAD), 1)
    sampled = sum(key.size for key in results)
    # INFO has the exact total, even if the sample has missed a few very large results.
    held = data * sampled / sum(key.size for key in keys)
    full_in, window = predict(results, held, info["maxmemory"] - info["used_memory"], expires)
    task, share = _largest_task(store, results)
    # But a task is blamed only for the memory that the sample explains.
    share *= min(sampled / len(keys) * key_count / data, 1)
    if share < _MIN_TASK_SHARE:
        return Forecast(full_in, window)
    return Forecast(full_in, window, task, share)


def _sample(store: Any) -> list[Key]:
    with store.pipeline(transaction=False) as pipeline:
        for _ in range(_SAMPLE_SIZE):
            pipeline.randomkey()
        names = [name for name in pipeline.execute() if name]
        for name in names:
            pipeline.memory_usage(name)
            pipeline.pttl(name)
            pipeline.object("idletime", name)
        replies = pipeline.execute()
    rows = zip(names, replies[::3], replies[1::3], replies[2::3], strict=True)
    return [Key(name, size, ttl / 1000, idle or 0) for name, size, ttl, idle in rows if size]


def predict(results: list[Key], held: float, free: int, expires: int) -> tuple[float | None, float]:
    """Return `Forecast.full_in` and `Forecast.window` for a store with ``free`` bytes left.

    ``results`` is a sample of results that take ``held`` bytes in all. New ones last ``expires`` seconds.
    """
    # Sizes are capped at the 90th percentile, so that no single result decides the rate.
    cap = sorted(key.size for key in results)[len(results) * 9 // 10]
    scale = held / sum(min(key.size, cap) for key in results)
    weights = {key: min(key.size, cap) * scale for key in results}
    expiring = [key for key in results if 0 <= key.ttl <= expires]
    if len({key.name for key in expiring}) < _MIN_RESULTS:
        return None, 0

    def age(key: Key) -> float:
        # After `result_expires` was lowered, the time to live alone would make old results look new.
        return max(expires - key.ttl, key.idle, 1)

    written = 0.0
    window = 1.0
    for key in sorted(expiring, key=age):
        written += weights[key]
        window = age(key)
        if written >= _RECENT_SHARE * held:
            break
    rate = written / window

    full_in = max(free, 0) / rate
    for key in sorted(expiring, key=lambda key: key.ttl):
        if key.ttl < full_in:
            full_in += weights[key] / rate
    return (full_in if full_in <= _HORIZON * expires else None), window


def _largest_task(store: Any, results: list[Key]) -> tuple[str, float]:
    """Return the task with the largest share of the bytes of ``results``, and that share."""
    names = []
    size = 0
    for key in random.choices(results, [key.size for key in results], k=_MAX_READS):  # noqa: S311 - a sample
        names.append(key.name)
        size += key.size
        if size > _MAX_READ_BYTES:
            break
    tasks: Counter[str] = Counter()
    for stored in filter(None, store.mget(names)):
        with contextlib.suppress(ValueError, TypeError, KeyError, RecursionError):  # another client's format
            if task := stored_results.decode(stored)["name"]:
                tasks[str(task)] += 1
    if not tasks:
        return "", 0
    ((task, count),) = tasks.most_common(1)
    return task, count / len(names)
