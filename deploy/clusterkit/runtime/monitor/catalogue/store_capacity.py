"""A result store that does not answer, rejects writes, or runs out of memory or connections."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.brokers import unreachable_advice
from clusterkit.runtime.monitor.catalogue.model import ALL, Area, Facts, Finding, Severity, entry
from clusterkit.runtime.monitor.catalogue.observations import (
    StoreInfo,
    Unreachable,
    WriteTest,
)
from clusterkit.runtime.monitor.catalogue.setup import Setup
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.remedies import Edit, Manual, Remedy

#: A full store's usage hovers just below its limit, as results expire and clients disconnect.
_FULL: Final = 0.99
_NEARLY_FULL: Final = 0.8
_MIB: Final = 2**20
_AT_LIMIT: Final = "max number of clients"
#: With TLS, a result store cannot say that it has reached `maxclients`: it closes before the handshake.
CLOSED_AT_ONCE: Final = re.compile(r"\bEOF\b|reset by peer|Broken pipe|closed by server")
#: What stops while tasks cannot store their results, and the scheduler cannot renew its lock.
_STOPS: Final = (
    "queue-stalled", "queue-may-have-stalled", "queue-falling-behind", "scheduler-missing",
    "scheduler-crashed", "node-waits-for-store",
)  # fmt: skip
_REJECTS: Final = "the result store rejects writes, so tasks cannot finish"


@dataclass(frozen=True)
class Forecast:
    """Estimates for a result store. A default value means that there is no estimate."""

    full_in: float | None = None
    """Seconds until the store is full, if that is within 60 % of `result_expires`."""
    window: float = 0
    """The past seconds over which the rate was measured."""
    task: str = ""
    task_share: float = 0
    """The task whose results take the most memory, and their share of the store's data, from 0 to 1."""


def more_connections(setup: Setup) -> str:
    """Return the advice for a result store that has reached its limit of connections, or is near it."""
    larger = f"raise `maxclients` in `valkey_settings` and run `{setup.up}`"
    if not setup.own_store or setup.backend == "compose":
        larger = "raise the store's `maxclients`"
    return f"stop a producer that leaks connections, lower the `concurrency` of gevent nodes, or {larger}"


@entry(Area.STORE, Manual, explains=_STOPS, alerts=(alerts.STORE_CONNECTIONS, alerts.SOURCE_MISSING))
def store_out_of_connections(facts: Facts) -> Iterator[Finding]:
    """The result store has reached its limit of connections."""
    if _AT_LIMIT in (error := facts[Unreachable].errors.get("results", "")):
        advice = f"the store has reached its limit of connections: {more_connections(facts.setup)}"
        yield Finding(error, Manual(advice), "results", affects=ALL)


@entry(Area.STORE, Manual, explains=_STOPS, alerts=(alerts.SOURCE_MISSING,), is_symptom=True)
def store_unreachable(facts: Facts) -> Iterator[Finding]:
    """The result store's master does not answer."""
    setup, error = facts.setup, facts[Unreachable].errors.get("results", "")
    if not error or _AT_LIMIT in error:
        return
    remedy = unreachable_advice(setup, "results", "valkey")
    if setup.group("results") and CLOSED_AT_ONCE.search(error):
        remedy = Manual(
            "the store runs, but closed the connection, as it does at its limit of connections:"
            f" {more_connections(setup)}. For other causes,"
            f" see `{setup.logs('valkey', *setup.group('results'))}`"
        )
    yield Finding(error, remedy, "results", affects=ALL)


def _usage(facts: Facts) -> float:
    info = (facts.get(StoreInfo) or StoreInfo({})).info
    limit = int(info.get("maxmemory", 0))
    return int(info["used_memory"]) / limit if limit else 0


def is_full(facts: Facts) -> bool:
    """Return whether the store is known to have reached its memory limit."""
    return _usage(facts) >= _FULL


def of_full(facts: Facts) -> list[Finding]:
    """Return a finding if the store is full."""
    return (
        [_short_of_memory(facts, "the result store is full, so tasks cannot finish")]
        if is_full(facts)
        else []
    )


def of_filling(facts: Facts) -> list[Finding]:
    """Return a finding if the store is not full yet, but is forecast to be, or is above 80 %."""
    forecast = facts.get(Forecast) or Forecast()
    if is_full(facts):
        return []
    if forecast.full_in is not None:
        what = (
            f"the result store will be full in about {duration(round(forecast.full_in))}"
            f" at the rate of the last {duration(round(forecast.window))}"
        )
        return [_short_of_memory(facts, what)]
    if _usage(facts) > _NEARLY_FULL:
        return [_short_of_memory(facts, "the result store has used most of its memory")]
    return []


def _short_of_memory(facts: Facts, what: str) -> Finding:
    setup, info, forecast = facts.setup, facts[StoreInfo].info, facts.get(Forecast) or Forecast()
    seen = f"{info['used_memory'] // _MIB:,} of {int(info['maxmemory']) // _MIB:,} MiB"
    if forecast.task:
        seen += f", about {round(forecast.task_share, 1):.0%} of it results of {forecast.task!r}"
    less = (
        f"To store less from now on, lower `result_expires` (now {setup.result_expires} s),"
        " or set `ignore_result=True` on tasks with unused results"
    )
    remedy: Remedy = Manual(f"enlarge the store of `result_url`. {less}")
    if setup.own_store:
        remedy = Edit(f"raise `result_memory` and run `{setup.up}`. {less}", "result_memory")
    return Finding(what, remedy, "results", affects=ALL, seen=seen)


def _with_values(finding: Finding) -> Finding:
    return replace(finding, what=f"{finding.what} ({finding.seen})", seen="")


@entry(Area.STORE, Edit, Manual, explains=_STOPS, alerts=(alerts.STORE_NEARLY_FULL,))
def store_full(facts: Facts) -> Iterator[Finding]:
    """The result store has reached its memory limit, and rejects writes."""
    if (error := facts[WriteTest].error) and is_full(facts):
        yield _with_values(_short_of_memory(facts, f"{_REJECTS}: {error}"))


@entry(
    Area.STORE,
    Manual,
    explains=_STOPS,
    is_symptom=True,
    alerts=(alerts.STORE_REPLICA_MISSING, alerts.SCHEDULER_MISSING, alerts.NODE_MISSING),
)
def store_rejects_writes(facts: Facts) -> Iterator[Finding]:
    """The result store has memory left, but rejects writes."""
    if (error := facts[WriteTest].error) and not is_full(facts):
        setup, guide = facts.setup, "docs/troubleshooting.md"
        logs = (
            f"the log with `{setup.logs('valkey', *setup.group('results'))}`"
            if setup.own_store
            else "its log"
        )
        yield Finding(
            f"{_REJECTS}: {error}", Manual(f"check {logs}, and see {guide}", guide), "results", affects=ALL
        )


@entry(
    Area.STORE, Edit, Manual, severity=Severity.REMARK, alerts=(*alerts.STORE_FILLS, alerts.STORE_NEARLY_FULL)
)
def store_nearly_full(facts: Facts) -> Iterator[Finding]:
    """The result store is close to its memory limit, or will reach it at the present rate."""
    if not facts[WriteTest].error:
        yield from map(_with_values, of_full(facts) + of_filling(facts))


@dataclass(frozen=True)
class ServerSetting:
    """A check of the broker or the store whose guarantee was not seen to hold (`health.preflight`)."""

    name: str
    verdict: str
    what: str
    fix: str


@dataclass(frozen=True)
class ServerSettings:
    """The checks that would stop a deployment, and the others whose guarantee is weaker or unknown."""

    refused: tuple[ServerSetting, ...]
    weaker: tuple[ServerSetting, ...]


def _of_settings(checks: tuple[ServerSetting, ...]) -> Iterator[Finding]:
    return (
        Finding(each.what, Manual(each.fix), each.name, seen=f"{each.name}: {each.verdict}")
        for each in checks
    )


@entry(Area.QUEUES, Manual, no_alert="It follows a change by hand.", blocks=False)
def unsafe_server(facts: Facts) -> Iterator[Finding]:
    """A policy, a limit or a setting of the result store can lose tasks or results."""
    return _of_settings(facts[ServerSettings].refused)


@entry(Area.QUEUES, Manual, severity=Severity.REMARK)
def weaker_guarantee(facts: Facts) -> Iterator[Finding]:
    """A setting of the broker or the result store weakens a guarantee, or cannot be read."""
    return _of_settings(facts[ServerSettings].weaker)
