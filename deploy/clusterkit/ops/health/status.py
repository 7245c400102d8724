"""Derive a cluster's status by comparing the inventory with what Celery, RabbitMQ and the hosts report."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, replace
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from clusterkit.ops.config import urls
from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.health import hang_problems, problems, queue_problems, schedule_problems, store_problems
from clusterkit.ops.health.facts import query_workers
from clusterkit.ops.health.findings import Finding, Severity
from clusterkit.ops.health.models import NO_REPLICA, STRAY, UNRESPONSIVE, NodeStatus
from clusterkit.ops.health.preflight.report import Verdict
from clusterkit.ops.remote.replies import from_all
from clusterkit.ops.state import audit
from clusterkit.ops.state.records import drain_marks
from clusterkit.runtime.contract.node_name import logical, pool_of
from clusterkit.runtime.contract.queues import DELAY_PREFIX
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor import catalogue
from clusterkit.runtime.monitor.catalogue.observations import (
    Brokers,
    Queues,
    Services,
    StoreInfo,
    Unreachable,
)

if TYPE_CHECKING:
    from celery import Celery

    from clusterkit.ops.health.certificates import Certificates
    from clusterkit.ops.health.facts import Facts
    from clusterkit.ops.health.models import ServiceStatus
    from clusterkit.ops.inventory.model import Cluster, WorkerNode
    from clusterkit.ops.remote.management import Node, Queue
    from clusterkit.ops.state.records.drain_marks import DrainMark
    from clusterkit.runtime.contract import pauses
    from clusterkit.runtime.contract.replies import ActiveQueue, Replies, Stats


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

    @property
    def problems(self) -> tuple[str, ...]:
        """Each finding that makes the cluster unhealthy, followed by its fix."""
        return tuple(str(finding) for finding in self.findings if finding.severity is Severity.PROBLEM)

    @property
    def blockers(self) -> tuple[str, ...]:
        """The `problems` that forbid maintenance. A bug in one task must not hold back a security update."""
        return tuple(
            str(finding)
            for finding in self.findings
            if finding.severity is Severity.PROBLEM and finding.blocks
        )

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
            **{name: value for name, value in asdict(self).items() if name != "findings"},
            "problems": self.problems,
            "remarks": self.remarks,
            "nodes": [node.to_json() for node in self.nodes],
            "queues": [queue.to_json() for queue in self.queues],
            "certificates": self.certificates and self.certificates.to_json(),
            "dead_letters": self.dead_letters,
            "healthy": not self.problems,
        }


def observations(facts: Facts) -> catalogue.Facts:
    """Return what the queries have observed, for the catalogue."""
    return catalogue.Facts(
        setup_of(facts.cluster),
        Services(facts.hosts.services),
        Unreachable({group: str(error) for group, error in facts.errors.items()}),
        None if "brokers" in facts.unknown else Brokers(facts.brokers),
        None if "queues" in facts.unknown else Queues(facts.queues),
        StoreInfo(facts.store) if facts.store else None,
        *facts.hosts.observed,
        *facts.observed,
    )


def judge(facts: Facts) -> Status:
    """Compare ``facts`` with the inventory."""
    cluster, hosts, paused = facts.cluster, facts.hosts, facts.paused
    statuses = _nodes(cluster, facts.workers) if facts.workers else ()
    consumed = {queue for node in statuses if not node.problem and not node.retiring for queue in node.queues}
    elsewhere = {
        node: clock for node, clock in facts.clocks.items() if node.partition("@")[2] not in hosts.clocks
    }
    exports = {
        name: stats.get("clusterkit_export", "") for name, stats in facts.workers.get("stats", {}).items()
    }
    findings = [
        *(
            Finding(
                each.what,
                str(each).removeprefix(f"{each.what}: "),
                Severity(each.severity),
                blocks=each.blocks,
            )
            for each in catalogue.diagnose(observations(facts))
        ),
        *store_problems.of_damage(facts),  # before its effects, whose advice would not help
        *problems.of_unreachable(cluster, hosts.services, facts.errors),
        *store_problems.for_status(facts),  # before the stalls that a full store causes
        *(() if "brokers" in facts.unknown else problems.of_brokers(cluster, facts.brokers, hosts.services)),
        *(_of_node(facts, node) for node in statuses if node.problem),
        *hang_problems.check(cluster, facts.recent_hangs),
        *problems.of_safeguards(cluster, statuses),
        *problems.of_start_errors(cluster, statuses),
        *problems.of_incompatible(cluster, statuses),
        *problems.of_pauses(cluster, statuses, paused),
        *problems.of_services(cluster, hosts.services),
        *facts.failed_jobs,
        *problems.of_edited(cluster, hosts.edited),
        *problems.of_handovers(cluster, hosts.services),
        *problems.of_disks(hosts.full_disks),
        *problems.of_clocks(hosts.clocks | elsewhere),
        *(() if "queues" in facts.unknown else queue_problems.check(facts, {*consumed, *paused})),
        *facts.findings(Verdict.REFUSED, Verdict.WEAKER, Verdict.UNKNOWN),
        *(problems.of_release(cluster) or problems.of_deployment(cluster)),
        *problems.of_skipped(cluster, statuses),
        *(() if facts.write_error else facts.schedule_problems),
        *schedule_problems.of_missed_runs(cluster, facts.missed_runs),
        *store_problems.of_chords(facts),
        *problems.of_exports(cluster, exports | {"scheduler": facts.scheduler_export}),
        *facts.rotations,
        *problems.of_dev(hosts.dev_source),
        *dict.fromkeys(problem for node in statuses for problem in problems.of_degraded(node.degraded)),
    ]
    if refused := problems.of_refused_app(cluster):
        findings = [*refused, *(finding for finding in findings if not finding.in_app)]
    if hosts.dev_source:
        findings = [problems.under_dev(cluster, finding) for finding in findings]
    delay_queues = [queue for name, queue in facts.queues.items() if name.startswith(DELAY_PREFIX)]
    delays_known = "queues" not in facts.unknown and all(queue.counted for queue in delay_queues)
    backup = audit.last(cluster, "cluster backup")
    return Status(
        cluster.name,
        facts.version,
        facts.brokers,
        statuses,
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
        (*(facts.certificates.problems() if facts.certificates else ()), *findings),
        drain_marks.marks(cluster),
        facts.certificates,
        facts.unknown,
        hosts.clocks,
        backup.since if backup else "",
        facts.store_master,
        tuple(paused.values()),
        sum(queue.messages for queue in delay_queues) if delays_known else None,
    )


def _of_node(facts: Facts, node: NodeStatus) -> Finding:
    blocked = None if node.answers else hang_problems.of_silent_node(node.name, facts.recent_hangs)
    return blocked or problems.of_node(facts.cluster, node, facts.hosts.services)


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
