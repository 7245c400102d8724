"""What a cluster says of itself, asked once: the broker, the worker nodes, the result store and the hosts.

Answers are kept as they came, so that tests can go by recorded ones.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from kombu.exceptions import OperationalError
from redis.exceptions import RedisError

from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.config import addresses, topology
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations import baseline, prepare, schedule
from clusterkit.ops.remote import queue_problems, schedule_problems, session
from clusterkit.ops.state import audit
from clusterkit.ops.state import secrets as secret_store
from clusterkit.runtime._config.cluster_file import ClusterFile
from clusterkit.runtime._config.node_name import logical
from clusterkit.runtime._store.connection import RETRY_TIMEOUT, store_client
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from celery import Celery

    from clusterkit.ops.common.progress import Progress
    from clusterkit.ops.inventory.model import Cluster, Group, WorkerNode

Answer = dict[str, Any]

#: What is asked of each broker node and each queue (RabbitMQ's HTTP API).
_NODE: Final = (
    *("name", "running", "mem_used", "mem_limit", "disk_free", "disk_free_limit"),
    *("mem_alarm", "disk_free_alarm"),
)
_QUEUE: Final = (
    *("name", "consumers", "messages_ready", "policy", "operator_policy"),
    "effective_policy_definition",
)
_RIGHTS: Final = ("users", "permissions", "topic_permissions")
_CONTROL_QUEUE: Final = ".celery.pidbox"
#: Attributes of tasks that matter here; a worker node tells those that are set.
_OF_TASKS: Final = ("time_limit", "priority")
#: Seconds within which a worker node has to answer.
_ANSWER: Final = 5.0
_STORE_TIMEOUT: Final = 5.0
_SETTINGS: Final = ("maxmemory", "maxmemory-policy", "appendonly")


@dataclass(frozen=True)
class Worker:
    """What one worker node says, by its name in the inventory; ``wanted`` is None when it is not there."""

    name: str
    wanted: WorkerNode | None
    slots: int
    queues: tuple[str, ...]
    active: tuple[Answer, ...]
    """Tasks that run, each with ``time_start`` in seconds since 1970."""
    waiting: tuple[Answer, ...]
    """Tasks that the node has taken, and that have not begun."""
    stats: Answer

    @property
    def service(self) -> str:
        """What its service is called."""
        return f"worker-{self.name.partition('@')[0]}"


@dataclass(frozen=True)
class Facts:
    """All that the rules go by. Times are in seconds since 1970."""

    cluster: Cluster
    """The whole inventory, with the worker nodes of drained hosts."""
    now: float
    version: str
    """RabbitMQ's."""
    brokers: list[Answer]
    queues: list[Answer]
    rights: dict[str, list[Answer]]
    """Users and permissions, as definitions have them."""
    own_rights: dict[str, list[Answer]]
    """The same as the inventory has them."""
    workers: dict[str, dict[str, Any]]
    """Of each control command the answers, by Celery's name of the worker node."""
    store: Answer
    """What the result store's master has used of its memory, in bytes, and some of its settings."""
    schedule: list[Answer]
    """The definitions of the schedule's entries."""
    tasks: Mapping[str, str | None]
    """The tasks of the release with their queues; None: the default queue."""
    backed_up: float | None
    secrets_changed: float
    """When passwords or certificates changed last."""
    refused: tuple[str, ...]
    """Why the next `cluster-up` would be refused."""
    drift: dict[str, list[str]] | None = field(default_factory=dict)
    """What was changed by hand on each host, if that was asked for; None when nobody can tell."""
    schedule_problems: tuple[tuple[str, str], ...] = ()
    """Why entries of the schedule are not sent, each with its next step."""
    members_down: dict[str, list[str]] = field(default_factory=dict)
    """Running broker node -> the quorum queues whose member on it is down."""

    @cached_property
    def nodes(self) -> tuple[Worker, ...]:
        """The worker nodes that take tasks; not those that were replaced and only finish theirs."""
        wanted = dict(self.cluster.expected_nodes())
        return tuple(
            Worker(
                logical(name),
                wanted.get(logical(name)),
                stats["pool"].get("max-concurrency") or 1,
                tuple(queue["name"] for queue in self.workers["active_queues"][name]),
                tuple(self.workers["active"].get(name, ())),
                tuple(self.workers["reserved"].get(name, ())),
                stats,
            )
            for name, stats in self.workers["stats"].items()
            if self.workers["active_queues"].get(name)
        )

    def on_host(self, group: Group, command: str) -> str:
        """Return how to run a program of the kit's that is on the hosts of ``group`` alone."""
        program = f"{self.cluster.home}/bin/{command}"
        return (
            f"on {' and '.join(self.cluster.group(group))}: sudo {program}" if self.cluster.tls else program
        )

    def queue_of(self, task: str) -> str:
        """Return the queue of a task of the release."""
        return self.tasks.get(task) or self.cluster.default_queue


def collect(cluster: Cluster, progress: Progress, *, drift: bool = False) -> Facts:
    """Ask everybody at the same time; nothing is changed.

    Raises:
        ClusterUnreachableError: the broker or the result store does not answer.
    """
    app = session.operator_app(cluster)
    with ThreadPoolExecutor(2, thread_name_prefix="doctor") as pool:
        said = pool.submit(_ask_cluster, cluster, app)
        kept = pool.submit(_ask_store, cluster)
        refused = _look_at_hosts(cluster, progress)
    state = cluster.state_dir
    return Facts(
        cluster=loader.load(str(cluster.directory), cluster.root),
        now=time.time(),
        tasks=ClusterFile.load(state / "operator.json").tasks,
        backed_up=audit.last_backup(cluster),
        secrets_changed=max(path.stat().st_mtime for path in _secrets(state)),
        refused=refused,
        drift=baseline.drift(addresses.resolved(cluster)) if drift else {},
        **said.result(),
        **kept.result(),
    )


def _ask_cluster(cluster: Cluster, app: Celery) -> dict[str, Any]:
    with session.administrator(cluster) as broker:
        brokers, queues = broker.items("nodes", *_NODE), broker.items("queues/%2F", *_QUEUE)
        return {
            "version": broker.version(),
            "brokers": brokers,
            "queues": queues,
            "members_down": queue_problems.members_down(broker),
            "rights": _rights(broker.definitions()),
            "own_rights": _rights(topology.definitions(cluster, secret_store.of(cluster))),
            "workers": _ask_workers(cluster, app, brokers, queues),
        }


def _rights(definitions: dict[str, Any]) -> dict[str, list[Answer]]:
    return {section: definitions[section] for section in _RIGHTS}


def _ask_workers(
    cluster: Cluster, app: Celery, brokers: list[Answer], queues: list[Answer]
) -> dict[str, dict[str, Any]]:
    """Ask all worker nodes that are there, also strange ones: each has a control queue."""
    listening = _control_queues(queues)
    asked = ("stats", "active_queues", "active", "reserved", "registered")
    # In an alarm a control command is held back like any publish, so nobody could answer.
    if not listening or any(node.get("mem_alarm") or node.get("disk_free_alarm") for node in brokers):
        return {command: {} for command in asked}
    connection = app.connection_for_write()
    try:
        inspect = app.control.inspect(timeout=_ANSWER, limit=len(listening), connection=connection)
        answers = {command: getattr(inspect, command)() or {} for command in asked[:-1]}
        answers["registered"] = inspect.registered(*_OF_TASKS) or {}
        connection.release()
    except (OperationalError, *connection.connection_errors, *connection.channel_errors) as error:
        raise ClusterUnreachableError(
            f"the connection to the broker failed while querying the worker nodes: {error}",
            next_step=cluster.make("cluster-status"),
        ) from error
    finally:
        connection.collect()  # does not wait for a broker that is gone
    return answers


def _control_queues(queues: list[Answer]) -> list[str]:
    """Return Celery's names of the worker nodes that listen to control commands."""
    return [
        queue["name"].removesuffix(_CONTROL_QUEUE)
        for queue in queues
        if "@" in queue["name"] and queue["name"].endswith(_CONTROL_QUEUE) and queue.get("consumers")
    ]


def _ask_store(cluster: Cluster) -> dict[str, Any]:
    file = ClusterFile.load(cluster.state_dir / "operator.json")
    store = store_client(file, retry_for=RETRY_TIMEOUT, timeout=_STORE_TIMEOUT, decode_responses=True)
    try:
        with store:
            return {
                "store": {"used_memory": store.info("memory")["used_memory"], **store.config_get(*_SETTINGS)},
                "schedule": [entry.fields for entry in schedule.read(store)],
                "schedule_problems": tuple(map(astuple, schedule_problems.check(cluster, store))),
            }
    except RedisError as error:
        why = str(error).partition(" : <")[0]  # redis-py appends its connections
        raise ClusterUnreachableError(
            f"the result store did not answer: {why}", next_step=cluster.make("cluster-status")
        ) from error


def _look_at_hosts(cluster: Cluster, progress: Progress) -> tuple[str, ...]:
    """Return what a preflight finds: clocks that differ, full disks, ports, packages."""
    progress.start(prepare.PREFLIGHT)
    try:
        prepare.look(addresses.resolved(cluster), progress)
    except PreflightError as error:
        return tuple(map(str, error.problems)) or (str(error),)
    except DeployError as error:  # a host cannot be reached
        return (str(error).splitlines()[0],)
    return ()


def _secrets(state: Path) -> Iterator[Path]:
    yield state / "secrets.yml"
    yield from (state / "pki").rglob("*")
