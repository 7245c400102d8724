"""Report a result store that is damaged, full or filling, and its stuck chords, for status and doctor."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from clusterkit.ops.config.sizes import MIB
from clusterkit.ops.health import problems
from clusterkit.ops.health.findings import Finding, Severity
from clusterkit.ops.remote import logs
from clusterkit.runtime.monitor.durations import duration

if TYPE_CHECKING:
    from clusterkit.ops.health.facts import Facts

#: A full store's usage hovers just below its limit, as results expire and clients disconnect.
_FULL: Final = 0.99
_NEARLY_FULL: Final = 0.8
#: How Valkey 8 and 9 and Redis 7 and 8 refuse a damaged file (aof.c, rdb.c), and how they end a start.
_REFUSAL: Final = re.compile(
    r"(?:Bad file format|Unknown command .*|Unexpected end of file) reading the append only file [\w.-]*\w"
    r"|Error reading the RDB base file [\w.-]*\w|The append log file \S+ doesn't exist"
    r"|FATAL AOF MANIFEST FILE ERROR|Internal error in RDB reading.*|Duplicated key found in RDB file"
    r"|appendonly\.aof\.manifest is missing"  # from the role's trim_aof.py
)
_READY: Final = "Ready to accept connections"
#: Log lines to search. A damaged snapshot can end the server with a crash report of about 400.
_LOG_LINES: Final = 1_000


def find_damage(facts: Facts, read_logs: logs.Fetch | None = None) -> dict[str, str]:
    """Return host -> log line, for each store that has refused its files since it last served.

    Logs are read only if a store is failing. A log that cannot be read adds nothing to that store's problem.
    """
    cluster = facts.cluster
    # A large store runs for a long time before it reaches the damage.
    is_failing = "results" in facts.errors or any("service valkey " in job.what for job in facts.failed_jobs)
    healthy_states = {"stopped", "missing"} if is_failing else {"stopped", "missing", "running"}
    suspects = {
        service.host: service.name
        for service in facts.hosts.services
        if service.host in cluster.group("results")
        and service.name in {"valkey", service.host}  # with Compose, a server has its host's name
        and service.state not in healthy_states
    }
    damage = {}
    for host, lines in logs.last_lines(cluster, suspects, _LOG_LINES, read_logs).items():
        if refusal := _REFUSAL.search("\n".join(lines).rpartition(_READY)[2]):
            damage[host] = refusal[0]
    return damage


def of_damage(facts: Facts) -> list[Finding]:
    """Return a problem for each store that cannot start, with the remedy that loses the least data."""
    return [
        Finding(
            f"the result store on {host} cannot start, because a file is damaged ({line})",
            f"{_damage_remedy(facts, host)} (docs/troubleshooting.md#a-damaged-result-store)",
        )
        for host, line in facts.store_damage.items()
    ]


def _damage_remedy(facts: Facts, host: str) -> str:
    cluster = facts.cluster
    folder = f"{cluster.home}/valkey/appendonlydir"
    move = f"mv {folder} {folder}.{int(facts.now)}"
    if cluster.service_backend == "compose":
        move = f"docker compose --env-file {cluster.state_dir}/compose.env run --rm {host} {move}"
    move = f"run `sudo {move}` on {host}" if cluster.on_hosts else f"run `{move}`"
    if facts.store_master not in {"", host}:
        return f"{move}; it then copies the data of the master {facts.store_master}"
    intact = [other for other in cluster.group("results") if other not in facts.store_damage]
    if intact:
        # As an empty master, it would erase the replicas.
        return (
            "do not move its files while there is no master. If this lasts more than a minute, run"
            f" `sudo {cluster.home}/bin/valkey-cli config set replica-priority 100` on {' and '.join(intact)}"
            " to promote a replica, then check the status again"
        )
    return (
        f"there is no intact replica. Salvage the data before the damage as the guide shows, or {move}"
        f" to start without results, revokes and the schedule's changes; then run `{problems.up(cluster)}`"
    )


def of_chords(facts: Facts) -> list[Finding]:
    """Return the problems of the chords that are overdue, or can no longer finish."""
    fixes = {
        "overdue": "check that the header's queue has a worker node and is not paused, and that the body's"
        f" queue is not full: `{facts.cluster.command('queue list')}`",
        "expired": f"run `{problems.up(facts.cluster)}`, then send each chord again",
    }
    return [Finding(problem.what, fixes[problem.name], blocks=False) for problem in facts.stuck_chords]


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
