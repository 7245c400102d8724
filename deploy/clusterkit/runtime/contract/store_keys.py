"""The names of clusterkit's keys in the result store. `schedule_keys` has those of the scheduler.

A deployment builds the store's ACL rules from these names, so do not import Celery or redis-py here.
Each name says whether its keys follow the tasks to another cluster, and whether a backup has them. A test
fails if another module makes up a name that is not declared here.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Fate(NamedTuple):
    """What happens to the keys that start with a name. The longest matching name counts."""

    moves: bool
    """Whether `cluster import` moves them to another cluster."""
    is_backed_up: bool
    """Whether `cluster restore` brings them back."""


FATES: Final[dict[str, Fate]] = {}


def _key(name: str, *, moves: bool, is_backed_up: bool) -> str:
    FATES[name] = Fate(moves, is_backed_up)
    return name


def _local(name: str) -> str:
    """Declare keys that describe one running cluster, so that neither a move nor a backup has them."""
    return _key(name, moves=False, is_backed_up=False)


def _with_messages(name: str) -> str:
    """Declare keys that describe messages or results. Like those, they move, but no backup has them."""
    return _key(name, moves=True, is_backed_up=False)


#: The prefixes of all of clusterkit's keys, and of those that Celery's Redis backend writes.
OWN_PREFIXES: Final = (b"clusterkit:",)
RESULT_PREFIXES: Final = (b"celery-task-meta-", b"celery-taskset-meta-", b"chord-unlock-")
#: Keys that one SCAN examines. A search for a few keys passes every result, so the server's default of 10
#: would take 100,000 round trips per million results.
SCAN_COUNT: Final = 10_000

#: The sorted set of revoked task ids.
REVOKED: Final = _key("clusterkit:revoked", moves=True, is_backed_up=True)
#: Seconds in which a node reports that it runs a revoked task, unless a task blocks its main process.
REPORT_WINDOW: Final = 60.0
#: The number of actions on Flower's pages that stay in the result store once they are in the audit log.
AUDIT_KEPT: Final = 1_000
#: The list of actions on Flower's pages, as lines of the audit log, and the prefix of their commands.
AUDIT, AUDIT_PREFIX = _local("clusterkit:audit"), "page: "
#: The `contract.VERSION` of the last deployment.
VERSION: Final = _local("clusterkit:version")
#: The hash of each release's Git commit and subject, by release id.
COMMITS: Final = _local("clusterkit:commits")
#: The task names of the deployed release, as a JSON list.
TASKS: Final = _local("clusterkit:tasks")
#: In an existing result store: the cluster that owns the database, as JSON.
OWNER: Final = _local("clusterkit:owner")
#: Written before a WAIT, so that a replica has something to confirm.
REPLICATED: Final = _local("clusterkit:moved")
#: Written by the status, to test whether the store accepts writes.
WRITE_TEST: Final = _local("clusterkit:trial")
#: Prefix of the records of named jobs (`job_records`).
JOBS: Final = _with_messages("clusterkit:jobs:")
#: Prefix of the executor's large values (`compute.large_values`). The name of the store's user follows.
VALUES: Final = _with_messages("clusterkit:values:")
#: Prefix of the schedule's keys (`schedule_keys`). `ops.operations.schedule` moves and restores the entries.
SCHEDULE: Final = _key("clusterkit:redbeat:", moves=True, is_backed_up=True)
#: What each deployment expects to run (`counters.Expected`).
EXPECTED: Final = _local("clusterkit:expected")
#: The mark of `store_election`, which cannot import it.
POSITION: Final = _local("clusterkit:position")

#: Prefix of the records that workers may write: those below, and those of drills, which stay behind.
EXECUTIONS: Final = "clusterkit:executions:"
#: Prefix of the records of why a worker rejected a message.
REJECTIONS: Final = _with_messages(f"{EXECUTIONS}rejected:")
#: Prefix of the records of dead letters that were already reported to the caller, or replayed.
SETTLED: Final = _with_messages(f"{EXECUTIONS}deaths:")
#: Prefix of the lists of a schedule entry's latest runs (`core.store.periodic_runs`).
RUNS: Final = _local(f"{EXECUTIONS}runs:")
#: Prefix of the leases on task keys (`core.store.leases`).
LEASES: Final = _local(f"{EXECUTIONS}key:")
#: Prefix of the schedules of cluster-wide rate limits. `Rate.name_of` follows.
RATES: Final = _local(f"{EXECUTIONS}rate:")
#: Prefix of the sorted sets of tasks by their longest run in seconds. `NODE:WEEK` follows.
RUN_TIMES: Final = _local(f"{EXECUTIONS}longest:")
#: Prefix of the lists of a message's deliveries that a worker requeued.
REQUEUED: Final = _local(f"{EXECUTIONS}requeued:")
#: Prefix of the records of unfinished chords (`chord_records`).
CHORDS: Final = _with_messages(f"{EXECUTIONS}chords:")
#: The sorted set of blocked event loops and watchdog kills, by time (`hangs`).
HANGS: Final = _local(f"{EXECUTIONS}hangs")
#: Prefix of the nodes' reports and counters (`counters`).
COUNTS: Final = _local(f"{EXECUTIONS}counts")
#: Prefix of the records of paused queues (`pauses`).
PAUSES: Final = _key(f"{COUNTS}:paused:", moves=False, is_backed_up=True)
#: How long each queue's tasks wait, as Flower has measured it (`monitor.queues.backlog`).
WAITS: Final = _local(f"{COUNTS}:waits")
#: Exists while a deployment or a restart replaces services on purpose.
PLANNED: Final = _local(f"{COUNTS}:planned")
#: Prefix of the days on which each queue was consumed (`core.store.revokes`).
CONSUMED: Final = _local(f"{EXECUTIONS}consumed:")
#: Says that a node has recently extended the revokes (`worker.long_revokes`).
REVOKES_EXTENDED: Final = _local(f"{EXECUTIONS}revokes-extended")
