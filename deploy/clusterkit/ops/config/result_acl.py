"""Who may do what at the result store: data for the role ``valkey`` and for the reference document.

The rules are those of Valkey's and Redis's ACL (``ACL SETUSER``). A pair of parentheses is a selector: its
commands are allowed on its own keys and channels alone, whatever else the user may do elsewhere.
``tests/unit/runtime/store/test_backend.py`` tries both sides of each against a server, with Celery's own client.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from clusterkit.runtime._config import counters, schedule_keys
from clusterkit.runtime._store import revokes

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster, Producer

#: What a task returned, its state, and the channel on which that is told.
_RESULTS: Final = "celery-task-meta-*"
#: A saved group, and what a chord has counted so far.
_GROUPS: Final = "celery-taskset-meta-*"
_SCHEDULE: Final = f"{schedule_keys.PREFIX}*"
#: Reserved for what workers note down of the tasks they ran.
_EXECUTIONS: Final = "clusterkit:executions:*"
#: The ids of revoked and aborted tasks.
_REVOKED: Final = revokes.KEY
#: What worker nodes count and which there should be; the scheduler's lock.
_METRICS: Final = f"~{counters.INDEX}* ~{counters.EXPECTED} ~{schedule_keys.LOCK}"
#: What waits in the app's outbox (`clusterkit.runtime.outbox.backlog`).
_OUTBOX: Final = "clusterkit:outbox"

_CONNECTION: Final = "+ping +client|setname"
_TRANSACTION: Final = "+multi +exec +discard"
_WAITING: Final = "+subscribe +unsubscribe"
#: What redis-py asks Sentinel to find the master, and what people ask for.
_FIND_MASTER: Final = f"{_CONNECTION} +sentinel|masters +sentinel|get-master-addr-by-name"

#: What every producer has. Sending a task, a chain or a group needs no key.
_CLIENT: Final = f"{_CONNECTION} {_TRANSACTION} +wait"
#: Sends chords, saves groups and cancels an executor's calls. An ACL cannot require an expiry with SET.
_CHORDS: Final = f"(~{_GROUPS} &{_GROUPS} +set +setex +del +expire +publish)"
#: Waits for results, and restores groups.
_READER: Final = (
    f"~{_RESULTS} &{_RESULTS} +get +mget +exists {_WAITING}"
    f" (~{_GROUPS} +get +mget +exists) (~{_REVOKED} +exists +zmscore)"
)
#: Deletes results. The store does not know which producer a result belongs to.
_FORGETTER: Final = f"(~{_RESULTS} +del)"
#: Revokes and aborts tasks.
_REVOKER: Final = f"(~{_REVOKED} +zadd)"


@dataclass(frozen=True)
class ResultRights:
    """The rights of one user, at the servers and at the Sentinels ("": not known there)."""

    role: str
    """Its name there: of a role, or of a producer."""
    purpose: str
    rules: str
    sentinel: str = ""

    def to_ansible(self) -> dict[str, str]:
        """Return an item of the role's variable ``valkey_users``."""
        return {"name": self.role, "rules": self.rules, "sentinel_rules": self.sentinel}


#: The user `default`, as whom a connection starts, is switched off besides: nobody can be it. It keeps all
#: rights, for as `default` a server reads its own file when it starts; without rights it skips every
#: transaction and script in it, without a word (Redis 7.0, Valkey 8.1): chords and schedule would be gone.
_ROLES: Final = (
    ResultRights(
        "operator",
        "The person who runs the cluster, and the deployment itself",
        "~* &* +@all",
        "~* &* +@all",
    ),
    ResultRights(
        "worker",
        "Stores what tasks returned, counts chords, waits for results; keeps a note of executions",
        f"{_CONNECTION} {_TRANSACTION} +time +wait {_WAITING} +publish"
        f" ~{_RESULTS} ~{_GROUPS} ~{_EXECUTIONS} ~{_REVOKED} &{_RESULTS} &{_GROUPS}"
        " +get +mget +exists +set +setex +del +expire +incrby"
        " +sadd +sismember +zadd +zcount +zrange +zmscore +zscan +zremrangebyscore"
        " +rpush +llen +lrange"
        " +eval +evalsha +script|load +script|exists",
        _FIND_MASTER,
    ),
    ResultRights(
        "scheduler",
        "What a producer may, and the schedule with its lock; tells what waits in the outbox",
        f"{_CLIENT} {_CHORDS} {_READER} +script|load +script|exists"
        f" (~{_SCHEDULE} +get +set +del +exists +pttl +pexpire +hget +hset +hsetnx +sadd +srem +smembers"
        " +zadd +zrem +zrank +zscore +zrangebyscore +eval +evalsha)"
        f" (~{_OUTBOX} +set)",
        _FIND_MASTER,
    ),
    ResultRights(
        "flower",
        "Looks at results, revokes and aborts tasks; reads what metrics are made of",
        f"{_CLIENT} {_READER} +info {_REVOKER} ({_METRICS} +get +mget +exists +zrange)",
        _FIND_MASTER,
    ),
    ResultRights(
        "replication",
        "A replica, at its master",
        "+ping +psync +replconf",
    ),
    ResultRights(
        "sentinel",
        "A Sentinel, at the servers and at the other Sentinels",
        "&__sentinel__:hello +ping +info +role +multi +exec +publish +subscribe +slaveof +replicaof"
        " +config|rewrite +client|setname +client|kill +script|kill",
        "&__sentinel__:hello +ping +publish +client|setname +sentinel|is-master-down-by-addr",
    ),
)


def matrix(cluster: Cluster) -> tuple[ResultRights, ...]:
    """Return the rights of every user of ``cluster``'s result store, the narrowest that work."""
    return (*_ROLES, *(_producer(one) for one in cluster.all_producers))


def _producer(producer: Producer) -> ResultRights:
    permissions = (
        (producer.results or producer.chords, "sends chords", _CHORDS),
        (producer.results, "reads results", _READER),
        (producer.forget, "deletes results", _FORGETTER),
        (producer.revoke, "revokes and aborts tasks", _REVOKER),
    )
    may = ", ".join(what for granted, what, _ in permissions if granted) or "has access to no key"
    rules = " ".join([_CLIENT, *(rule for granted, _, rule in permissions if granted)])
    purpose = f"Producer {producer.name}: {may}; cannot store a result"
    return ResultRights(producer.user, purpose, rules, _FIND_MASTER)
