"""Examines a cluster by all rules."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common.progress import Progress
from clusterkit.ops.doctor import broker, facts, retention, workers
from clusterkit.ops.doctor.rules import Severity
from clusterkit.ops.operations import prepare

if TYPE_CHECKING:
    from rich.console import Console

    from clusterkit.ops.doctor.facts import Facts
    from clusterkit.ops.doctor.rules import Rule
    from clusterkit.ops.inventory.model import Cluster

RULES: Final[tuple[Rule, ...]] = (
    broker.foreign_policy,
    broker.foreign_rights,
    broker.replicas_down,
    broker.little_room,
    broker.queue_nearly_full,
    workers.unknown_node,
    workers.time_limit_too_long,
    workers.time_limit_near,
    workers.nothing_ends_it,
    workers.stop_too_short,
    workers.waits_behind_long_tasks,
    workers.processes_too_small,
    workers.settings_not_applied,
    workers.priority_without_effect,
    retention.store_forgets,
    retention.store_nearly_full,
    retention.schedule_to_nowhere,
    retention.schedule_overdue,
    retention.no_backup,
    retention.next_up_refused,
    retention.drift,
    retention.one_host_has_all,
    retention.workers_may_starve_servers,
)


@dataclass(frozen=True)
class Finding:
    """What a rule found: what is wrong, the values that say so, how the rule is known, and what helps."""

    rule: str
    severity: Severity
    what: str
    seen: str
    source: str
    fix: str

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON-safe values."""
        return asdict(self)


def examine(cluster: Cluster, console: Console, *, drift: bool = False) -> list[Finding]:
    """Ask ``cluster``, and return what will hurt it, the worst first; nothing is changed.

    With ``drift`` hosts are compared with how the last `cluster-up` left them.

    Raises:
        ClusterUnreachableError: the broker or the result store does not answer.
    """
    with Progress(f"cluster {cluster.name}: doctor", [prepare.PREFLIGHT], console) as progress:
        return judge(facts.collect(cluster, progress, drift=drift))


def judge(found: Facts) -> list[Finding]:
    """Return what all rules make of the facts, the worst first."""
    findings = [
        Finding(rule.name, rule.severity, symptom.what, symptom.seen, rule.source, symptom.fix)
        for rule in RULES
        for symptom in rule.look(found)
    ]
    return sorted(findings, key=lambda finding: list(Severity).index(finding.severity))
