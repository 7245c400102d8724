"""Detect problems with brokers, worker nodes, services and hosts, and give the next step for each."""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Final

from clusterkit.ops.common.errors import DeployError, ReleaseError
from clusterkit.ops.config import topology
from clusterkit.ops.config.roles import scheduler, worker
from clusterkit.ops.health.findings import Finding, Severity
from clusterkit.ops.health.models import NO_ANSWER, RETIRING, STRAY, TIMED_OUT, UNREACHABLE
from clusterkit.ops.remote.management import ALARM_ADVICE
from clusterkit.ops.remote.playbook import FREE_SPACE
from clusterkit.ops.state import audit, lock
from clusterkit.ops.state.dev_session import APP_SERVICES
from clusterkit.ops.state.records import deployed, drain_marks, releases
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.contract.counters import CLOCK_TOLERANCE
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.monitor.queues.health import list_names, of_broker
from clusterkit.runtime.monitor.queues.pausing import UNSUPPORTED
from clusterkit.runtime.util.tested import describe_tested

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from clusterkit.ops.health.models import NodeStatus, ServiceStatus
    from clusterkit.ops.health.probes import Probes
    from clusterkit.ops.inventory.model import Cluster, Group
    from clusterkit.ops.remote.management import Node
    from clusterkit.runtime.contract.replies import Degradation
    from clusterkit.runtime.errors import ClusterUnreachableError

#: The service that runs on every host of a group. A missing worker node is reported as unresponsive instead.
GROUP_SERVICES: Final[dict[Group, str]] = {
    "brokers": "rabbitmq",
    "results": "valkey",
    "schedulers": "scheduler",
    "monitors": "flower",
}
#: An unresponsive component may only be busy.
_IF_PERSISTENT: Final = "if this lasts more than a minute"
#: The number of recent audit log entries to search for an unfinished deployment.
_COMMANDS: Final = 200
#: With TLS, a result store cannot say that it has reached `maxclients`: it closes before the handshake.
_CLOSED_AT_ONCE: Final = re.compile(r"\bEOF\b|reset by peer|Broken pipe|closed by server")


def up(cluster: Cluster) -> str:
    """Return the command that starts stopped services and declares missing queues."""
    return "clusterkit compose up" if cluster.service_backend == "compose" else cluster.command("cluster up")


def on_host(cluster: Cluster, group: Group, command: str) -> str:
    """Return text that tells the user how to run ``command`` on the hosts of an inventory group."""
    program = f"{cluster.home}/bin/{command}"
    return f"on {' and '.join(cluster.group(group))}: sudo {program}" if cluster.on_hosts else program


def _restart_cluster(cluster: Cluster) -> str:
    down = (
        "clusterkit compose down" if cluster.service_backend == "compose" else cluster.command("cluster down")
    )
    return f"run `{down}`, then `{up(cluster)}` (messages and results are kept)"


def restart(cluster: Cluster, *services: str) -> str:
    """Return advice for ``services`` that are running but not working: read the log, then restart them."""
    names = [service.removeprefix("worker-") for service in services]
    if set(names) <= set(cluster.exported):
        export = cluster.export_command(names[0])
        return f"check the log of {' and '.join(names)} where it runs; start it from `{export}`"
    services = tuple(
        service for service in services if service.removeprefix("worker-") not in cluster.external
    )
    containers = " ".join(services)
    logs, command = (
        cluster.log_command(services[0], containers),
        cluster.command("cluster restart", *services),
    )
    if cluster.service_backend == "compose":
        command = f"docker compose --env-file {cluster.state_dir}/compose.env restart {containers}"
    return f"check the log with `{logs}`, then restart with `{command}`"


def restart_broker(cluster: Cluster, node: str = "") -> str:
    """Return advice to restart the RabbitMQ node named ``node``, or every node if ``node`` is empty."""
    if cluster.service_backend == "compose":
        return _restart_cluster(cluster)
    if not cluster.own_broker:
        return f"ask the broker's operator to restart {node or 'its nodes one at a time'}"
    if not node:
        return f"run `{cluster.command('broker restart')}`"
    hosts = [member["name"] for member in topology.members(cluster) if member["node"] == node]
    return f"run `{cluster.command('broker restart', '--host', hosts[0]) if hosts else up(cluster)}`"


def start_advice(cluster: Cluster, probes: Probes) -> str:
    """Return advice for worker nodes that have just started, and ran no probe. A restart would not help."""
    name = min(node.partition("@")[0] for nodes in probes.missing.values() for node in nodes)
    return f"find the cause with `{cluster.command('cluster logs', '--service', f'worker-{name}')}`"


def probe_advice(cluster: Cluster, probes: Probes) -> str:
    """Return advice to restart the worker nodes that did not run the health check's test tasks."""
    names = {node.partition("@")[0] for nodes in probes.missing.values() for node in nodes}
    return restart(cluster, *(f"worker-{name}" for name in sorted(names)))


def of_brokers(
    cluster: Cluster, brokers: tuple[Node, ...], services: tuple[ServiceStatus, ...] = ()
) -> list[Finding]:
    """Return the broker's problems: alarms, stopped or partitioned nodes, and a wrong number of nodes."""
    members = topology.members(cluster)
    hosts = {member["node"]: member["name"] for member in members}
    up_on = {service.host for service in services if (service.name, service.state) == ("rabbitmq", "running")}
    problems = [
        problem
        for node in brokers
        for problem in _of_broker(cluster, node, hosts.get(node.name), alive=hosts.get(node.name) in up_on)
    ]
    if cluster.own_broker and len(brokers) != len(members):
        names = ", ".join(node.name for node in brokers)
        what = f"the broker has {len(brokers)} nodes ({names}), but the inventory has {len(members)}"
        advice = f"run `{up(cluster)}` to join the missing nodes"
        if len(brokers) > len(members):
            gone = next(node.name for node in brokers if node.name not in hosts)
            # Do not split at the first dot: the host name may contain dots.
            host = gone.partition("@")[2].removesuffix(cluster.internal_name(""))
            advice = cluster.command("broker remove", host)
        problems.append(Finding(what, advice))
    return problems


def _of_broker(cluster: Cluster, node: Node, host: str | None, *, alive: bool) -> list[Finding]:
    lost = f"; if its host is lost, run `{cluster.command('broker remove', host)}`" if host else ""
    advice = ALARM_ADVICE | {
        "down": f"start it with `{up(cluster)}`{lost}" if cluster.own_broker else "ask the broker's operator",
        "cut off": "check the network between the brokers; the node rejoins once it is up and reaches them",
    }
    return [Finding(problem.what, advice[problem.rule]) for problem in of_broker(node, alive=alive)]


def of_node(cluster: Cluster, node: NodeStatus, services: tuple[ServiceStatus, ...] = ()) -> Finding:
    """Return the problem of the worker ``node``, with advice. ``services`` shows if its host is down."""
    host = node.name.partition("@")[2]
    silent = [service for service in services if service.host == host and service.state in NO_ANSWER]
    advice = restart(cluster, f"worker-{node.name.partition('@')[0]}")
    if node.problem == STRAY:
        advice = stop_stray(cluster, node.name)
    elif silent and not node.answers:
        advice = f"its host {host} does not answer either; {_service_advice(cluster, silent[0])}"
    elif not node.answers:
        advice = f"{_IF_PERSISTENT}, {advice}"
    elif node.name.partition("@")[0] not in cluster.external:
        advice = f"if the inventory changed, run `{up(cluster)}`; otherwise {advice}"
    return Finding(f"worker node {node.name}: {node.problem}", advice, in_app=True)


def of_safeguards(cluster: Cluster, nodes: tuple[NodeStatus, ...]) -> list[Finding]:
    """Return a problem for each safeguard, such as the watchdog, that failed to start on one of ``nodes``."""
    return [
        Finding(
            f"worker node {node.name} runs without {name}: {error}",
            restart(cluster, f"worker-{node.name.partition('@')[0]}"),
            in_app=True,
        )
        for node in nodes
        if not node.retiring
        for name, error in node.failed_safeguards.items()
    ]


def of_start_errors(cluster: Cluster, nodes: tuple[NodeStatus, ...]) -> list[Finding]:
    """Return a problem for each receiver of a start-up signal that has raised on one of ``nodes``."""
    return [
        Finding(
            f"worker node {node.name} started although {receiver}, raised {error}",
            f"release a fix, or {ignore_start_error(receiver)}; if the cause is outside the app, "
            + restart(cluster, f"worker-{node.name.partition('@')[0]}"),
            in_app=True,
            blocks=False,
        )
        for node in nodes
        if not node.retiring
        for receiver, error in node.start_errors.items()
        if not is_start_error_ignored(cluster, receiver)
    ]


def is_start_error_ignored(cluster: Cluster, receiver: str) -> bool:
    """Return whether the inventory lists ``receiver``, which is "NAME, a receiver of SIGNAL"."""
    return receiver.partition(",")[0] in cluster.ignored_start_errors


def ignore_start_error(receiver: str) -> str:
    """Return the advice that makes `is_start_error_ignored` true."""
    return f"add {receiver.partition(',')[0]} to `ignored_start_errors` if the error is harmless"


def of_incompatible(cluster: Cluster, nodes: tuple[NodeStatus, ...]) -> list[Finding]:
    """Return a remark for each task whose messages one of ``nodes`` defers, because it cannot run them."""
    incompatible = {task: (node.name, why) for node in nodes for task, why in node.incompatible.items()}
    return [
        Finding(
            f"worker node {node} defers calls of {task!r} ({why!r})",
            f"deploy a release that can run them, or they fail after {cluster.unknown_task_timeout} s",
            Severity.REMARK,
        )
        for task, (node, why) in sorted(incompatible.items())
    ]


def of_exports(cluster: Cluster, digests: Mapping[str, str]) -> list[Finding]:
    """Return a remark for each external node or scheduler whose export differs from the inventory.

    ``digests`` maps each replica, and `scheduler`, to its `NodeFile.digest`, or to "" if that is unknown.
    """
    remarks = []
    for name in cluster.exported:
        node = cluster.external.get(name)
        wanted = (worker.node_file(cluster, node) if node else scheduler.node_file(cluster)).digest()
        outdated = sorted(
            replica
            for replica, digest in digests.items()
            if replica.partition("@")[0] == name and digest not in {"", wanted}
        )
        if outdated:
            what = f"the `environment` or the settings of {list_names(outdated)} differ from the inventory"
            advice = f"run `{cluster.export_command(name)}`, and deploy the new files"
            remarks.append(Finding(what, advice, Severity.REMARK))
    return remarks


def stop_stray(cluster: Cluster, name: str) -> str:
    """Return advice for the worker ``name``, which consumes tasks although the inventory does not list it."""
    node, _, host = name.partition("@")
    if host in {mark.host for mark in drain_marks.marks(cluster)}:
        return f"its host is drained; run `{cluster.command('host drain', host)}` again"
    if not cluster.on_hosts:
        return f"stop it; if a deployment started it, `{up(cluster)}` does that"
    if host in cluster.hosts or host in deployed.load(cluster).hosts:
        return f"if another operator added it, run git pull; otherwise `{up(cluster)}` stops it"
    # `systemctl disable` accepts no patterns, so the shell has to expand the glob.
    units = f"clusterkit-worker-{node}.*service"
    return f"on its host: cd /etc/systemd/system && sudo systemctl disable --now {units}"


def of_skipped(cluster: Cluster, nodes: tuple[NodeStatus, ...]) -> list[Finding]:
    """Return a problem for each host that has missed a deployment, because it was unreachable."""
    problems = []
    for host, stamp in deployed.load(cluster).skipped.items():
        if host in cluster.hosts:
            own = (node for node in nodes if node.answers and node.name.endswith(f"@{host}"))
            consumes = any(
                set(report.queues) - set(report.pauses.get("paused", ()))
                for report in own
                if report.pauses.get("known", True)
            )
            effect = (
                "still runs tasks on its old release"
                if consumes
                else "consumes nothing until it has caught up"
            )
            what = f"host {host} missed a deployment {stamp}, and {effect}"
            problems.append(Finding(what, f"once SSH can reach it, run `{up(cluster)}`"))
    return problems


def of_pauses(cluster: Cluster, nodes: tuple[NodeStatus, ...], paused: Collection[str]) -> list[Finding]:
    """Return a problem for each worker that still consumes from one of the ``paused`` queues.

    Also report each worker that cannot read the list of paused queues from the result store.
    """
    problems = []
    for node in (node for node in nodes if node.answers and not node.retiring):
        own = [queue for queue in node.queues if queue in paused]
        if own and not node.pauses:
            resume = cluster.command("queue resume", own[0])
            what = f"queue {own[0]} is paused, but worker node {node.name} {UNSUPPORTED}"
            problems.append(Finding(what, f"deploy a release that can, or run `{resume}`"))
        elif node.pauses and not node.pauses["known"]:
            what = f"worker node {node.name} consumes nothing until it can read the result store"
            advice = restart(cluster, f"worker-{node.name.partition('@')[0]}")
            problems.append(Finding(what, f"{_IF_PERSISTENT} although the store runs, {advice}", in_app=True))
    return problems


def of_services(cluster: Cluster, services: tuple[ServiceStatus, ...]) -> list[Finding]:
    """Return a problem for each service that is not running. Ignore old services that are being replaced."""
    unpaired = _stopped_for_another(services)  # `of_handovers` reports these
    return [
        Finding(
            f"service {service.name} on {service.host}: {service.state}",
            _service_advice(cluster, service),
            in_app=service.name.startswith(APP_SERVICES),
        )
        for service in services
        if service.state not in {"running", RETIRING} and service not in unpaired
    ]


def _node_of(service: ServiceStatus) -> str:
    return logical(f"{service.name.removeprefix('worker-')}@{service.host}")


def _stopped_for_another(services: tuple[ServiceStatus, ...]) -> list[ServiceStatus]:
    """Return the stopped worker services whose node runs as another instance, as `stop_first` leaves them."""
    workers = [service for service in services if service.name.startswith("worker-")]
    running = {_node_of(service) for service in workers if service.state == "running"}
    return [service for service in workers if service.state == "stopped" and _node_of(service) in running]


def _service_advice(cluster: Cluster, service: ServiceStatus) -> str:
    if service.state == TIMED_OUT:
        return "the host or this machine is overloaded, or the host hangs; check their load and try again"
    if service.state == UNREACHABLE:
        return f"run `{cluster.command('cluster preflight')}` to find the cause"
    if cluster.service_backend == "compose" or service.state == "missing":
        return up(cluster)
    logs = cluster.command("cluster logs", "--service", service.name.partition(".")[0])
    return f"check the log with `{logs}`, then start the service with `{up(cluster)}`"


def of_edited(cluster: Cluster, edited: Mapping[tuple[str, str], list[str]]) -> list[Finding]:
    """Return a problem for each service in ``edited``, which maps (host, service) to its edited files."""
    return [
        Finding(
            f"service {name} on {host} was started with an edited {', '.join(paths)}",
            f"add any change worth keeping to the inventory; `{up(cluster)}` then restores and restarts it",
            blocks=False,
        )
        for (host, name), paths in edited.items()
    ]


def of_handovers(cluster: Cluster, services: tuple[ServiceStatus, ...]) -> list[Finding]:
    """Return a problem for each worker node that an interrupted deployment has left with two instances."""
    running = Counter(
        _node_of(service)
        for service in services
        if service.name.startswith("worker-") and service.state == "running"
    )
    left = {
        "old and new workers running side by side": [name for name, count in running.items() if count > 1],
        "the replacement of these workers unfinished": [*map(_node_of, _stopped_for_another(services))],
    }
    advice = f"run that deployment again, or `{up(cluster)}`"
    return [
        Finding(f"an interrupted deployment left {what}: {list_names(nodes)}", advice)
        for what, nodes in left.items()
        if nodes and not lock.holder(cluster)
    ]


def of_clocks(clocks: dict[str, int]) -> list[Finding]:
    """Return a problem per host or node whose clock is over 30 s off. ``clocks`` has offsets in seconds."""
    return [
        Finding(
            f"the clock of {host} is {abs(offset)} s {'ahead' if offset > 0 else 'behind'}",
            "synchronise it with NTP: apt-get install systemd-timesyncd (or chrony)",
        )
        for host, offset in clocks.items()
        if abs(offset) > CLOCK_TOLERANCE
    ]


def of_disks(full: dict[tuple[str, str], int]) -> list[Finding]:
    """Return a problem per full filesystem; ``full`` maps (host, path) to free bytes."""
    return [
        Finding(f"the disk of {host} is full ({path} has {free // 10**6} MB free)", FREE_SPACE)
        for (host, path), free in full.items()
    ]


def of_degraded(degraded: Degradation) -> list[Finding]:
    """Return a remark if the app uses a Celery version that clusterkit was not tested with."""
    if not degraded:
        return []
    title = f"degraded mode: Celery {degraded['celery']} is untested, so these guarantees do not hold:"
    lines = [title, *(f"- {guarantee}" for guarantee in degraded["suspended"]), "to restore them"]
    return [Finding("\n  ".join(lines), f"use {describe_tested()} (docs/support.md)", Severity.REMARK)]


def of_dev(source: str) -> list[Finding]:
    """Return a remark that `clusterkit dev` runs the app from the folder ``source``, if there is one."""
    what = f"clusterkit dev runs the worker nodes and the scheduler from {source}"
    advice = "see its terminal for errors, and press Ctrl-C there to stop it"
    return [Finding(what, advice, Severity.REMARK)] if source else []


def under_dev(cluster: Cluster, problem: Finding) -> Finding:
    """Return ``problem`` with its next step adapted for a cluster on which `clusterkit dev` is running.

    `clusterkit dev` holds the cluster lock, so the user must stop it before deploying.
    """
    if problem.in_app:
        return Finding(
            problem.what, "fix the error that `clusterkit dev` shows in its terminal, and save the file"
        )
    if problem.severity is Severity.PROBLEM and up(cluster) in problem.fix:
        return Finding(problem.what, f"first stop `clusterkit dev` with Ctrl-C; {problem.fix}")
    return problem


def of_unreachable(
    cluster: Cluster, services: tuple[ServiceStatus, ...], errors: Mapping[Group, ClusterUnreachableError]
) -> list[Finding]:
    """Return a problem per connection error. ``errors`` maps `brokers` or `results` to the error."""
    return [
        Finding(str(error), _unreachable_advice(cluster, services, group, str(error)))
        for group, error in errors.items()
    ]


def more_connections(cluster: Cluster) -> str:
    """Return the remedy for a result store that has reached its limit of connections, or is near it."""
    larger = f"raise `maxclients` in `valkey_settings` and run `{up(cluster)}`"
    if not cluster.own_store or cluster.service_backend == "compose":
        larger = "raise the store's `maxclients`"
    return f"stop a producer that leaks connections, lower the `concurrency` of gevent nodes, or {larger}"


def _unreachable_advice(
    cluster: Cluster, services: tuple[ServiceStatus, ...], group: Group, error: str
) -> str:
    if group == "results" and "max number of clients" in error:
        return f"the store has reached its limit of connections: {more_connections(cluster)}"
    if not cluster.group(group):
        return (
            f"check the existing server and the network; after a change of its URL or CA, run `{up(cluster)}`"
        )
    own = tuple(
        service
        for service in services
        if service.host in cluster.group(group)
        # With Compose, each server is a host of the same name.
        and (
            service.name.startswith(GROUP_SERVICES[group])
            or service.name == service.host
            or service.state in NO_ANSWER
        )
    )
    if down := of_services(cluster, own):
        return down[0].fix
    # The services run, so the fault may be on the way to them. Stopping them could cause the outage.
    logs = cluster.log_command(GROUP_SERVICES[group], " ".join(cluster.group(group)))
    if group == "results" and _CLOSED_AT_ONCE.search(error):
        return (
            "the store runs, but closed the connection, as it does at its limit of connections:"
            f" {more_connections(cluster)}. For other causes, see `{logs}`"
        )
    again = cluster.command("cluster status", "--timeout", "300")
    return f"check this machine's network and load, and the log with `{logs}`, then run `{again}`"


def of_release(cluster: Cluster) -> list[Finding]:
    """Return a problem if the deployment of a release stopped before it reached all worker hosts."""
    record = releases.Record.load(cluster)
    unfinished = record.unfinished
    if not unfinished or lock.holder(cluster):
        return []
    if unfinished.how == "rollback":
        resume = cluster.command("cluster rollback", unfinished.id)
    else:  # a pinned release was built from a source other than the inventory's
        source = ("--app-source", unfinished.source) if unfinished.pinned else ()
        resume = cluster.command("cluster release", *source)
    advice = f"run `{resume}` to finish it"
    if record.current and record.current.id != unfinished.id:
        advice += f", or `{cluster.command('cluster rollback', record.current.id)}` to roll back"
    return [Finding(f"release {unfinished.id} did not reach all worker hosts", advice)]


def _ups(cluster: Cluster) -> list[audit.AuditEntry]:
    entries = audit.entries(cluster, _COMMANDS)
    return [entry for entry in entries if entry.command.split()[:2] == ["cluster", "up"]]


def of_refused_app(cluster: Cluster) -> list[Finding]:
    """Return a problem if a new cluster has only its servers, because `cluster up` refused the app."""
    if releases.Record.load(cluster).entries or (cluster.state_dir / snapshot.BASELINE).exists():
        return []
    advice = f"correct the app, then run `{up(cluster)}`"
    return [
        Finding(f"no release is deployed: the app was refused at {entry.since}", advice)
        for entry in _ups(cluster)[-1:]
        if entry.code == ReleaseError.exit_code
    ]


def of_deployment(cluster: Cluster) -> list[Finding]:
    """Return a problem if `cluster up` was interrupted, or a step failed, after it began to change hosts."""
    # `up` deletes the baseline before its first change, and saves a new one when it has succeeded.
    if (cluster.state_dir / snapshot.BASELINE).exists() or lock.holder(cluster):
        return []
    for entry in reversed(_ups(cluster)):
        if entry.outcome == "ok":
            break
        if entry.outcome != "failed" or entry.code == DeployError.exit_code:
            what = f"the deployment by {entry.who} at {entry.since} did not finish ({entry.outcome})"
            return [Finding(f"{what}, so some services may have their old settings", f"run `{up(cluster)}`")]
    return []
