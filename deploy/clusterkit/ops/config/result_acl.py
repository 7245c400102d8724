"""ACL rules for the users of the result store, in the syntax of Valkey's and Redis's ``ACL SETUSER``.

Parentheses enclose a selector, whose commands are allowed only on the selector's own keys and channels.
``tests/component/runtime/core/store/test_backend.py`` tests allowed and denied operations on a real server.
"""

from dataclasses import dataclass, replace
from typing import Final

from clusterkit.runtime.contract import counters, pauses, queue_watch, schedule_keys, store_keys
from clusterkit.runtime.monitor import store_election
lazy from clusterkit.ops.inventory.model import Cluster, Producer

#: Task results and states, and the channels that announce them.
_RESULTS: Final = "celery-task-meta-*"
#: Saved groups and chord counters.
_GROUPS: Final = "celery-taskset-meta-*"
_SCHEDULE: Final = f"{schedule_keys.PREFIX}*"
#: The scheduler's report and its lock. The report has no task arguments.
_TIMETABLE: Final = f"~{schedule_keys.REPORT} ~{schedule_keys.LOCK}"
#: Reserved for the workers' records of task executions.
_EXECUTIONS: Final = f"{store_keys.EXECUTIONS}*"
#: The ids of revoked and aborted tasks.
_REVOKED: Final = store_keys.REVOKED
#: The workers' counters, the list of expected nodes and the scheduler's lock.
_METRICS: Final = f"~{counters.INDEX}* ~{counters.EXPECTED} ~{schedule_keys.LOCK}"

_CONNECTION: Final = "+ping +client|setname"
_TRANSACTION: Final = "+multi +exec +discard"
_SUBSCRIBE: Final = "+subscribe +unsubscribe"
#: Sentinel commands that redis-py and operators use to find the master.
_FIND_MASTER: Final = f"{_CONNECTION} +sentinel|masters +sentinel|get-master-addr-by-name"

#: Granted to every producer. Sending a task, chain or group needs no access to keys.
_CLIENT: Final = f"{_CONNECTION} {_TRANSACTION} +wait"
#: Sends chords, saves groups and cancels an executor's calls. An ACL cannot require an expiry with SET.
_CHORDS: Final = f"(~{_GROUPS} &{_GROUPS} +set +setex +del +expire +publish)"
#: Waits for results, restores groups, and learns that a task waits because its queue is paused.
_READER: Final = (
    f"~{_RESULTS} &{_RESULTS} +get +mget +exists {_SUBSCRIBE}"
    f" (~{_GROUPS} +get +mget +exists) (~{_REVOKED} +exists +zmscore) (~{pauses.PREFIX}* +mget)"
)
#: Sends and fetches the executor's large values, which only their user may change. Needs `_READER`.
#: INFO has the store's free memory, and an ACL cannot restrict it to one section.
_VALUES: Final = f"~{store_keys.VALUES}{{0}}:* +info (~{store_keys.VALUES}{{0}}:* +set +del +expire)"
#: Starts and resumes named jobs.
_JOBS: Final = f"(~{store_keys.JOBS}* +get +set +zadd +zremrangebyscore)"
#: Lists named jobs.
_JOB_READER: Final = f"(~{store_keys.JOBS}* +get +mget +zrange)"
#: Deletes results. The store does not know which producer a result belongs to.
_FORGET: Final = f"(~{_RESULTS} +del)"
#: Lets an external node compare its version with the cluster's.
_VERSION: Final = f"(~{store_keys.VERSION} +get)"
#: Revokes and aborts tasks.
_REVOKER: Final = f"(~{_REVOKED} +zadd)"
#: Uses `RedBeatSchedulerEntry`, and lists the entries. RedBeat's other keys, such as its lock, stay closed.
_ENTRIES: Final = (
    f"(~{schedule_keys.PREFIX}[^:]* +hget +hgetall +hset +hsetnx +exists +del)"
    f" (~{schedule_keys.DUE} +zadd +zrem +zrank +zscore +zcard +zrange +zrangebyscore +zscan)"
)


@dataclass(frozen=True)
class ResultAcl:
    """One user's ACL rules: ``rules`` for Redis, and ``sentinel`` for Sentinel (empty means no access)."""

    role: str
    """User name: a service role or a producer."""
    purpose: str
    rules: str
    sentinel: str = ""


#: The `default` user is disabled but keeps all permissions, because the server replays its append-only file
#: as `default`. Without permissions it silently skips all transactions and scripts (Redis 7.0, Valkey 8.1),
#: which would lose chords and the schedule.
_ROLES: Final = (
    ResultAcl(
        "operator",
        "Full access for the `clusterkit` command",
        "~* &* +@all",
        "~* &* +@all",
    ),
    ResultAcl(
        "worker",
        "Stores and reads results, counts finished chord tasks, records task executions",
        f"{_CONNECTION} {_TRANSACTION} +time +wait {_SUBSCRIBE} +publish"
        f" ~{_RESULTS} ~{_GROUPS} ~{_EXECUTIONS} ~{_REVOKED} &{_RESULTS} &{_GROUPS}"
        f" ~{store_keys.VALUES}* +info"
        " +get +mget +exists +set +setex +del +expire +incrby"
        " +sadd +sismember +zadd +zcount +zrange +zmscore +zscan +zrem +zremrangebyscore"
        " +rpush +llen +lrange +lrem"
        f" +eval +evalsha +script|load +script|exists {_VERSION}"
        f" (~{store_keys.RUNS}* +ltrim) {_JOBS}",
        _FIND_MASTER,
    ),
    ResultAcl(
        "scheduler",
        "Sends chords, reads results and the outcomes of its runs, maintains the schedule and its lock",
        f"{_CLIENT} {_CHORDS} {_READER} {_VALUES.format('scheduler')} +script|load +script|exists"
        f" (~{_SCHEDULE} +get +set +del +exists +pttl +pexpire +hget +hset +hsetnx +sadd +srem +smembers"
        " +zadd +zrem +zrank +zscore +zrangebyscore +eval +evalsha)"
        f" (~{store_keys.RUNS}* +lrange) {_VERSION}",
        _FIND_MASTER,
    ),
    ResultAcl(
        "flower",
        "Reads results, metrics and the reasons of dead letters, revokes and aborts tasks,"
        " samples the names, sizes and ages of all keys, records faults of the queues",
        f"{_CLIENT} {_READER} +info {_REVOKER} ({_METRICS} +get +mget +exists +zrange)"
        f" ({_TIMETABLE} +get +exists) (~{_GROUPS} +scard +type +memory|usage +zrange +lrange)"
        f" (~{store_keys.REJECTIONS}* +mget)"
        f" +time (~{store_keys.HANGS} ~{_REVOKED} +zrange) (~{store_keys.CHORDS}* +zrange +mget)"
        f" (~{store_keys.COMMITS} +hget) {_JOB_READER} (~{queue_watch.PREFIX}* +set +del)"
        " +dbsize +randomkey (~* +memory|usage +pttl +object|idletime)",
        f"{_FIND_MASTER} +sentinel|ckquorum +sentinel|master +sentinel|slaves",
    ),
    ResultAcl(
        "retry",
        "Carries out, records and lists the actions of administrators in Flower, and stores the queues'"
        " waits; cannot store a result",
        f"{_CONNECTION} (~{_RESULTS} +get +del) (~{store_keys.SETTLED}* +set)"
        f" (~{_RESULTS} ~{store_keys.SETTLED}* +eval) (~{store_keys.AUDIT} +rpush +lrange)"
        # Not the pauses of hosts (`pauses.of_host`).
        f" (~{pauses.PREFIX}[^@]* +set +del) +wait (~{store_keys.REPLICATED} ~{store_keys.WRITE_TEST} +set)"
        f" (~{schedule_keys.REQUESTS} +sadd +srem +expire) (~{_REVOKED} +zmscore) (~{store_keys.TASKS} +get)"
        f" (~{store_keys.WAITS} +get +set) (~{queue_watch.OVERDUE} +get)"
        f" (~{_GROUPS}.s +exists)"  # whether the chord of a retried task is still open
        f" (~{schedule_keys.ANSWER}* {_TIMETABLE} +get +exists)",
        _FIND_MASTER,
    ),
    ResultAcl(
        "replication",
        "A replica connecting to its master, and the watchdog that fences replicas and compares positions",
        f"{_CONNECTION} +psync +replconf +replicaof +info +client|list +config|get +config|set"
        f" (~{store_election.MARK} +get +set)",
        "+sentinel|master +sentinel|get-master-addr-by-name",
    ),
    ResultAcl(
        "sentinel",
        "A Sentinel connecting to the servers and to other Sentinels",
        # Valkey 9.0.0 sends FAILOVER ABORT with every promotion (valkey #2780).
        "&__sentinel__:hello +ping +info +role +multi +exec +publish +subscribe +slaveof +replicaof"
        " +failover +config|rewrite +client|setname +client|kill +script|kill",
        "&__sentinel__:hello +ping +publish +client|setname +sentinel|is-master-down-by-addr",
    ),
)


def matrix(cluster: Cluster, database: int = 0) -> tuple[ResultAcl, ...]:
    """Return the least-privilege ACL of every result store user."""
    like = {role.role: role for role in _ROLES}
    if cluster.schedule_from_tasks:
        like["worker"] = replace(like["worker"], rules=f"{like['worker'].rules} {_ENTRIES}")
    external = (
        replace(like[role], role=user) for user, role in cluster.external_users.items() if role in like
    )
    users = (*like.values(), *(_producer(producer) for producer in cluster.all_producers), *external)
    # A client sends no SELECT for database 0.
    return (
        tuple(replace(user, rules=f"+select|{database} {user.rules}") for user in users)
        if database
        else users
    )


def _producer(producer: Producer) -> ResultAcl:
    permissions = (
        (producer.results or producer.chords, "sends chords", _CHORDS),
        (producer.results, "reads results", _READER),
        (producer.results, "runs named jobs", _JOBS),
        (producer.results, "sends large values", _VALUES.format(producer.user)),
        (producer.forget, "deletes results", _FORGET),
        (producer.revoke, "revokes and aborts tasks", _REVOKER),
        (producer.schedule, "changes the schedule", _ENTRIES),
    )
    may = ", ".join(what for granted, what, _ in permissions if granted) or "has access to no key"
    rules = " ".join([_CLIENT, *(rule for granted, _, rule in permissions if granted)])
    purpose = f"The producer named `{producer.name}`: {may}; cannot store a result"
    return ResultAcl(producer.user, purpose, rules, _FIND_MASTER)
