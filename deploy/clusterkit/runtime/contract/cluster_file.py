"""The cluster file: the addresses and credentials with which one role connects to a cluster.

A deployment writes one file per role (worker, scheduler, flower, producer) with mode 0600. A process finds
its file through ``$CLUSTERKIT_CONFIG``.

Producers and earlier releases of the app read the file with their own version of clusterkit. They ignore
unknown keys, so a new key needs only a default. Any other change needs a new `formats.CLUSTER_FILE`.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from clusterkit.runtime.contract import formats
from clusterkit.runtime.errors import BadInputError, NoClusterError

CONFIG_VARIABLE = "CLUSTERKIT_CONFIG"
DEFAULT_CLUSTER = "local"
#: The directory of all cluster state on the control machine, relative to the checkout.
STATE_DIRECTORY = ".cluster"
#: Built-in producer -> its user name on the broker and the result store.
OWN_PRODUCERS: Final = {"client": "producer", "revoker": "revoker"}
#: The prefix of the user names of all other producers.
PRODUCER: Final = "producer-"
#: The prefixes of the user names of an external node, and of its autoscaler.
NODE: Final = "node-"
SCALER: Final = "scaler-"
#: In bytes: the `max_message_size` of clusterkit's own brokers. It also limits a result, which may be the
#: next task's argument.
MAX_MESSAGE_SIZE: Final = 16 * 2**20


def user_of(producer: str) -> str:
    """Return a producer's user name on the broker and the result store."""
    return OWN_PRODUCERS.get(producer) or f"{PRODUCER}{producer}"


def replicas_for_majority(store_hosts: int) -> int:
    """Return how many replicas form a majority with their master, so that no failover can lose a write."""
    return store_hosts // 2


@dataclass(frozen=True)
class ClusterFile:
    """The settings with which one kind of process (``role``), such as a worker, connects to a cluster.

    Attributes:
        broker_url: The brokers' URLs, separated by ``;``.
        result_url: The result store's URLs, separated by ``;``. A replicated store uses ``sentinel://``.
        ca_file: The path of the brokers' CA certificate, which turns TLS on. If it is "", an ``amqps://`` or
            ``rediss://`` server is verified with the system's CAs.
        store_ca_file: The same for the result store, or None if ``ca_file`` applies. Read `store_ca`.
        broker_name: The host name to expect in the brokers' TLS certificates, or "" for that of each URL.
        max_message_size: The largest message that the broker accepts, in bytes.
        store_replicas: The replicas that must confirm a write to a result store without Sentinel.
        client_certificate: The certificate and private key for the brokers in PEM, or "" if there is none.
        existing_broker: Whether others run the broker. One URL may then be a load balancer's.
        result_master: The Sentinel master name of a replicated result store.
        result_expires: How long results are kept, in seconds.
        unknown_task_timeout: Seconds for which a worker defers a message that its code cannot run.
        defer_calls_by_name: Whether that includes the calls of senders that do not have the task's code.
        priority_order: ``redis`` if a lower priority number runs first, otherwise ``amqp``.
        force_acks_late: Whether workers override the task options that acknowledge an unfinished task.
        log_format: ``text`` or ``json``.
        masked_keys: The sensitive names besides `masker.KEYS`.
        traces: The URL of the trace collector.
        stock: Whether the app keeps Celery's defaults, which can lose tasks. For comparison tests only.
        drills: Whether the app registers the task that fault-injection tests send.
        serializers: The serializers that the app may use besides JSON.
        app_backend: Whether the app keeps its own result backend.
        app_scheduler: The app's own beat scheduler: ``module:Class``, ``app`` for the class in its settings,
            or "" for none. Several are separated by ``, ``, and the first may then be ``cluster``.
        schedule_from_tasks: Whether tasks may change RedBeat's entries.
        app_queues: The app's own queues, as in the inventory.
        app_exchanges: The app's own exchanges, as in the inventory.
        tasks: The queue of each task, by task name. None means the default queue. Empty if the tasks are
            unknown, because only external nodes have the app.
        node: The name of the external node that this file was exported for, or "".
        own_queues: The only queues that an external worker node may consume. If there are any, the node
            declares no task queue. Empty for other processes.
        format: The version of the file's format.
    """

    cluster: str
    role: str
    broker_url: str = field(repr=False)
    result_url: str = field(repr=False)
    queues: tuple[str, ...]
    default_queue: str
    celery_app: str
    ca_file: str = ""
    broker_name: str = ""
    client_certificate: str = field(default="", repr=False)
    result_master: str = ""
    result_expires: int = 86_400
    unknown_task_timeout: int = 0
    defer_calls_by_name: bool = False
    priority_order: str = "amqp"
    force_acks_late: bool = False
    log_format: str = "text"
    traces: str = ""
    stock: bool = False
    drills: bool = False
    existing_broker: bool = False
    serializers: tuple[str, ...] = ()
    app_backend: bool = False
    app_scheduler: str = ""
    schedule_from_tasks: bool = False
    app_queues: tuple[str, ...] = ()
    app_exchanges: tuple[str, ...] = ()
    tasks: dict[str, str | None] = field(default_factory=dict)
    node: str = ""
    own_queues: tuple[str, ...] = ()
    store_ca_file: str | None = None
    max_message_size: int = MAX_MESSAGE_SIZE
    store_replicas: int = 0
    masked_keys: tuple[str, ...] = ()
    format: int = formats.CLUSTER_FILE.version

    @classmethod
    def load(cls, path: str | Path) -> ClusterFile:
        """Read the cluster file at ``path``, ignoring unknown keys. The CAs' paths are relative to it.

        Raises:
            NoClusterError: the file does not exist.
            BadInputError: the file is not a valid cluster file, or has a newer format.
        """
        try:
            content: dict[str, Any] = json.loads(Path(path).read_text(encoding="utf-8"))
            formats.CLUSTER_FILE.check(content.get("format"), path)
            for key in filter(content.get, ("ca_file", "store_ca_file")):
                content[key] = str(Path(path).absolute().parent / content[key])
            known = {field.name: content[field.name] for field in fields(cls) if field.name in content}
            tuples: dict[str, Any] = {
                key: tuple(value) for key, value in known.items() if isinstance(value, list)
            }
            return cls(**known | tuples)
        except FileNotFoundError as error:
            raise NoClusterError(
                f"cannot read the cluster's addresses and credentials: {path} does not exist",
                next_step="check the path, or run clusterkit up to write the file",
            ) from error
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise BadInputError(
                f"{path} is not a valid cluster file (connection settings): {type(error).__name__}: {error}",
                next_step="run clusterkit up to rewrite the file",
            ) from error

    def to_json(self) -> dict[str, Any]:
        """Return the file's content as a JSON-serializable dict."""
        return {
            key: list(value) if isinstance(value, tuple) else value for key, value in asdict(self).items()
        }

    @property
    def vhost(self) -> str:
        """The virtual host in ``broker_url``."""
        return unquote(urlsplit(self.broker_url.partition(";")[0]).path[1:]) or "/"

    @property
    def broker_hosts(self) -> list[str]:
        """The host names or addresses in ``broker_url``."""
        return [str(urlsplit(url).hostname) for url in self.broker_url.split(";")]

    @property
    def broker_tls(self) -> bool:
        """Whether connections to the broker use TLS."""
        return bool(self.ca_file) or self.broker_url.startswith("amqps:")

    @property
    def store_ca(self) -> str:
        """The path of the result store's CA certificate, or "" for the system's CAs."""
        return self.ca_file if self.store_ca_file is None else self.store_ca_file

    @property
    def store_tls(self) -> bool:
        """Whether connections to the result store use TLS."""
        return bool(self.store_ca) or urlsplit(self.result_url.partition(";")[0]).scheme == "rediss"

    @property
    def confirming_replicas(self) -> int:
        """The number of the result store's replicas that must confirm a write."""
        if self.result_master:  # each store host has one Sentinel
            return replicas_for_majority(self.result_url.count(";") + 1) or 1
        return self.store_replicas

    @property
    def store_is_replicated(self) -> bool:
        """Whether a write waits for replicas of the result store, one of which a failover may promote."""
        return bool(self.result_master or self.store_replicas)

    @property
    def producer(self) -> str:
        """The name of the producer that this file is for, or "" for another role, such as a worker."""
        own = {user: name for name, user in OWN_PRODUCERS.items()}
        return own.get(self.role) or self.role.partition(PRODUCER)[2]

    @property
    def user_label(self) -> str:
        """A description of this file's user for error messages, such as ``producer 'web'``."""
        if self.producer:
            return f"producer {self.producer!r}"
        return f"node {self.node!r}" if self.node else f"user {self.role!r}"

    @property
    def renewal(self) -> str:
        """Instructions for getting new credentials, shown if the cluster rejects this file's passwords."""
        if self.node:
            return f"run clusterkit worker export {self.node} DIR, and deploy the exported files"
        if self.producer in {"", *OWN_PRODUCERS}:
            return "run clusterkit up to rewrite the cluster file; if this is a copy, copy it again"
        return f"run clusterkit producer export {self.producer}, and copy the exported files to this machine"

    @property
    def may_wait_for_broker(self) -> bool:
        """Whether this process waits for an unavailable broker forever, instead of timing out.

        True for workers and schedulers. If they gave up, the message being published (a retry, a chord
        callback or a periodic task) would be lost.
        """
        return self.role in {"worker", "scheduler"}
