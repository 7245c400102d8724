"""Check the result store with `INFO` and ordinary commands where possible: providers deny `CONFIG`."""

import hashlib
import re
from typing import Any, Final
lazy from collections.abc import Iterator

from redis.exceptions import NoPermissionError, OutOfMemoryError, ResponseError
lazy from redis import Redis

from clusterkit.ops.health import problems
from clusterkit.ops.health.preflight.report import Check, Report, Verdict
from clusterkit.runtime.contract.store_keys import OWN_PREFIXES, RESULT_PREFIXES, WRITE_TEST
lazy from clusterkit.ops.inventory.model import Cluster

#: Never written. They hash to different slots, as the keys of a chord do.
_KEYS: Final = (f"{WRITE_TEST}:a", f"{WRITE_TEST}:b")
_SCRIPT: Final = "return redis.call('EXISTS', KEYS[1], KEYS[2])"
_SCRIPTS: Final = (
    ("EVAL", _SCRIPT, 2, *_KEYS),
    ("SCRIPT LOAD", _SCRIPT),
    ("EVALSHA", hashlib.sha1(_SCRIPT.encode(), usedforsecurity=False).hexdigest(), 2, *_KEYS),
)
#: What a proxy, an ACL or a version before Redis 6.2 may lack. No task has this result's channel.
_COMMANDS: Final = (
    ("TIME",),
    ("ZMSCORE", _KEYS[0], ""),
    ("PUBLISH", "celery-task-meta-", ""),
    ("MULTI",),
    ("EXEC",),
)
#: redis-py turns the prefixes CROSSSLOT, MOVED and CLUSTERDOWN into the names of its errors.
_SHARD_ERRORS: Final = re.compile("CrossSlot|MovedError|ClusterDownError|CROSSSLOT|in cluster mode")
_DENIED: Final = re.compile("unknown|disabled|not allowed|not supported|unsupported", re.IGNORECASE)
#: Milliseconds for a replica to confirm a write. Must be less than the client's socket timeout.
_WAIT: Final = 4_000
SHARDED: Final = Report(
    (
        Check(
            "one-shard",
            Verdict.REFUSED,
            "the result store runs in cluster mode or is sharded, so chords and task keys cannot work",
            "use a store with one shard and cluster mode disabled",
        ),
    )
)


def is_sharded(error: BaseException | None) -> bool:
    """Return whether ``error``, or an error that caused it, comes from a sharded store."""
    return error is not None and (
        bool(_SHARD_ERRORS.search(f"{type(error).__name__} {error}")) or is_sharded(error.__cause__)
    )


def check(cluster: Cluster, store: Redis, replicas: int | None, *, doctor: bool = False) -> Report:
    """Check the settings that can change while the cluster runs.

    ``replicas`` is the number that the cluster's processes wait for. If it is None, find that number, and
    also report what the store cannot promise. For the ``doctor``, always check that its writes are durable.

    Raises:
        redis.exceptions.RedisError: the store does not answer.
    """
    info, replies = info_of(store), _replies(store, *_SCRIPTS, *_COMMANDS)
    if info.get("cluster_enabled") or any(
        is_sharded(reply) for reply in replies if isinstance(reply, Exception)
    ):
        return SHARDED
    scripts, commands = replies[: len(_SCRIPTS)], replies[len(_SCRIPTS) :]
    checks = (
        _eviction(cluster, info),
        _of_replies("scripts", _SCRIPTS, scripts, "runs Lua scripts on several keys, as chords need"),
        _of_replies(
            "store-commands", _COMMANDS, commands, "has transactions, channels and Redis 6.2's commands"
        ),
    )
    if cluster.own_store:  # `jobs` checks its replicas
        return Report((*checks, _persistence(cluster, store, info)))
    if replicas is not None:
        persistence = [_persistence(cluster, store, info)] if doctor else []
        return Report((*checks, *persistence, *_changed_replicas(cluster, info, replicas)))
    replicas, failover = _failover(store, info)
    return Report(
        (*checks, _persistence(cluster, store, info), failover, _own_database(store)), store_replicas=replicas
    )


def info_of(store: Redis) -> dict[str, Any]:
    """Return the fields of `INFO`, or none if the store denies that command."""
    (reply,) = _replies(store, ("INFO",))
    return reply if isinstance(reply, dict) else {}


def _replies(store: Any, *commands: tuple[Any, ...]) -> list[Any]:
    """Return the reply to each of ``commands``, which is an exception if the store refused the command."""
    with store.pipeline(transaction=False) as pipeline:
        for command in commands:
            pipeline.execute_command(*command)
        replies: list[Any] = pipeline.execute(raise_on_error=False)
    return replies


def _setting(cluster: Cluster, name: str, value: str) -> str:
    if cluster.own_store:
        return problems.on_host(cluster, "results", f"valkey-cli config set {name} {value}")
    return f"set `{name}` to `{value}` in the store's configuration or parameter group"


def _eviction(cluster: Cluster, info: dict[str, Any]) -> Check:
    policy, fix = info.get("maxmemory_policy"), _setting(cluster, "maxmemory-policy", "noeviction")
    if policy == "noeviction":
        return Check("no-eviction", Verdict.HOLDS, "the result store evicts no keys")
    if not policy:
        return Check(
            "no-eviction", Verdict.UNKNOWN, "INFO does not say whether the result store evicts keys", fix
        )
    what = f"the result store evicts results and chord counters when it is full (`maxmemory-policy` {policy})"
    return Check("no-eviction", Verdict.REFUSED, what, fix)


def _of_replies(name: str, commands: tuple[tuple[Any, ...], ...], replies: list[Any], ability: str) -> Check:
    for (command, *_), reply in zip(commands, replies, strict=True):
        if not isinstance(reply, ResponseError):
            continue
        is_denied = isinstance(reply, NoPermissionError) or _DENIED.search(str(reply))
        if is_denied and not isinstance(reply, OutOfMemoryError):
            what = f"the result store denies {command}, so tasks could not finish ({reply})"
            return Check(
                name, Verdict.REFUSED, what, f"allow {command} for the login, or use a store that {ability}"
            )
        return Check(
            name, Verdict.UNKNOWN, f"the result store could not run {command} ({reply})", "try again"
        )
    return Check(name, Verdict.HOLDS, f"the result store {ability}")


def _persistence(cluster: Cluster, store: Redis, info: dict[str, Any]) -> Check:
    enabled, fix = info.get("aof_enabled"), _setting(cluster, "appendonly", "yes")
    if enabled:
        return _flushes(cluster, store)
    if enabled is None:
        return Check(
            "store-restart", Verdict.UNKNOWN, "INFO does not say whether results are saved to disk", fix
        )
    what = (
        "the result store has no append-only file, so a restart without a failover loses results and chords"
    )
    # Some providers offer only replicas and snapshots.
    return Check("store-restart", Verdict.REFUSED if cluster.own_store else Verdict.WEAKER, what, fix)


def _flushes(cluster: Cluster, store: Redis) -> Check:
    """Check that a store with an append-only file flushes it before it confirms a write."""
    name, fix = "store-restart", _setting(cluster, "appendfsync", "always")
    (reply,) = _replies(store, ("CONFIG GET", "appendfsync"))
    policy = reply.get("appendfsync") if isinstance(reply, dict) else None
    if policy == "always":
        return Check(name, Verdict.HOLDS, "the result store confirms a write only once it is on disk")
    if not policy:
        what = "the result store hides `appendfsync`, so a power cut may lose its latest writes"
        return Check(name, Verdict.UNKNOWN, what, fix)
    if policy == cluster.valkey_settings.get("appendfsync"):
        return Check(name, Verdict.HOLDS, f"the result store has the inventory's `appendfsync` {policy}")
    what = (
        f"the result store confirms writes before they are on disk (`appendfsync` {policy}), so a power cut"
        " loses its latest results, revokes and chord counts"
    )
    return Check(name, Verdict.WEAKER, what, fix)


def _own_database(store: Redis) -> Check:
    """Look for another program's key. This reads every key's name, which is too slow for the status."""
    name, cursor = "own-database", None
    while cursor != 0:
        (reply,) = _replies(store, ("SCAN", cursor or 0, "COUNT", 5_000))
        if isinstance(reply, Exception):
            return Check(name, Verdict.UNKNOWN, f"the result store could not run SCAN ({reply})", "allow it")
        cursor, keys = reply
        for key in keys:
            if not key.startswith(OWN_PREFIXES + RESULT_PREFIXES):
                start = key[:12].decode(errors="replace")  # the rest may be a session's id
                what = (
                    f"the result store's database has another program's key that starts with {start!r}; a"
                    " flush, such as Django's `cache.clear()`, would delete results, chords and the schedule"
                )
                return Check(name, Verdict.WEAKER, what, "give that program another database")
    return Check(name, Verdict.HOLDS, "the result store's database has no other program's keys")


def _failover(store: Redis, info: dict[str, Any]) -> tuple[int, Check]:
    """Return how many replicas (0 or 1) confirm a write, and what a failover then means."""
    name, connected = "store-failover", info.get("connected_slaves")
    if connected == 0 and info.get("role") != "slave":
        what = "the result store has no replica, so results and chords are lost with its server"
        return 0, Check(name, Verdict.WEAKER, what, "add two replicas")
    written, confirmed = _replies(store, ("SET", WRITE_TEST, "", "PX", 1), ("WAIT", 1, _WAIT))
    if isinstance(written, Exception):
        what = f"the result store rejects writes ({written})"
        return 0, Check(name, Verdict.REFUSED, what, "`result_url` must lead to a primary with free memory")
    if isinstance(confirmed, Exception) or not (confirmed or connected):
        what = f"WAIT confirms no write ({confirmed}), so a failover can lose the latest results and chords"
        return 0, Check(name, Verdict.WEAKER, what, "use a store with replicas that allows WAIT")
    if not confirmed:  # going on without WAIT would turn a slow replica into a lasting loss of the guarantee
        what = f"the result store has {connected} replica(s), but none confirmed a write within {_WAIT} ms"
        return 0, Check(name, Verdict.REFUSED, what, "wait until a replica has caught up")
    if connected == 1:
        what = "the result store has one replica, so after a failover tasks wait until it is rebuilt"
        return 1, Check(name, Verdict.WEAKER, what, "add a second replica")
    return 1, Check(name, Verdict.HOLDS, "a replica confirmed a write, and workers wait for that each time")


def _changed_replicas(cluster: Cluster, info: dict[str, Any], replicas: int) -> Iterator[Check]:
    if replicas and info.get("connected_slaves") == 0:
        yield Check(
            "store-failover",
            Verdict.REFUSED,
            "the result store has lost its last replica, so no task can finish",
            f"restore a replica; to go on without one, run `{problems.up(cluster)}`",
        )
    elif not replicas and info.get("connected_slaves"):
        what = "workers do not wait for the result store's replicas, so a failover can lose results"
        yield Check("store-failover", Verdict.WEAKER, what, f"allow WAIT, and run `{problems.up(cluster)}`")
