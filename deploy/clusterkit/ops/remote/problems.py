"""What is wrong with brokers, worker nodes and services, each with what to type next."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from clusterkit.ops.config import topology
from clusterkit.ops.remote.management import ENDS_ALARM
from clusterkit.ops.remote.playbook import FREE_SPACE
from clusterkit.ops.state import lock, releases

if TYPE_CHECKING:
    from collections.abc import Mapping

    from clusterkit.ops.inventory.model import Cluster, Group
    from clusterkit.ops.remote.management import Node
    from clusterkit.ops.remote.probes import Probes
    from clusterkit.ops.remote.status import NodeStatus, ServiceStatus
    from clusterkit.runtime.errors import ClusterUnreachableError
    from clusterkit.runtime.outbox.backlog import Backlog

#: The state of a service that was replaced and finishes what it has (role service).
RETIRING: Final = "retiring"
#: The states of a host whose services are unknown: the connection failed, or the query timed out.
UNREACHABLE: Final = "unreachable"
TIMED_OUT: Final = "no answer in time"
NO_ANSWER: Final = (UNREACHABLE, TIMED_OUT)
#: The problem of a worker node that answers no control command.
SILENT: Final = "does not answer"
#: What runs on every host of a group. Worker nodes that are missing do not answer, which the status tells.
OF_GROUP: Final[dict[Group, str]] = {
    "brokers": "rabbitmq",
    "results": "valkey",
    "schedulers": "scheduler",
    "monitors": "flower",
}
#: Who is silent may be busy.
_IF_IT_STAYS: Final = "if it stays so for more than a minute"
#: Seconds after which a task should have left the outbox: a relay that died is followed after 15.
_OLD: Final = 60
#: Seconds that a host's clock may differ, as before a deployment (ansible/playbooks/preflight.yml).
_CLOCK_TOLERANCE: Final = 30


@dataclass(frozen=True)
class Problem:
    """What is wrong, and what helps: nobody reads one without the other."""

    what: str
    next_step: str

    def __str__(self) -> str:
        return f"{self.what}: {self.next_step}"


def up(cluster: Cluster) -> str:
    """Return the command that starts what is down and declares what is missing."""
    return "make compose-up" if cluster.service_backend == "compose" else cluster.make("cluster-up")


def _anew(cluster: Cluster) -> str:
    down = "make compose-down" if cluster.service_backend == "compose" else cluster.make("cluster-down")
    return f"{down}, then {up(cluster)}; messages and results stay"


def restart(cluster: Cluster, *services: str) -> str:
    """Return the commands that help when ``services`` run and do not work."""
    if cluster.service_backend == "compose":
        return _anew(cluster)
    logs = cluster.make("cluster-logs", SERVICE=services[0])
    return f"{logs} says why, {cluster.make('cluster-restart', SERVICE=' '.join(services))} helps"


def restart_broker(cluster: Cluster, node: str = "") -> str:
    """Return the command that restarts the broker node with the Erlang name ``node``, or all of them."""
    if cluster.service_backend == "compose":
        return _anew(cluster)
    if not node:
        return cluster.make("broker-restart")
    hosts = [member["name"] for member in topology.members(cluster) if member["node"] == node]
    return cluster.make("broker-restart", HOST=hosts[0]) if hosts else up(cluster)


def of_missing(cluster: Cluster, probes: Probes) -> str:
    """Return what helps when worker nodes did not answer ``probes``; to control commands they may answer."""
    names = {node.partition("@")[0] for nodes in probes.missing.values() for node in nodes}
    return restart(cluster, *(f"worker-{name}" for name in sorted(names)))


def of_brokers(
    cluster: Cluster, brokers: tuple[Node, ...], services: tuple[ServiceStatus, ...] = ()
) -> list[Problem]:
    """Return what is wrong with the broker's nodes, as the larger part of them sees it."""
    members = topology.members(cluster)
    hosts = {member["node"]: member["name"] for member in members}
    up_on = {one.host for one in services if (one.name, one.state) == ("rabbitmq", "running")}
    problems = [
        problem
        for node in brokers
        for problem in _of_broker(cluster, node, hosts.get(node.name), alive=hosts.get(node.name) in up_on)
    ]
    if len(brokers) != len(members):
        names = ", ".join(node.name for node in brokers)
        what = f"the broker has {len(brokers)} nodes ({names}), the inventory {len(members)}"
        helps = f"{up(cluster)} has the others join"
        if len(brokers) > len(members):
            gone = next(node.name for node in brokers if node.name not in hosts)
            # Not up to the first dot: a host's own name may have some.
            host = gone.partition("@")[2].removesuffix(cluster.internal_name(""))
            helps = cluster.make("broker-remove", HOST=host)
        problems.append(Problem(what, helps))
    return problems


def _of_broker(cluster: Cluster, node: Node, host: str | None, *, alive: bool) -> list[Problem]:
    alarms = [kind for kind, on in (("memory", node.memory_alarm), ("disk", node.disk_alarm)) if on]
    problems = [
        Problem(f"the broker holds publishers back: {node.name}: {kind} alarm", ENDS_ALARM[kind])
        for kind in alarms
    ]
    if not node.running and alive:
        problems.append(
            Problem(
                f"broker node {node.name} runs, but the others do not see it, and it takes no clients",
                "it comes back by itself when it has started and they reach each other: look at the network",
            )
        )
    elif not node.running:
        lost = f"; if its host is lost: {cluster.make('broker-replace', HOST=host)}" if host else ""
        problems.append(
            Problem(
                f"broker node {node.name} is down, or cut off from the others",
                f"{up(cluster)} starts it{lost}",
            )
        )
    elif node.partitioned_from:
        problems.append(
            Problem(
                f"broker node {node.name} saw a partition from {', '.join(node.partitioned_from)}",
                "it comes back when they reach each other: look at the network",
            )
        )
    return problems


def of_node(cluster: Cluster, node: NodeStatus) -> Problem:
    """Return the problem of a worker node that has one."""
    helps = restart(cluster, f"worker-{node.name.partition('@')[0]}")
    if node.problem == SILENT:
        helps = f"{_IF_IT_STAYS}: {helps}"
    else:
        helps = f"{up(cluster)} if the inventory changed; if not: {helps}"
    return Problem(f"worker node {node.name}: {node.problem}", helps)


def of_services(cluster: Cluster, services: tuple[ServiceStatus, ...]) -> list[Problem]:
    """Return a problem per service that does not run."""
    return [
        Problem(f"service {service.name} on {service.host}: {service.state}", _start(cluster, service))
        for service in services
        if service.state not in {"running", RETIRING}
    ]


def _start(cluster: Cluster, service: ServiceStatus) -> str:
    if service.state == TIMED_OUT:
        return "the host or this machine is overloaded, or the host hangs; check their load and try again"
    if service.state == UNREACHABLE:
        return f"{cluster.make('cluster-preflight')} says why"
    if cluster.service_backend == "compose" or service.state == "missing":
        return up(cluster)
    name = service.name.partition(".")[0]
    return f"{cluster.make('cluster-logs', SERVICE=name)} says why, {up(cluster)} starts it"


def of_clocks(clocks: dict[str, int]) -> list[Problem]:
    """Return a problem per host whose clock is too many seconds ahead, or behind when negative."""
    return [
        Problem(
            f"the clock of {host} is {abs(ahead)} s {'ahead' if ahead > 0 else 'behind'}",
            "set it, and keep it right: apt-get install systemd-timesyncd (or chrony)",
        )
        for host, ahead in clocks.items()
        if abs(ahead) > _CLOCK_TOLERANCE
    ]


def of_disks(full: dict[tuple[str, str], int]) -> list[Problem]:
    """Return a problem per full filesystem; ``full`` maps (host, path) to free bytes."""
    return [
        Problem(f"the disk of {host} is full ({path} has {free // 10**6} MB free)", FREE_SPACE)
        for (host, path), free in full.items()
    ]


def of_logs(cluster: Cluster, unsent: dict[str, str]) -> list[Problem]:
    """Return a problem per reason for which the inventory's collector takes no logs of hosts."""
    hosts = defaultdict(list)
    for host, why in unsent.items():
        hosts[why].append(host)
    logs = cluster.make("cluster-logs", SERVICE="logs")
    helps = f"look at `logs:` in the inventory, and at the collector; {logs} says more"
    return [
        Problem(f"{', '.join(names)}: the collector {cluster.logs} {why}", helps)
        for why, names in hosts.items()
    ]


def of_dev(source: str) -> list[Problem]:
    """Return a remark if `make dev` runs the app from the folder ``source``; empty means that it does not."""
    what = f"make dev runs the worker nodes and the scheduler from {source}"
    return [Problem(what, "its terminal shows their errors, and Ctrl-C there ends it")] if source else []


def of_silence(
    cluster: Cluster, services: tuple[ServiceStatus, ...], errors: Mapping[Group, ClusterUnreachableError]
) -> list[Problem]:
    """Return what is wrong when `brokers` or `results` do not answer; ``errors`` say how they did not."""
    return [Problem(str(error), _wake(cluster, services, group)) for group, error in errors.items()]


def _wake(cluster: Cluster, services: tuple[ServiceStatus, ...], group: Group) -> str:
    own = tuple(
        one
        for one in services
        if one.host in cluster.group(group)
        # With Compose a server is a host of its own, and has that name.
        and (one.name.startswith(OF_GROUP[group]) or one.name == one.host or one.state in NO_ANSWER)
    )
    # `up` starts what is down and leaves alone what runs; a server that hangs is restarted by nothing else.
    down = of_services(cluster, own)
    return down[0].next_step if down else f"{_IF_IT_STAYS}: {_anew(cluster)}"


def of_release(cluster: Cluster) -> list[Problem]:
    """Return a problem when a release got to some hosts alone, and no command is at it now."""
    record = releases.Record.load(cluster)
    stuck = record.unfinished
    if not stuck or lock.holder(cluster):
        return []
    if stuck.how == "rollback":
        go_on = cluster.make("cluster-rollback", RELEASE=stuck.id)
    else:  # pinned: built from another source than the inventory's
        go_on = cluster.make("cluster-release", **({"APP_SOURCE": stuck.source} if stuck.pinned else {}))
    helps = f"{go_on} goes on with the others"
    if record.current and record.current.id != stuck.id:
        helps += f", {cluster.make('cluster-rollback', RELEASE=record.current.id)} takes it back"
    return [Problem(f"release {stuck.id} did not get to all worker hosts", helps)]


def of_store(refusal: str) -> list[Problem]:
    """Return a problem when the result store takes no results; ``refusal`` is what it says then."""
    what = f"the result store takes no results, so tasks cannot end: {refusal}"
    return [Problem(what, "docs/troubleshooting.md has what helps")] if refusal else []


def of_outbox(cluster: Cluster, waiting: Backlog | None) -> list[Problem]:
    """Return a problem when tasks stay in the outbox, or when no relay has told what ``waiting`` there is."""
    if not cluster.outbox or (waiting and waiting.oldest < _OLD):
        return []
    if waiting:
        logs = cluster.log_command("outbox", "scheduler")
        what = f"{waiting.tasks} tasks wait in the outbox, the oldest for {waiting.oldest:.0f} s"
        return [Problem(what, f"{logs} says why")]
    what = "no relay tells what waits in the outbox"
    return [Problem(what, f"{_IF_IT_STAYS}: {restart(cluster, 'outbox')}")]
