"""Derive a cluster's status by comparing the inventory with what Celery, RabbitMQ and the hosts report."""

from dataclasses import asdict, dataclass, field, replace
from functools import partial
from operator import itemgetter
from typing import Any
lazy from collections.abc import Iterator

lazy from celery import Celery

from clusterkit.ops.config import urls
from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.config.roles import scheduler, worker
from clusterkit.ops.health import (
    deployments,
    queue_problems,
)
from clusterkit.ops.health.facts import ClusterState, query_workers
from clusterkit.ops.health.models import NO_REPLICA, STRAY, UNRESPONSIVE, NodeStatus, ServiceStatus
from clusterkit.ops.health.preflight.report import Verdict
from clusterkit.ops.remote.replies import from_all
from clusterkit.ops.state import audit
from clusterkit.ops.state.records import drain_marks
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.node_name import logical, pool_of
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor import catalogue
from clusterkit.runtime.monitor.catalogue import Facts, Finding, Severity
from clusterkit.runtime.monitor.catalogue.brokers import MembersDown
from clusterkit.runtime.monitor.catalogue.deployments import DevSession
from clusterkit.runtime.monitor.catalogue.hosts import Clocks, EditedFiles, FullDisks
from clusterkit.runtime.monitor.catalogue.observations import (
    Brokers,
    Deployments,
    Paused,
    Queues,
    Reports,
    Services,
    StoreInfo,
    Unreachable,
    Workers,
    WriteTest,
)
from clusterkit.runtime.monitor.catalogue.service_checks import FailedChecks
from clusterkit.runtime.monitor.catalogue.store_capacity import ServerSetting, ServerSettings
from clusterkit.runtime.monitor.catalogue.topology import HeldMessages
from clusterkit.runtime.monitor.catalogue.workers import Exports
from clusterkit.runtime.monitor.queues import health
from clusterkit.runtime.remedies import Manual, Run
lazy from clusterkit.ops.health.certificates import Certificates
lazy from clusterkit.ops.inventory.model import Cluster, WorkerNode
lazy from clusterkit.ops.remote.management import Node, Queue
lazy from clusterkit.ops.state.records.drain_marks import DrainMark
lazy from clusterkit.runtime.contract import pauses
lazy from clusterkit.runtime.contract.replies import ActiveQueue, Replies, Stats


@dataclass(frozen=True)
class Status:
    """The state of a cluster. It is healthy if ``problems`` is empty."""

    cluster: str
    broker_version: str
    """Empty if the broker is unreachable."""
    brokers: tuple[Node, ...]
    nodes: tuple[NodeStatus, ...]
    queues: tuple[Queue, ...]
    services: tuple[ServiceStatus, ...]
    urls: dict[str, str]
    findings: tuple[Finding, ...]
    drained: tuple[DrainMark, ...] = ()
    certificates: Certificates | None = None
    unknown: tuple[str, ...] = ()
    """The parts of the status that could not be queried."""
    clocks: dict[str, int] = field(default_factory=dict)
    """Host -> clock offset from the control machine in seconds, positive if the host is ahead."""
    backup: str = ""
    """Time of the last backup, in ISO 8601; empty if there is none."""
    store_master: str = ""
    """Host or address of the result store's master; empty if it has no replicas or is unreachable."""
    paused: tuple[pauses.Pause, ...] = ()
    delayed: int | None = None
    """The number of tasks in the broker's delay queues, which all queues share; None if unknown."""
    pinned: str | None = None
    """The ID of the release that `up` keeps instead of building the app."""
    failed: int | None = None
    """The number of failed tasks that are kept; None if unknown."""

    @property
    def problems(self) -> tuple[str, ...]:
        """Each cause that makes the cluster unhealthy, followed by its fix and a line for each symptom."""
        return tuple(str(finding) for finding in self.findings if finding.severity is Severity.PROBLEM)

    @property
    def blockers(self) -> tuple[str, ...]:
        """The `problems` that forbid maintenance. A bug in one task must not hold back a security update."""
        return tuple(str(finding) for finding in self.findings if finding.blocks)

    @property
    def remarks(self) -> tuple[str, ...]:
        """Each finding that does not make the cluster unhealthy, followed by its fix."""
        return tuple(str(finding) for finding in self.findings if finding.severity is Severity.REMARK)

    @property
    def dead_letters(self) -> int:
        """The number of messages in the dead-letter queue."""
        return sum(queue.ready for queue in self.queues if queue.name == DEAD_LETTERS)

    @property
    def next_step(self) -> str:
        """The next step to print after the list of problems."""
        return "follow the advice given with " + (
            "the problem" if len(self.problems) == 1 else "each problem"
        )

    def to_json(self) -> dict[str, Any]:
        """Return the status as a JSON-serialisable dict."""
        return {
            **asdict(replace(self, findings=())),
            "findings": [finding.to_json() for finding in self.findings],
            "problems": self.problems,
            "remarks": self.remarks,
            "nodes": [node.to_json() for node in self.nodes],
            "queues": [queue.to_json() for queue in self.queues],
            "certificates": self.certificates and self.certificates.to_json(),
            "dead_letters": self.dead_letters,
            "healthy": not self.problems,
        }


def observations(facts: ClusterState) -> Facts:
    """Return what the queries have observed, for the catalogue. What they could not is left out."""
    cluster, hosts = facts.cluster, facts.hosts
    elsewhere = {
        node: clock for node, clock in facts.clocks.items() if node.partition("@")[2] not in hosts.clocks
    }
    return Facts(
        setup_of(cluster),
        deployments.observe(cluster),
        Services(hosts.services),
        Clocks(hosts.clocks | elsewhere),
        FullDisks(tuple((host, path, free) for (host, path), free in hosts.full_disks.items())),
        EditedFiles(tuple((host, name, tuple(paths)) for (host, name), paths in hosts.edited.items())),
        DevSession(hosts.dev_source) if hosts.dev_source else None,
        Unreachable({group: str(error) for group, error in facts.errors.items()}),
        None if "brokers" in facts.unknown else Brokers(facts.brokers),
        *(() if "queues" in facts.unknown else _of_queues(facts)),
        Workers(_nodes(cluster, facts.workers)) if facts.workers else None,
        StoreInfo(facts.store) if facts.store else None,
        *(() if "results" in facts.errors else _of_store(facts)),
        facts.store_forecast,
        ServerSettings(_settings(facts, Verdict.REFUSED), _settings(facts, Verdict.WEAKER, Verdict.UNKNOWN)),
        FailedChecks(facts.failed_jobs),
        facts.certificates and facts.certificates.observed(),
        _exports(facts),
        *hosts.observed,
        *facts.observed,
    )


def _of_queues(facts: ClusterState) -> Iterator[object]:
    ours = (
        queue for queue in facts.queues.values() if not queue_problems.belongs_to_app(facts.cluster, queue)
    )
    yield Queues(facts.queues)
    yield MembersDown(facts.members_down, str(facts.unchecked or ""))
    yield HeldMessages(health.not_forwarded(ours))
    if facts.declared:
        yield queue_problems.compare(facts)


def _of_store(facts: ClusterState) -> tuple[object, ...]:
    return WriteTest(facts.write_error), facts.flush, Paused(tuple(facts.paused)), Reports(facts.reports)


def _settings(facts: ClusterState, *verdicts: Verdict) -> tuple[ServerSetting, ...]:
    checks = (check for check in (*facts.broker_checks, *facts.store_checks) if check.verdict in verdicts)
    return tuple(ServerSetting(check.name, str(check.verdict), check.what, check.fix) for check in checks)


def _exports(facts: ClusterState) -> Exports:
    cluster, stats = facts.cluster, facts.workers.get("stats", {})
    wanted = {name: worker.node_file(cluster, node).digest() for name, node in cluster.external.items()}
    if cluster.external_scheduler:
        wanted["scheduler"] = scheduler.node_file(cluster).digest()
    running = {name: reply.get("clusterkit_export", "") for name, reply in stats.items()}
    return Exports(wanted, running | {"scheduler": facts.scheduler_export})


def _under_dev(finding: Finding) -> Finding:
    """Return ``finding`` for a cluster that no command can change, as `clusterkit dev` holds its lock."""
    if not isinstance(finding.remedy, Run):
        return finding
    return replace(finding, remedy=Manual(f"first stop `clusterkit dev` with Ctrl-C; {finding.remedy}"))


def judge(facts: ClusterState) -> Status:
    """Evaluate the catalogue of problems on ``facts``."""
    cluster, hosts, paused, observed = facts.cluster, facts.hosts, facts.paused, observations(facts)
    workers, findings = observed.get(Workers) or Workers(()), catalogue.diagnose(observed)
    consumed = workers.consumed
    backup = audit.last(cluster, "cluster backup")
    return Status(
        cluster.name,
        facts.version,
        facts.brokers,
        workers.nodes,
        tuple(
            # A worker consumes it, so the broker's statistics predate a change of the queue's leader.
            replace(queue, counted=False)
            if name in consumed and name not in paused and not queue.consumers
            else queue
            for name, queue in sorted(facts.queues.items())
            if not queue_problems.INTERNAL_QUEUES.match(name)
        ),
        hosts.services,
        urls.pages(cluster),
        tuple(map(_under_dev, findings) if hosts.dev_source else findings),
        drain_marks.marks(cluster),
        facts.certificates,
        facts.unknown,
        hosts.clocks,
        backup.since if backup else "",
        facts.store_master,
        tuple(paused.values()),
        None if "queues" in facts.unknown else health.delayed_tasks(facts.queues),
        pinned[0] if (pinned := observed[Deployments].pinned) else None,
        failed.messages if (failed := facts.queues.get(FAILED)) and failed.counted else None,
    )


def nodes(cluster: Cluster, app: Celery) -> tuple[NodeStatus, ...]:
    """Query the inventory's worker nodes. A node that does not reply within 5 s is reported as unresponsive.

    Raises:
        ClusterUnreachableError: the broker does not answer.
    """
    statuses = _nodes(cluster, from_all(cluster, partial(query_workers, app), itemgetter("stats")))
    return tuple(node for node in statuses if node.problem != STRAY)


def _nodes(cluster: Cluster, workers: Replies) -> tuple[NodeStatus, ...]:
    """Return the status of every worker node in the inventory, and of all other workers that replied."""
    stats, queues, active = workers["stats"], workers["active_queues"], workers["active"]
    # A replica without queues is stopping, like an old node.
    expected = cluster.expected_nodes(name for name in stats if queues.get(name) and name in active)
    names = {name for name, _ in expected}
    replies = [
        _node_status(name, stats[name], queues[name], len(active[name]))
        for name in stats
        if name in queues and name in active
    ]
    serving = [_serving(name, node, replies) for name, node in expected]
    serving += [
        NodeStatus(name, node.pool, 0, node.queues, 0, 0, 0, 0, NO_REPLICA)
        for name, node in cluster.absent(names)
    ]
    chosen = {node.celery_name for node in serving}
    others = (
        replace(node, problem=STRAY)
        if node.queues and node.name not in names
        else replace(node, retiring=True)
        for node in replies
        if node.celery_name not in chosen
    )
    return (*serving, *others)


def _serving(name: str, wanted: WorkerNode, replies: list[NodeStatus]) -> NodeStatus:
    """Return the status of the node ``name``, with a ``problem`` if it is silent or differs from ``wanted``.

    During a release, both an old and a new worker may reply. The worker that consumes the queues is chosen.
    """
    own = [reply for reply in replies if reply.name == name]
    if not own:
        return NodeStatus(name, wanted.pool, 0, wanted.queues, 0, 0, 0, 0, UNRESPONSIVE)
    own.sort(key=lambda reply: reply.pool != wanted.pool)  # the old worker may still list its queues
    node = min(own, key=lambda reply: (list(reply.queues) != sorted(wanted.queues), not reply.queues))
    problem = ""
    if node.pool != wanted.pool:
        problem = f"runs the {node.pool} pool, but the inventory specifies {wanted.pool}"
    elif list(node.queues) != sorted(wanted.queues):
        consumed = ", ".join(node.queues) or "nothing"
        problem = f"consumes {consumed}, but the inventory specifies {', '.join(wanted.queues)}"
    return replace(node, problem=problem)


def _node_status(name: str, stats: Stats, queues: list[ActiveQueue], running: int) -> NodeStatus:
    pool = stats["pool"]
    return NodeStatus(
        name=logical(name),
        pool=pool_of(pool.get("implementation", "")),
        concurrency=pool.get("max-concurrency") or 1,
        queues=tuple(sorted(queue["name"] for queue in queues)),
        processes=len(pool.get("processes", ())) or 1,
        running=running,
        done=sum(stats.get("total", {}).values()),
        uptime=stats.get("uptime", 0),
        problem="",
        celery_name=name,
        stuck=stats.get("clusterkit_stuck", {}),
        replaced=stats.get("clusterkit_replaced", {}),
        degraded=stats.get("clusterkit_degraded", {}),
        sizing=stats.get("clusterkit_sizing", {}),
        pauses=stats.get("clusterkit_pauses", {}),
        failed_safeguards=stats.get("clusterkit_failed_safeguards", {}),
        start_errors={name: error for name, (error, _) in stats.get("clusterkit_start_errors", {}).items()},
        incompatible=stats.get("clusterkit_incompatible", {}),
    )
