"""The workloads of `everyday`, and their names.

A name is a key of `WORK`, followed by any of these suffixes: a pool, an interface, and `tenth`. For example,
`argument-10mb-threads-env-tenth` sends arguments of 1 MB to the pool `threads` with `celery.env`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from clusterkit.runtime.util.suggest import did_you_mean

#: Each is also the name of its node and its queue. The node `default` has the prefork pool.
POOLS: Final = ("threads", "asyncio", "gevent", "eventlet", "solo")
#: The ways to send besides `delay()` with the library. Stock Celery uses `delay()`, `group` or `celery call`.
INTERFACES: Final = {
    "env": "`celery.env`",
    "bulk": "`submit_many`",
    "executor": "the executor",
    "command": "the command",
}
TENTH: Final = "tenth"
#: The tasks that the command sends, one process each.
_COMMANDS: Final = 3
#: Bytes. Linux limits one argument of a command to 128 KiB.
_LONGEST_COMMAND: Final = 100_000


@dataclass(frozen=True)
class Work:
    """A workload: the ``function`` of `everydaywork`, with ``count`` tasks."""

    function: str
    count: int
    title: str
    size: int = 0
    """The bytes, log lines or steps of each call, if the function takes a size."""
    queue: str = "default"
    interface: str = ""
    is_loop: bool = False
    """Whether it only sends single tasks, and so can use any interface."""
    is_in_stock: bool = True
    """Whether stock Celery has the feature. If not, it runs the nearest equivalent."""
    is_optional: bool = False
    """Whether it takes minutes on stock Celery. It then runs only on this checkout."""


_EVERYDAY: Final = {
    "loop": Work("loop", 2_000, "A loop of 2,000 `delay()`", is_loop=True),
    "delay": Work("timed_loop", 2_000, "A loop of 2,000 `delay()`, until all are sent", is_loop=True),
    "paced": Work("paced", 200, "50 tasks a second for 4 s"),
    "round-trip": Work("round_trip", 200, "`delay().get()`, each"),
    "group": Work("one_group", 5_000, "A group of 5,000, with `get()`"),
    "group-delay": Work("small_groups", 1_000, "`group(100 tasks).delay()`, until it returns"),
    "chord": Work("one_chord", 5_000, "A chord of 5,000"),
    "chains": Work("chains", 1_000, "100 chains of 10", size=10),
    "countdown": Work("countdown", 2_000, "2,000 tasks with `countdown=7`, until all are sent", size=7),
    "retry": Work("retries", 400, "400 tasks that retry once after 1 s", is_loop=True),
    "failure": Work("failures", 500, "500 tasks that raise"),
    "logging": Work("logs", 2_000, "2,000 tasks that log ten lines", size=10, is_loop=True),
    "django": Work("django", 500, "500 Django tasks with one query"),
}
_SECRETS: Final = {
    "dicts": Work("dicts", 250, "An argument of 1,000 small dictionaries"),
    "tokens": Work("tokens", 250, "1,000 dictionaries, each with a token"),
    "token-error": Work("token_errors", 100, "Those tokens, and an error that quotes them"),
    "token-logs": Work("token_logs", 60, "Those tokens, and 20 log lines of 50 kB"),
}
_NAPS: Final = {
    "nap-group": Work("nap_group", 2_000, "A group of 2,000 tasks of 10 ms"),
    "nap-chord": Work("nap_chord", 2_000, "A chord of 2,000 tasks of 10 ms"),
    "nap-chains": Work("nap_chains", 1_000, "100 chains of 10 tasks of 10 ms", size=10),
}
#: Name -> the bytes of a value, and the number of tasks.
_SIZES: Final = {"100b": (100, 500), "100kb": (100_000, 100), "1mb": (10**6, 12), "10mb": (10**7, 2)}
WORK: Final = {
    **_EVERYDAY,
    **_SECRETS,
    **_NAPS,
    **{
        f"{kind}-{name}": Work(f"{kind}s", count, f"{kind.title()}s of {size:,} bytes", size, is_loop=True)
        for kind in ("argument", "result")
        for name, (size, count) in _SIZES.items()
    },
    "empty": Work("one_group", 1_000, "A group of 1,000 empty tasks"),
    "large-chord": Work("one_chord", 50_000, "A chord of 50,000", is_optional=True),
    "long-chains": Work("chains", 300, "3 chains of 100", size=100),
    "short-countdown": Work("waits", 400, "400 tasks with `countdown=1`", size=1, is_loop=True),
    "many-lines": Work("logs", 40, "Tasks that log 1,000 lines", size=1_000, is_loop=True),
    "async": Work("coroutines", 400, "400 `async def` tasks", is_loop=True, is_in_stock=False),
    "keys": Work("keys", 400, "400 tasks with a limit per key", is_in_stock=False),
}
USUAL: Final = [*_EVERYDAY, *_SECRETS, *(f"{name}-gevent" for name in _SECRETS)]
_LINEAR: Final = ("group", "chord", "loop", "loop-bulk", "argument-10mb", "result-10mb", "many-lines")
#: Names for several workloads. `matrix` has each feature, size, pool and interface at least once.
SETS: Final = {
    "naps": list(_NAPS),
    "matrix": [
        *(f"{kind}-{size}" for kind in ("argument", "result") for size in ("100b", "100kb", "10mb")),
        *(f"argument-100b-{suffix}" for suffix in (*POOLS, *INTERFACES)),
        *("argument-1mb-gevent-env", "argument-1mb-threads-bulk", "result-1mb-gevent", "result-1mb-executor"),
        *("many-lines", "many-lines-gevent", "chains", "long-chains", "retry", "short-countdown", "failure"),
        *("async", "async-asyncio", "keys", "tokens", "token-error", "token-logs"),
    ],
    # The small ones first: they would reuse the memory that a large one has freed, and seem to need none.
    "growth": [*(f"{name}-{TENTH}" for name in _LINEAR), *_LINEAR],
}


def select(names: Iterable[str]) -> dict[str, Work]:
    """Return the workloads with these names or in these sets, or raise ValueError."""
    return {each: _named(each) for name in names for each in SETS.get(name, [name])}


def _named(name: str) -> Work:
    if name in WORK:
        return WORK[name]
    rest, _, suffix = name.rpartition("-")
    if not rest or suffix not in {*POOLS, *INTERFACES, TENTH}:
        hint = did_you_mean(name, [*WORK, *SETS], otherwise="There are")
        raise ValueError(f"there is no workload {name!r}. {hint}")
    work = _named(rest)
    if suffix == TENTH:
        smaller = replace(work, size=work.size // 10) if work.size else replace(work, count=work.count // 10)
        return replace(smaller, title=f"{work.title}, a tenth")
    if suffix in POOLS:
        if work.function == "django" or (work.function == "coroutines" and suffix in {"gevent", "eventlet"}):
            raise ValueError(f"the workload {rest!r} cannot run on {suffix}")
        return replace(work, queue=suffix, title=f"{work.title}, on {suffix}")
    if not _can_send(work, suffix):
        raise ValueError(f"the workload {rest!r} cannot be sent by {INTERFACES[suffix]}")
    return replace(
        work,
        count=_COMMANDS if suffix == "command" else work.count,
        interface=suffix,
        is_in_stock=work.is_in_stock and suffix in {"env", "command"},
        title=f"{work.title}, sent by {INTERFACES[suffix]}",
    )


def _can_send(work: Work, interface: str) -> bool:
    if interface == "executor":  # it calls functions, which have no options of a task
        return work.function in {"loop", "arguments", "results", "logs"}
    if interface == "command" and work.function == "arguments":
        return work.size <= _LONGEST_COMMAND
    return work.is_loop or interface == "env"
