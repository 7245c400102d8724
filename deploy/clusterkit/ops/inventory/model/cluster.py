"""A validated cluster: settings, hosts and the values derived from them."""

import os
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Literal, get_args
lazy from collections.abc import Iterable

from pydantic import Field

from clusterkit.ops.inventory.model.app import AppSource, app_source
from clusterkit.ops.inventory.model.app_settings import AppSettings
from clusterkit.ops.inventory.model.existing import GUIDE, URL_KEYS, Existing, ServerGroup
from clusterkit.ops.inventory.model.producers import BUILTIN_PRODUCERS, Producer
from clusterkit.ops.inventory.model.settings import Settings
from clusterkit.ops.inventory.strict import Model
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER, NODE, SCALER
from clusterkit.runtime.contract.node_name import ANY_REPLICA, logical
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.release.checks.review import batch
lazy from clusterkit.ops.inventory.model.workers import WorkerNode

Group = Literal["brokers", "results", "workers", "schedulers", "monitors"]
GROUPS: Final[tuple[Group, ...]] = get_args(Group)
#: The groups that run the app. They may be empty if the app runs on external nodes.
OPTIONAL_GROUPS: Final[tuple[Group, ...]] = ("workers", "schedulers")

#: Default `stop_timeout` without systemd, in seconds. Short, because a user waits at the terminal.
LOCAL_STOP_TIMEOUT: Final = 60
#: Seconds added to a node's `time_limit` to get its default `stop_timeout`.
STOP_MARGIN: Final = 30
#: Top-level domain of cluster-internal names, reserved for private use (ICANN, 2024).
INTERNAL_DOMAIN: Final = "internal"


class Host(Model):
    """One machine of the inventory."""

    name: str
    """Host name in the inventory."""
    groups: tuple[Group, ...]
    """Groups the host belongs to."""
    address: str
    """Address for other hosts and clients: `cluster_address`, else `ansible_host`, else the host name."""


class Derivation(Model):
    """The inputs for working out a cluster's queues when the inventory has no `queues` setting.

    The remaining input, the queues that the app routes tasks to, is not stored here.
    """

    listed: tuple[str, ...]
    """Queues mentioned in the inventory's `worker_nodes`, `producers` or `default_queue`."""
    deployed: tuple[str, ...]
    """Queues of the last deployment."""
    nodes: tuple[str, ...]
    """Names of the worker nodes that consume every queue."""
    includes_default: bool
    """Whether the inventory also omits `default_queue`, which then comes from the app."""

    @property
    def retained(self) -> set[str]:
        """The queues to keep even if the app routes no task to them."""
        return {*self.listed, *(self.deployed if self.nodes else ())}


class Cluster(Settings):
    """A validated cluster: its settings with defaults applied, its hosts, and derived values."""

    name: str
    """Cluster name, which is the name of the inventory directory."""
    directory: Path
    """The inventory directory."""
    root: Path
    """The project root: the app's repository, or clusterkit's own checkout."""
    members: dict[Group, tuple[str, ...]]
    """Names of the hosts in each group."""
    hosts: dict[str, Host]
    """Every host by name."""
    host_variables: dict[str, dict[str, Any]] = Field(default={}, exclude=True, repr=False)
    """Host -> the variables that are written beside its name."""
    generated_hosts: Path | None = Field(default=None, exclude=True)
    """With `hosts_from`, the hosts.yml that was generated in the state directory."""
    skipped: tuple[str, ...] = ()
    """Unreachable hosts that this deployment leaves out. They stay in their groups and in the firewalls."""
    nodes_everywhere: tuple[str, ...] = ()
    """Names of the worker nodes without a `hosts` key, which also run on newly added hosts."""
    derivation: Derivation | None = Field(default=None, exclude=True)
    """Data for choosing the queues from the app's routing. None if the inventory sets `queues`."""
    omitted: dict[str, dict[str, Any]] = Field(default={}, exclude=True)
    """Worker node ("" for the top level) -> key that the app's settings may fill -> clusterkit's default."""
    app_settings: tuple[AppSettings, ...] = Field(default=(), exclude=True)
    """The app's settings in the last deployments, oldest first. The newest have filled the omitted keys."""
    restored_findings: tuple[str, ...] | None = Field(default=None, exclude=True)
    """During a restore, the `Report.marks` of the backup's release, which the cluster has already had."""
    existing: Existing | None = Field(default=None, exclude=True)
    """The existing servers, if this command has read their secrets. Use `state.existing.of`."""
    ports_place: str = ""
    """Location (`file:line`) of the port settings in the inventory."""
    secret_places: dict[str, str] = Field(default={})
    """Location (`file:line`) of each secret, by key path, such as `worker_nodes[0].secrets.TOKEN`."""
    warnings: tuple[str, ...] = ()
    """Warnings about deprecated, ineffective or unsafe settings, each with its file and line."""

    @property
    def all_producers(self) -> tuple[Producer, ...]:
        """The built-in and configured accounts that send tasks. Their `queues` default to all queues."""
        return tuple(
            producer.model_copy(update={"queues": producer.queues or tuple(self.queues)})
            for producer in (*BUILTIN_PRODUCERS, *self.producers)
        )

    @property
    def external(self) -> dict[str, WorkerNode]:
        """The external worker nodes by name."""
        return {node.name: node for node in self.worker_nodes if node.external}

    @property
    def exported(self) -> list[str]:
        """The names that `worker export` takes: the external nodes, and `scheduler` if that is external."""
        return [*self.external, *(["scheduler"] if self.external_scheduler else [])]

    @property
    def external_users(self) -> dict[str, str]:
        """User name -> the built-in user whose permissions it has, for the external nodes and scheduler."""
        users = {f"{NODE}scheduler": "scheduler"} if self.external_scheduler else {}
        for name in self.external:
            users |= {NODE + name: "worker", SCALER + name: "scaler"}
        return users

    @property
    def own_users(self) -> list[str]:
        """The names of the users that the inventory adds to the built-in ones."""
        return [
            *(producer.user for producer in self.producers),
            *self.external_users,
        ]

    @property
    def servers_only(self) -> bool:
        """Whether no host runs the app, so that the cluster knows neither its code nor its tasks."""
        return not any(map(self.group, OPTIONAL_GROUPS))

    @property
    def served_queues(self) -> tuple[str, ...]:
        """The queues that must have a consumer: all but those whose nodes may all scale to zero."""
        served = {queue for node in self.worker_nodes if not node.scale_to_zero for queue in node.queues}
        return tuple(queue for queue in self.queues if queue in served)

    @property
    def state_dir(self) -> Path:
        """Directory on the control machine with the cluster's secrets and connection files."""
        return self.root / ".cluster" / self.name

    @property
    def operator_file(self) -> Path:
        """The `ClusterFile` with which commands connect to the cluster. The first deployment writes it."""
        return self.state_dir / "operator.json"

    @property
    def hosts_file(self) -> Path:
        """The inventory file that Ansible gets. It also reads the `group_vars` and `host_vars` beside it."""
        return self.generated_hosts or self.directory / "hosts.yml"

    @property
    def shared_file(self) -> Path | None:
        """The file from which the inventory inherits settings (its `extends` key), or None."""
        return self.directory.parent / Path(self.extends).name if self.extends else None

    @property
    def typed(self) -> str:
        """The value that a user types after `--cluster`: the cluster's name or its inventory path."""
        in_checkout = self.directory.parent == self.root / "deploy" / "clusters"
        return self.name if in_checkout else str(self.directory)

    @property
    def option(self) -> str:
        """The option that selects this cluster, such as `--cluster lab`. Empty for the default cluster."""
        is_default = self.typed == os.environ.get("CLUSTER", DEFAULT_CLUSTER) == DEFAULT_CLUSTER
        return "" if is_default else f"--cluster {shlex.quote(self.typed)}"

    def command(self, words: str, *arguments: object) -> str:
        """Return a shell command for this cluster, such as `clusterkit host drain h4 --cluster lab`.

        ``words`` is the subcommand, and is not quoted.
        """
        quoted = (shlex.quote(str(argument)) for argument in arguments)
        return " ".join(["clusterkit", words, *quoted, self.option]).rstrip()

    def export_command(self, node: str) -> str:
        """Return the shell command that exports the external node or scheduler ``node``."""
        return self.command("worker export", node, "DIR")

    def log_command(self, service: str, container: str) -> str:
        """Return the shell command that shows the log of ``service``, or of ``container`` under Compose."""
        if self.service_backend == "compose":
            return f"docker compose --env-file {self.state_dir}/compose.env logs {container}"
        return self.command("logs", "--service", service)

    @property
    def app(self) -> AppSource:
        """The parsed `app_source`. For servers alone it is empty, so that a release has only clusterkit."""
        if self.servers_only:
            return AppSource(kind="index", location="")
        return app_source(self.app_source, self.root)

    @property
    def systemd(self) -> bool:
        """Whether systemd runs the services, each as its own user and with its log in the journal."""
        return self.service_backend == "systemd"

    @property
    def on_hosts(self) -> bool:
        """Whether the cluster runs on hosts that operators share over SSH, not privately on this machine."""
        return self.systemd

    @property
    def has_ca(self) -> bool:
        """Whether the cluster has a CA for the servers it installs. `Servers` says what a role trusts."""
        return self.on_hosts

    @property
    def stock(self) -> bool:
        """Whether the app keeps Celery's default settings. With those defaults, tasks can be lost."""
        return self.celery_settings == "stock"

    @property
    def own_broker(self) -> bool:
        """Whether clusterkit installs the broker, instead of using the one in `broker_url`."""
        return not self.broker_url

    @property
    def own_store(self) -> bool:
        """Whether clusterkit installs the result store, instead of using the one in `result_url`."""
        return not self.result_url

    def not_own(self, group: ServerGroup) -> str:
        """Return why an action on the servers of ``group`` is impossible, or "" if they are the cluster's."""
        key = URL_KEYS[group]
        reason = f"needs servers that clusterkit has installed, but cluster {self.name!r} sets {key}"
        return reason if getattr(self, key) else ""

    def require_own(self, group: ServerGroup, what: str) -> None:
        """Raise `BadInputError` if the command ``what`` would have to manage an existing server."""
        if reason := self.not_own(group):
            raise BadInputError(
                f"{what} {reason}; nothing was changed",
                next_step=f"use the tools of whoever runs that server; see {GUIDE}",
            )

    def with_existing(self, **changes: Any) -> Cluster:
        """Return a copy with ``changes`` to `existing`."""
        return self.model_copy(update={"existing": replace(self.existing or Existing(), **changes)})

    @property
    def state_hosts(self) -> tuple[str, ...]:
        """The hosts that grant the cluster lock: the brokers, the store's hosts, or one or three others.

        Of those others, the monitors and schedulers come first, because they change less often than workers.
        """
        others = (*self.group("monitors"), *self.group("schedulers"), *self.group("workers"))
        hosts = tuple(dict.fromkeys(others))
        return self.group("brokers") or self.group("results") or hosts[: 3 if hosts[2:] else 1]

    @property
    def sentinel(self) -> bool:
        """Whether the result store is replicated, with Sentinel for failover."""
        return len(self.group("results")) > 1

    def internal_name(self, name: str) -> str:
        """Return the cluster-internal DNS name of a host or of a group, such as `brokers`."""
        return f"{name}.{self.name.replace('_', '-')}.{INTERNAL_DOMAIN}"

    def listen_address(self, host: str) -> str:
        """Return the IP address on which the services of ``host`` listen."""
        return self.bind_address if self.service_backend == "supervisor" else self.hosts[host].address

    def group(self, name: Group) -> tuple[str, ...]:
        """Return the names of the hosts in the group ``name``."""
        return self.members[name]

    @property
    def app_scheduler(self) -> str:
        """The value of `beat_scheduler`, or "" for clusterkit's scheduler."""
        return "" if self.beat_scheduler == "cluster" else self.beat_scheduler

    def with_app_settings(self, history: tuple[AppSettings, ...]) -> Cluster:
        """Return a copy in which the last of ``history`` fills the keys that the inventory omits."""
        nodes = tuple(self._node_with(history[-1], node) for node in self.worker_nodes)
        top = {key: getattr(history[-1], key) or default for key, default in self.omitted.get("", {}).items()}
        return self.model_copy(update={"app_settings": history, "worker_nodes": nodes, **top})

    def _node_with(self, settings: AppSettings, node: WorkerNode) -> WorkerNode:
        return settings.for_node(node, self.omitted.get(node.name, {}), self.default_queue)

    def batch_of(self, node: WorkerNode) -> int:
        """Return the messages that ``node`` must prefetch for the app's celery-batches tasks, or 0."""
        return batch(
            self.app_settings[-1].batched if self.app_settings else {}, node.queues, self.default_queue
        )

    def longest_task_of(self, node: WorkerNode) -> int:
        """Return the seconds for which a task may run on ``node``, in this release or a recent one.

        The app's time limit never lowers the result, because a task can have a longer limit of its own. It
        raises the result even above the inventory's limit, because Celery 5.7 copies it to every task.
        """
        if not self.app_settings:
            return node.longest_task
        limits = [
            self._node_with(settings, node).longest_task for settings in (AppSettings(), *self.app_settings)
        ]
        return max(node.longest_task, *limits, *(setting.time_limit or 0 for setting in self.app_settings))

    def longest_hold_of(self, node: WorkerNode) -> int:
        """Return `WorkerNode.longest_hold` for the worst of this release and the recent ones."""
        if (plain := self._node_with(AppSettings(), node)).time_limit is None:  # any release may lack a limit
            return max(plain.longest_hold, self.longest_task_of(node))
        nodes = [node, *(self._node_with(setting, node) for setting in self.app_settings)]
        return len(node.queues) * max(node.prefetch_multiplier for node in nodes) * self.longest_task_of(node)

    def stop_timeout_of(self, node: WorkerNode) -> int:
        """Return the graceful shutdown timeout of ``node``, in seconds."""
        if node.external:
            return node.grace_period
        default = self.longest_task_of(node) + STOP_MARGIN if self.on_hosts else LOCAL_STOP_TIMEOUT
        return self.stop_timeout or default

    def writable_by(self, node: WorkerNode) -> list[str]:
        """Return the directories that ``node`` may write to: the cluster-wide ones and the node's own."""
        return sorted({*self.writable, *node.writable})

    def nodes_on(self, host: str) -> tuple[WorkerNode, ...]:
        """Return the worker nodes that run on ``host``."""
        return tuple(node for node in self.worker_nodes if host in node.hosts and host not in self.skipped)

    def expected_nodes(self, seen: Iterable[str] = ()) -> list[tuple[str, WorkerNode]]:
        """Return (`node@host`, node) for every Celery worker that should be running.

        Only the workers know the names of the replicas of an external node or a Compose service, so these
        are taken from the Celery names ``seen``.
        """
        hosted = [
            (f"{node.name}@{host}", node)
            for node in self.worker_nodes
            for host in node.hosts
            if host not in self.skipped
        ]
        names = sorted(set(map(logical, seen)) - dict(hosted).keys())
        is_compose = self.service_backend == "compose"
        nodes = {node.name: node for node in self.worker_nodes if node.external or is_compose}
        return hosted + [(name, node) for name in names if (node := nodes.get(name.partition("@")[0]))]

    def absent(self, seen: Iterable[str]) -> list[tuple[str, WorkerNode]]:
        """Return (`node@*`, node) for each external node that needs a replica and has none in ``seen``."""
        running = {name.partition("@")[0] for name in seen}
        needed = (node for node in self.external.values() if not (node.scale_to_zero or node.name in running))
        return [(f"{node.name}@{ANY_REPLICA}", node) for node in needed]

    def to_ansible(self) -> dict[str, Any]:
        """Return the few values that playbooks read directly. Roles get their data from `config.roles`."""
        return {
            "name": self.name,
            "home": str(self.home),
            "systemd": self.systemd,
            "on_hosts": self.on_hosts,
            "has_ca": self.has_ca,
            "sentinel": self.sentinel,
            "broker_name": self.internal_name("brokers"),
            "working_hosts": [host for host in self.hosts if self.nodes_on(host)],
        }
