"""The RabbitMQ definitions of a cluster: users, permissions, exchanges, queues, bindings and policies.

The definitions target the newest RabbitMQ; `capabilities.fitted` removes what an older broker rejects. Task
queues have only one argument, `x-queue-type`, because Celery workers redeclare them that way and RabbitMQ
rejects a mismatch with error 406. All other queue settings are policies, which can be changed while a queue
holds messages.
"""

import base64
import hashlib
import hmac
import re
from dataclasses import dataclass, field, replace
from typing import Any, Final
lazy from collections.abc import Iterable, Mapping

from clusterkit.ops.config import sizes
from clusterkit.ops.config.servers import Servers
from clusterkit.runtime.contract import app_queues, inspection, notices
from clusterkit.runtime.contract.cluster_file import NODE
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.node_name import SLOT_PATTERN
from clusterkit.runtime.contract.queues import COMMANDS_EXCHANGE, DUE_EXCHANGE, OTHER_DUE, REVOKES, due_queue
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS, UNLIMITED_DELIVERIES
lazy from clusterkit.ops.inventory.model import Cluster, Producer, WorkerNode
lazy from clusterkit.ops.state.credentials.secrets import Secrets

#: The topic exchange tasks are published to (`clusterkit.runtime.contract.queues.EXCHANGE`).
EXCHANGE: Final = "celery"
#: When the dead-letter queue is full, further messages stay in their source queue. None are dropped.
DEAD_LETTERS_MAX_LENGTH: Final = 1_000_000
#: Delivery limit of a dead-letter notification. High enough for worker restarts, but finite in case the
#: message crashes its consumer.
_NOTIFICATION_DELIVERY_LIMIT: Final = 100

#: Levels of delayed delivery: level n holds a message 2^n seconds (kombu's native_delayed_delivery).
DELAY_BITS: Final = 28
DELAY_EXCHANGE: Final = "celery_delayed_delivery"
#: Routes every message to `OTHER_DUE`. It is RabbitMQ's second built-in headers exchange, because two
#: clusters use nearly all of the 100 exchanges that Amazon MQ's smallest broker allows.
OTHER_DUE_EXCHANGE: Final = "amq.match"
#: The exchange that delayed messages are published to.
DELAY_ENTRY: Final = f"celery_delayed_{DELAY_BITS - 1}"
#: The start of the names of the temporary queues, and the policy, that test a broker (`health.preflight`).
PROBE_PREFIX: Final = "celery.preflight."

#: Redelivery delay in ms, multiplied by the number of failed deliveries. A task that kills its process uses
#: up its 21 deliveries in 53 s instead of 0.3 s (RabbitMQ 4.3.6).
RETRY_DELAY: Final = 250
#: Maximum redelivery delay in ms.
LONGEST_RETRY_DELAY: Final = 5_000

#: Delay in ms before messages delivered through a lost broker node are redelivered. RabbitMQ 4.3 waits 60 s
#: for the node to return, but our workers have by then reconnected elsewhere and cancelled those tasks.
DISCONNECTED_TIMEOUT: Final = 0

#: RabbitMQ's default `consumer_timeout` in ms, used as the minimum.
DEFAULT_CONSUMER_TIMEOUT: Final = 1_800_000
#: Seconds added to the consumer timeout. RabbitMQ checks it once a minute, and a worker needs time to kill
#: an overrunning task and start the next.
CONSUMER_TIMEOUT_MARGIN: Final = 300

_NOTHING: Final = "^$"
#: Matches no routing key. `^$` would not do, because a key can be empty.
_NO_KEY: Final = "(?!)"
_UUID = "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_DELAYED = "celery_delayed_([0-9]|1[0-9]|2[0-7]|delivery|due)"
_NODE, _HOST = "[a-z][a-z0-9_-]*", "[A-Za-z0-9._-]+"
_PIDBOX, _REPLIES, _EVENTS = r"celery\.pidbox", r"reply\.celery\.pidbox", "celeryev"
_PRODUCER_REPLIES: Final = re.escape(inspection.REPLIES)
_NOTICES: Final = re.escape(notices.EXCHANGE)
#: The queues that RabbitMQ names. Any other pattern would also let a producer declare an exchange, and from
#: there dead-letter its own messages to the task exchange with any routing key.
_SERVER_NAMED: Final = r"amq\.gen-.*"
#: The queues, and the exchanges of the same names, whose messages wait for an operator.
_KEPT: Final = f"{re.escape(DEAD_LETTERS)}|{re.escape(FAILED)}"


@dataclass(frozen=True)
class Permissions:
    """The permissions of one broker user. The patterns are PCRE regular expressions."""

    role: str
    """A service role or a producer. `Servers.user` has the user's name."""
    purpose: str
    """Description for the reference page."""
    tags: tuple[str, ...] = ()
    """RabbitMQ user tags, which control access to the HTTP API."""
    configure: str = _NOTHING
    """Names the user may declare and delete."""
    write: str = _NOTHING
    """Exchanges the user may publish to, and queues it may bind."""
    read: str = _NOTHING
    """Queues the user may consume from, and exchanges it may bind to."""
    routing_keys: dict[str, str] = field(default_factory=dict)
    """Allowed routing keys by topic exchange. Exchanges that are not listed are unrestricted."""


def matrix(cluster: Cluster) -> tuple[Permissions, ...]:
    """Return the least-privilege permissions of every broker user.

    tests/integration/servers/test_permissions.py tests allowed and denied operations against a real broker.
    """
    built_in = (
        Permissions(
            "operator",
            "Used by the `clusterkit` command. This user is an administrator with full access",
            ("administrator",),
            *(".*",) * 3,
        ),
        _worker(cluster),
        *(_producer(producer) for producer in cluster.all_producers),
        _publisher(
            "scheduler",
            "Used by the scheduler to publish periodic tasks",
            cluster.queues,
        ),
        _flower(),
        Permissions(
            "retry",
            "Used by Flower to list and retry failed tasks and dead letters",
            write=_names(EXCHANGE, _EVENTS),
            read=_names(_KEPT),
            routing_keys={EXCHANGE: _names(_either(cluster.queues))},
        ),
        # On 3.10 the HTTP API lists queues only for users with vhost permissions, even empty ones.
        Permissions("monitor", "Used for metrics and health checks; cannot read messages", ("monitoring",)),
    )
    scaler = Permissions("scaler", "Used by an autoscaler to read the lengths of queues", ("management",))
    in_app = {
        "worker",
        "scheduler",
        *(producer.user for producer in cluster.producers if producer.app_queues),
    }
    users = [_with_app_queues(cluster, user) if user.role in in_app else user for user in built_in]
    like = {user.role: user for user in (*users, scaler)}
    external = {user: replace(like[role], role=user) for user, role in cluster.external_users.items()}
    for name, node in cluster.external.items():
        external[NODE + name] = _with_app_queues(cluster, _external(cluster, node))
    return (*users, *external.values())


def _with_app_queues(cluster: Cluster, user: Permissions) -> Permissions:
    # RabbitMQ's permissions do not distinguish a queue from an exchange of the same name.
    if not (names := (*cluster.app_queues, *cluster.app_exchanges)):
        return user
    own = app_queues.pattern(names, cluster.queues)
    return replace(
        user, configure=f"{user.configure}|{own}", write=f"{user.write}|{own}", read=f"{user.read}|{own}"
    )


def _worker(cluster: Cluster) -> Permissions:
    queues = _either(cluster.queues)
    # Any node name, not only the inventory's: a removed node runs until its replacement serves, and
    # `cluster release` starts nodes without changing permissions. Nodes on hosts share this user anyway.
    control = rf"{_NODE}{SLOT_PATTERN}@{_HOST}\.{_PIDBOX}"
    return Permissions(
        "worker",
        "Used by worker nodes to consume and publish tasks, keep failed tasks, send events and answer control"
        " commands",
        configure=_names(EXCHANGE, queues, _DELAYED, _EVENTS, _PIDBOX, _REPLIES, control),
        # From RabbitMQ 4.3, checking that the dead-letter queue exists requires some permission on it
        # (rabbitmq-server #16272). `write` is the safest: it allows neither reading nor removing messages.
        write=_names(EXCHANGE, queues, _DELAYED, _EVENTS, _REPLIES, _PRODUCER_REPLIES, control, _KEPT),
        read=_names(EXCHANGE, queues, _DELAYED, _PIDBOX, control, re.escape(NOTIFICATIONS)),
        routing_keys={DEAD_LETTERS: _NO_KEY},  # the exchange has the queue's name
    )


def _external(cluster: Cluster, node: WorkerNode) -> Permissions:
    worker, commands = replace(_worker(cluster), role=NODE + node.name), re.escape(COMMANDS_EXCHANGE)
    control = rf"{node.name}{SLOT_PATTERN}@{_HOST}\.{_PIDBOX}"
    return replace(
        worker,
        # RabbitMQ has one permission for declaring and deleting.
        configure=_names(_EVENTS, _PIDBOX, _REPLIES, control),
        read=_names(_either(node.queues), commands, _PIDBOX, control, re.escape(NOTIFICATIONS)),
        # A listed exchange allows no binding, or the node of a queue `celery` could copy every task.
        routing_keys={**worker.routing_keys, EXCHANGE: ".*"},
    )


def _producer(producer: Producer) -> Permissions:
    purpose = f"Used by the producer named `{producer.name}` to publish immediate and delayed tasks"
    keys = []
    if producer.revoke:
        purpose += ", and to revoke and abort tasks"
        keys.append(re.escape(REVOKES))
    if not producer.inspect:
        return _publisher(producer.user, purpose, producer.queues, *keys)
    return replace(
        _publisher(
            producer.user,
            f"{purpose}, and to inspect workers",
            producer.queues,
            *keys,
            inspection.ROUTING_KEY,
        ),
        configure=_names(_SERVER_NAMED),
        write=_names(EXCHANGE, DELAY_ENTRY, _NOTICES, _SERVER_NAMED),
        read=_names(_PRODUCER_REPLIES, _SERVER_NAMED),
    )


def _publisher(role: str, purpose: str, queue_names: Iterable[str], *keys: str) -> Permissions:
    queues = _either(queue_names)
    return Permissions(
        role,
        purpose,
        write=_names(EXCHANGE, DELAY_ENTRY, _NOTICES),
        routing_keys={EXCHANGE: _names(queues, *keys), DELAY_ENTRY: rf"^([01]\.){{{DELAY_BITS}}}{queues}$"},
    )


def _flower() -> Permissions:
    reply_queue = rf"{_UUID}\.{_REPLIES}"
    own_events = rf"{_EVENTS}\.{_UUID}"
    return Permissions(
        "flower",
        "Used by Flower and `celery inspect` for events, control commands and metrics; cannot send or read"
        " tasks",
        ("monitoring",),
        configure=_names(_EVENTS, own_events, _PIDBOX, _REPLIES, reply_queue),
        write=_names(own_events, _PIDBOX, reply_queue),
        read=_names(_EVENTS, _NOTICES, own_events, _REPLIES, reply_queue),
    )


def _either(names: Any) -> str:
    # A dot is the only character of a queue name that needs escaping.
    return f"({'|'.join(names)})".replace(".", r"\.")


def _names(*patterns: str) -> str:
    return f"^({'|'.join(patterns)})$"


def definitions(cluster: Cluster, secrets: Secrets, disks: Mapping[str, int] | None = None) -> dict[str, Any]:
    """Return the definitions document for `rabbitmqctl import_definitions` or the HTTP API.

    The document is deterministic and importing it is idempotent. An import never deletes anything, such as
    the `guest` user or a queue that was removed from the inventory. For ``disks``, see `declared`.
    """
    servers = Servers(cluster, secrets)
    vhost = servers.vhost
    users = {user: rights for rights in matrix(cluster) for user in servers.users(rights.role)}
    return {
        "vhosts": [{"name": vhost}],
        "users": [
            _user_definition(user, servers.users(definition.role)[user], definition.tags)
            for user, definition in users.items()
        ],
        "permissions": [
            {
                "user": user,
                "vhost": vhost,
                "configure": definition.configure,
                "write": definition.write,
                "read": definition.read,
            }
            for user, definition in users.items()
        ],
        "topic_permissions": [
            {"user": user, "vhost": vhost, "exchange": exchange, "write": keys, "read": _NOTHING}
            for user, definition in users.items()
            for exchange, keys in definition.routing_keys.items()
        ],
        **declared(cluster, vhost, disks),
    }


def declared(
    cluster: Cluster, vhost: str = "/", disks: Mapping[str, int] | None = None
) -> dict[str, list[dict[str, Any]]]:
    """Return the cluster's exchanges, queues, bindings and policies in RabbitMQ's definitions format.

    ``disks`` has the MiB of each inspected host's disk, which the limits of the failed tasks follow.
    """
    failed_length, failed_mib = sizes.failed_tasks(cluster, disks or {})
    sections = {
        "exchanges": [
            *(_exchange(name) for name in (EXCHANGE, DEAD_LETTERS, FAILED, *_delay_exchanges())),
            _exchange(DUE_EXCHANGE) | {"arguments": {"alternate-exchange": OTHER_DUE_EXCHANGE}},
            _exchange(notices.EXCHANGE),
            _exchange(inspection.REPLIES) | {"type": "direct"},
            *([_exchange(COMMANDS_EXCHANGE)] if cluster.external else ()),
        ],
        "queues": [
            *(_classic_queue(name) if cluster.stock else _queue(name) for name in cluster.queues),
            _queue(DEAD_LETTERS),
            _queue(NOTIFICATIONS),
            _queue(FAILED),
            *(
                _queue(_level(level), _forwarding(_next_after(level), 2**level))
                for level in range(DELAY_BITS)
            ),
            *_due_queues(cluster),
        ],
        "bindings": [
            *_task_bindings(cluster),
            _binding(FAILED, FAILED, FAILED),
            *_delay_bindings(),
            _binding(OTHER_DUE_EXCHANGE, OTHER_DUE, "#"),
        ],
        "policies": [
            *(() if cluster.stock else (_queue_policy(cluster, name) for name in cluster.queues)),
            _policy(
                DEAD_LETTERS,
                {
                    "delivery-limit": UNLIMITED_DELIVERIES,
                    "max-length": _dead_letter_capacity(cluster),
                    "overflow": "reject-publish",
                },
            ),
            # A notification is rejected when it is the only copy, because the dead-letter queue was missing.
            _policy(
                NOTIFICATIONS,
                {
                    "dead-letter-exchange": "",
                    "dead-letter-routing-key": DEAD_LETTERS,
                    "dead-letter-strategy": "at-least-once",
                    "delivery-limit": _NOTIFICATION_DELIVERY_LIMIT,
                    "max-length": _dead_letter_capacity(cluster),
                    "overflow": "reject-publish",
                },
            ),
            _policy(
                FAILED,
                {
                    "delivery-limit": UNLIMITED_DELIVERIES,
                    "message-ttl": cluster.failed_max_days * 86_400_000,
                    "max-length": failed_length,
                    "max-length-bytes": failed_mib * sizes.MIB,
                    "overflow": "reject-publish",  # the worker then dead-letters the task
                },
            ),
            # Not a binding: a stock worker binds the task exchange too, and a task would take both routes.
            _policy(DELAY_EXCHANGE, {})
            | {"apply-to": "exchanges", "definition": {"alternate-exchange": DUE_EXCHANGE}},
        ],
    }
    return {kind: [{**item, "vhost": vhost} for item in items] for kind, items in sections.items()}


def _dead_letter_capacity(cluster: Cluster) -> int:
    """Return the length of the dead-letter queues, which can take all messages of any one task queue."""
    return max([DEAD_LETTERS_MAX_LENGTH, *(queue.max_length for queue in cluster.queues.values())])


def members(cluster: Cluster) -> list[dict[str, str]]:
    """Return the host name, Erlang node name and address of each broker, for the `rabbitmq` role."""
    return [
        {
            "name": host,
            "node": f"rabbit-{cluster.name}@"
            + (cluster.internal_name(host) if cluster.on_hosts else "localhost"),
            "address": cluster.listen_address(host),
        }
        for host in cluster.group("brokers")
    ]


def consumer_timeout_ms(cluster: Cluster, queue: str = "") -> int:
    """Return RabbitMQ's `consumer_timeout` in milliseconds, for ``queue`` or for the whole cluster.

    The broker requeues a message that is not acknowledged within this timeout. With late acknowledgement, a
    worker node can hold a message for ``number of queues * prefetch_multiplier * time_limit`` seconds.
    The timeout is 300 s more than the longest such time of any consuming node, and at least 30 minutes.
    If a task sets a longer time limit of its own, increase the node's ``time_limit`` to match.

    From RabbitMQ 3.12 a policy sets the timeout per queue. Older versions use the cluster-wide value.
    """
    nodes = [node for node in cluster.worker_nodes if not queue or queue in node.queues]
    longest = max(map(cluster.longest_hold_of, nodes), default=0)
    return max((longest + CONSUMER_TIMEOUT_MARGIN) * 1_000, DEFAULT_CONSUMER_TIMEOUT)


def _user_definition(name: str, password: str, tags: Iterable[str]) -> dict[str, Any]:
    """Return a broker user in RabbitMQ's definitions format."""
    return {
        "name": name,
        "password_hash": password_hash(name, password),
        "hashing_algorithm": "rabbit_password_hashing_sha256",
        "tags": list(tags),
        "limits": {},
    }


def password_hash(user: str, password: str) -> str:
    """Return RabbitMQ's salted SHA-256 hash of ``password``.

    The salt is derived from the user name and password, so the definitions change only with the password,
    while two users with the same password still get different hashes.
    """
    salt = hmac.digest(password.encode(), f"rabbitmq:{user}".encode(), "sha256")[:4]
    return base64.b64encode(salt + hashlib.sha256(salt + password.encode()).digest()).decode()


def _exchange(name: str) -> dict[str, Any]:
    return {
        "name": name,
        "type": "topic",
        "durable": True,
        "auto_delete": False,
        "internal": False,
        "arguments": {},
    }


def _queue(name: str, arguments: dict[str, Any] | None = None) -> dict[str, Any]:
    return {
        "name": name,
        "durable": True,
        "auto_delete": False,
        "arguments": {"x-queue-type": "quorum", **(arguments or {})},
    }


def _classic_queue(name: str) -> dict[str, Any]:
    return {**_queue(name), "arguments": {}}


def _binding(source: str, destination: str, routing_key: str, kind: str = "queue") -> dict[str, Any]:
    return {
        "source": source,
        "destination": destination,
        "destination_type": kind,
        "routing_key": routing_key,
        "arguments": {},
    }


def pattern_of(queue: str) -> str:
    """Return the pattern of the policy of ``queue``."""
    return f"^{queue.replace('.', '[.]')}$"


def _policy(queue: str, definition: dict[str, Any]) -> dict[str, Any]:
    # Match exactly one queue: only one policy applies per queue, and none may match a delay queue.
    return {
        "name": queue,
        "pattern": pattern_of(queue),
        "apply-to": "queues",
        "definition": {**definition, "consumer-disconnected-timeout": DISCONNECTED_TIMEOUT},
        "priority": 0,
    }


def _queue_policy(cluster: Cluster, name: str) -> dict[str, Any]:
    settings = cluster.queues[name]
    return _policy(
        name,
        {
            # `at-least-once` keeps a message in its queue until the dead-letter queue has accepted it.
            # It requires `reject-publish`.
            "dead-letter-exchange": DEAD_LETTERS,
            "dead-letter-strategy": "at-least-once",
            "overflow": "reject-publish",
            "delivery-limit": settings.delivery_limit,
            "max-length": settings.max_length,
            "consumer-timeout": consumer_timeout_ms(cluster, name),
            "delayed-retry-type": "failed",
            "delayed-retry-min": RETRY_DELAY,
            "delayed-retry-max": LONGEST_RETRY_DELAY,
        },
    )


def _task_bindings(cluster: Cluster) -> list[dict[str, Any]]:
    bindings = [_binding(DEAD_LETTERS, queue, "#") for queue in (DEAD_LETTERS, NOTIFICATIONS)]
    for queue in cluster.queues:
        delayed = f"#.{queue}"
        bindings += [
            _binding(EXCHANGE, queue, queue),
            _binding(EXCHANGE, queue, delayed),
            _binding(DUE_EXCHANGE, due_queue(queue), delayed),
        ]
    for key in (REVOKES, inspection.ROUTING_KEY) if cluster.external else ():
        bindings.append(_binding(EXCHANGE, COMMANDS_EXCHANGE, key, "exchange"))
    return bindings


def _level(level: int) -> str:
    return f"celery_delayed_{level}"


def _delay_exchanges() -> list[str]:
    return [*(_level(level) for level in range(DELAY_BITS)), DELAY_EXCHANGE]


def _next_after(level: int) -> str:
    return _level(level - 1) if level else DELAY_EXCHANGE


def _forwarding(exchange: str, seconds: int) -> dict[str, Any]:
    """Return the arguments of a queue that passes each message to ``exchange`` after ``seconds``."""
    return {
        "x-overflow": "reject-publish",
        "x-message-ttl": seconds * 1_000,
        "x-dead-letter-exchange": exchange,
        "x-dead-letter-strategy": "at-least-once",
    }


def _due_queues(cluster: Cluster) -> list[dict[str, Any]]:
    """Return the queues between the delay queues, which all tasks share, and the task queues.

    A queue stops forwarding when its targets have refused 32 messages (RabbitMQ's
    `dead_letter_worker_consumer_prefetch`). So a full or missing task queue stops only its own due queue.
    """
    at_once = _forwarding(EXCHANGE, 0)
    return [
        *(_queue(due_queue(name), at_once | {"x-dead-letter-routing-key": name}) for name in cluster.queues),
        _queue(OTHER_DUE, at_once),
    ]


def _delay_bindings() -> list[dict[str, Any]]:
    """Return the bindings of the delay queues. A message waits 2^n s if bit n of its routing key is 1.

    They are those of kombu's ``declare_native_delayed_delivery_exchanges_and_queues``, except that
    `DELAY_ENTRY` routes straight to a message's first queue, not through one exchange for each leading zero.
    A stock worker adds kombu's route again. Both routes end in the same queue, which gets one copy.
    """
    bindings = [
        _binding(DELAY_ENTRY, _level(DELAY_BITS - 1 - zeros), f"{'0.' * zeros}1.#")
        for zeros in range(DELAY_BITS)
    ]
    bindings.append(_binding(DELAY_ENTRY, DELAY_EXCHANGE, f"{'0.' * DELAY_BITS}#", "exchange"))
    for level in reversed(range(DELAY_BITS - 1)):
        higher_bits = "*." * (DELAY_BITS - 1 - level)
        bindings += [
            _binding(_level(level), _level(level), f"{higher_bits}1.#"),
            _binding(_level(level), _next_after(level), f"{higher_bits}0.#", "exchange"),
        ]
    return bindings
