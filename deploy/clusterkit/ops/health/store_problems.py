"""Report a result store that is full or will be, in the same words for the status and the doctor."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from clusterkit.ops.config.sizes import MIB
from clusterkit.ops.health import problems
from clusterkit.ops.health.findings import Finding, Severity
from clusterkit.runtime._util.durations import duration

if TYPE_CHECKING:
    from clusterkit.ops.health.facts import Facts

#: A full store's usage hovers just below its limit, as results expire and clients disconnect.
_FULL: Final = 0.99
_NEARLY_FULL: Final = 0.8


def _usage(facts: Facts) -> float:
    limit = int(facts.store.get("maxmemory", 0))
    return int(facts.store["used_memory"]) / limit if limit else 0


def is_full(facts: Facts) -> bool:
    """Return whether the store has reached its memory limit."""
    return _usage(facts) >= _FULL


def of_full(facts: Facts) -> list[Finding]:
    """Return a finding if the store is full."""
    return [_finding(facts, "the result store is full, so tasks cannot finish")] if is_full(facts) else []


def of_filling(facts: Facts) -> list[Finding]:
    """Return a finding if the store is not full yet, but is forecast to be, or is above 80 %."""
    forecast = facts.store_forecast
    if is_full(facts):
        return []
    if forecast.full_in is not None:
        what = (
            f"the result store will be full in about {duration(round(forecast.full_in))}"
            f" at the rate of the last {duration(round(forecast.window))}"
        )
        return [_finding(facts, what)]
    if _usage(facts) > _NEARLY_FULL:
        return [_finding(facts, "the result store has used most of its memory")]
    return []


def for_status(facts: Facts) -> list[Finding]:
    """Return a problem if the store rejected a test write, or else a remark if it is running out of room."""
    rejected = f"the result store rejects writes, so tasks cannot finish: {facts.write_error}"
    if not facts.write_error:
        findings = [
            replace(finding, severity=Severity.REMARK) for finding in of_full(facts) + of_filling(facts)
        ]
    elif is_full(facts):
        findings = [_finding(facts, rejected)]
    else:
        return [Finding(rejected, "see docs/troubleshooting.md")]
    return [replace(finding, what=f"{finding.what} ({finding.seen})", seen="") for finding in findings]


def _finding(facts: Facts, what: str) -> Finding:
    cluster = facts.cluster
    forecast = facts.store_forecast
    seen = f"{facts.store['used_memory'] // MIB:,} of {int(facts.store['maxmemory']) // MIB:,} MiB"
    if forecast.task:
        seen += f", about {round(forecast.task_share, 1):.0%} of it results of {forecast.task!r}"
    enlarge = "enlarge the store of `result_url`"
    if cluster.own_store:
        enlarge = f"raise `result_memory` and run `{problems.up(cluster)}`"
    fix = (
        f"{enlarge}. To store less from now on, lower `result_expires` (now {cluster.result_expires} s),"
        " or set `ignore_result=True` on tasks with unused results"
    )
    return Finding(what, fix, seen=seen)
