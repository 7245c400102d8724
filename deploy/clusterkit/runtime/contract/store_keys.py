"""The names of clusterkit's keys in the result store. `schedule_keys` has those of the scheduler.

A deployment builds the store's ACL rules from these names, so do not import Celery or redis-py here.
"""

from __future__ import annotations

from typing import Final

#: The prefixes of all of clusterkit's keys, and of those that Celery's Redis backend writes.
OWN_PREFIXES: Final = (b"clusterkit:",)
RESULT_PREFIXES: Final = (b"celery-task-meta-", b"celery-taskset-meta-", b"chord-unlock-")
#: Keys that one SCAN examines. A search for a few keys passes every result, so the server's default of 10
#: would take 100,000 round trips per million results.
SCAN_COUNT: Final = 10_000

#: The sorted set of revoked task ids.
REVOKED: Final = "clusterkit:revoked"
#: Seconds in which a node reports that it runs a revoked task, unless a task blocks its main process.
REPORT_WINDOW: Final = 60.0
#: The number of actions on Flower's pages that stay in the result store once they are in the audit log.
AUDIT_KEPT: Final = 1_000
#: The list of actions on Flower's pages, as lines of the audit log, and the prefix of their commands.
AUDIT, AUDIT_PREFIX = "clusterkit:audit", "page: "
#: The `contract.VERSION` of the last deployment.
VERSION: Final = "clusterkit:version"
#: The hash of each release's Git commit and subject, by release id.
COMMITS: Final = "clusterkit:commits"
#: The task names of the deployed release, as a JSON list.
TASKS: Final = "clusterkit:tasks"
#: In an existing result store: the cluster that owns the database, as JSON.
OWNER: Final = "clusterkit:owner"
#: Written before a WAIT, so that a replica has something to confirm.
REPLICATED: Final = "clusterkit:moved"
#: Written by the status, to test whether the store accepts writes.
WRITE_TEST: Final = "clusterkit:trial"
#: Prefix of the records of named jobs (`job_records`).
JOBS: Final = "clusterkit:jobs:"

#: Prefix of the records that workers may write: those below, and those of `counters` and `pauses`.
EXECUTIONS: Final = "clusterkit:executions:"
#: Prefix of the records of why a worker rejected a message.
REJECTIONS: Final = f"{EXECUTIONS}rejected:"
#: Prefix of the records of dead letters that were already reported to the caller, or replayed.
SETTLED: Final = f"{EXECUTIONS}deaths:"
#: Prefix of the lists of a schedule entry's latest runs (`core.store.periodic_runs`).
RUNS: Final = f"{EXECUTIONS}runs:"
#: Prefix of the leases on task keys (`core.store.leases`).
LEASES: Final = f"{EXECUTIONS}key:"
#: Prefix of the schedules of cluster-wide rate limits. `Rate.name_of` follows.
RATES: Final = f"{EXECUTIONS}rate:"
#: Prefix of the sorted sets of tasks by their longest run in seconds. `NODE:WEEK` follows.
RUN_TIMES: Final = f"{EXECUTIONS}longest:"
#: Prefix of the lists of a message's deliveries that a worker requeued.
REQUEUED: Final = f"{EXECUTIONS}requeued:"
#: Prefix of the records of unfinished chords (`chord_records`).
CHORDS: Final = f"{EXECUTIONS}chords:"
#: The sorted set of blocked event loops and watchdog kills, by time (`hangs`).
HANGS: Final = f"{EXECUTIONS}hangs"
