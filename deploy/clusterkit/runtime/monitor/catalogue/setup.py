"""What the inventory says about a cluster, and the commands and advice that follow from it."""

from __future__ import annotations

from dataclasses import dataclass, field

from clusterkit.runtime.remedies import Manual, Remedy, Repair, Run


@dataclass(frozen=True)
class NodeSetup:
    """A worker node of the inventory."""

    name: str
    queues: tuple[str, ...]
    hosts: tuple[str, ...]
    """Empty if the node is external, or all its hosts are drained."""
    longest_task: int = 0
    """The seconds for which a task may run."""
    profile: str = "default"


@dataclass(frozen=True)
class Setup:
    """The part of the inventory that entries need. Flower and the exporter know only the queues."""

    name: str = ""
    option: tuple[str, ...] = ()
    """The arguments that select the cluster."""
    backend: str = "systemd"
    """`systemd`, `supervisor` or `compose`."""
    home: str = ""
    state_dir: str = ""
    groups: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Inventory group -> its hosts."""
    own_broker: bool = True
    own_store: bool = True
    broker_hosts: dict[str, str] = field(default_factory=dict)
    """RabbitMQ node -> its host."""
    internal_suffix: str = ""
    """What follows a host's name in its internal DNS name."""
    queues: tuple[str, ...] = ()
    served_queues: tuple[str, ...] = ()
    """The queues that must have a consumer."""
    default_queue: str = ""
    max_lengths: dict[str, int] = field(default_factory=dict)
    nodes: tuple[NodeSetup, ...] = ()
    exported: tuple[str, ...] = ()
    """The external nodes, and `scheduler` if that is external."""
    stock: bool = False
    result_expires: int = 0
    unknown_task_timeout: int = 0
    failed_max_days: int = 0
    ignored_start_errors: tuple[str, ...] = ()
    receivers: dict[str, str] = field(default_factory=dict)
    """Receiver of alerts -> its type in Alertmanager."""
    without_resolved: tuple[str, ...] = ()
    """The types of the receivers that have turned `send_resolved` off."""
    unrouted: tuple[str, ...] = ()
    """The severities of alerts that none of the receivers takes."""
    monitor: str = ""
    job: str = ""
    """For generating alerts: the host of their Prometheus ("" for the user's own), and its scrape job."""

    @property
    def on_hosts(self) -> bool:
        """Whether the cluster runs on hosts that operators share over SSH."""
        return self.backend == "systemd"

    def group(self, name: str) -> tuple[str, ...]:
        """Return the hosts of the inventory group ``name``."""
        return self.groups.get(name, ())

    def run(self, words: str, *arguments: object) -> Run:
        """Return the subcommand ``words`` for this cluster, such as ``run("host drain", "h4")``."""
        return Run(("clusterkit", *words.split(), *map(str, arguments), *self.option))

    def repair(self, *arguments: str) -> Repair:
        """Return `clusterkit repair` for this cluster."""
        return Repair(self.run("repair", *arguments).arguments).worded()

    def _compose(self, *arguments: str) -> Run:
        return Run(("docker", "compose", "--env-file", f"{self.state_dir}/compose.env", *arguments))

    @property
    def up(self) -> Run:
        """The command that starts stopped services and declares missing queues."""
        return Run(("clusterkit", "compose", "up")) if self.backend == "compose" else self.run("up")

    def logs(self, service: str, *containers: str) -> Run:
        """Return the command that shows the log of ``service``, or under Compose of ``containers``."""
        if self.backend == "compose":
            return self._compose("logs", *(containers or (service,)))
        return self.run("logs", "--service", service)

    def restart(self, *services: str, when: str = "") -> Remedy:
        """Return the remedy for ``services`` that run but do not work. ``when`` precedes the advice."""
        names = [service.removeprefix("worker-") for service in services]
        own = [service for service, name in zip(services, names, strict=True) if name not in self.exported]
        if not own:
            export = self.run("worker export", names[0], "DIR")
            where = f"check the log of {' and '.join(names)} where it runs"
            return Manual(f"{when}{where}; start it from `{export}`")
        is_compose = self.backend == "compose"
        command = self._compose("restart", *own) if is_compose else self.run("cluster restart", *own)
        return command.worded(f"{when}check the log with `{self.logs(own[0], *own)}`, then restart with")

    def restart_broker(self, node: str = "", *, when: str = "", after: str = "") -> Remedy:
        """Return the remedy that restarts the RabbitMQ ``node``, or every node, between the given words."""
        if self.backend == "compose":
            steps = f"run `clusterkit compose down`, then `{self.up}` (messages and results are kept)"
            return Manual(when + steps + after)
        if not self.own_broker:
            which = node or "its nodes one at a time"
            return Manual(f"{when}ask the broker's operator to restart {which}{after}")
        command = self.up if node else self.run("broker restart")
        if node in self.broker_hosts:
            command = self.run("broker restart", "--host", self.broker_hosts[node])
        return command.worded(f"{when}run", after)
