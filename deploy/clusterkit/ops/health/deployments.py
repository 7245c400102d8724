"""Read what the control machine has recorded about deployments, for the catalogue of problems."""

from typing import Final

from clusterkit.ops.common.errors import DeployError, ReleaseError
from clusterkit.ops.inventory import loader
from clusterkit.ops.state import audit, lock
from clusterkit.ops.state.records import deployed, drain_marks, releases
from clusterkit.ops.state.sharing import snapshot
from clusterkit.runtime.monitor.catalogue.observations import Deployments, UnfinishedRelease, UnfinishedUp
lazy from clusterkit.ops.inventory.model import Cluster

#: The number of recent audit log entries to search for an unfinished deployment.
_COMMANDS: Final = 200


def observe(cluster: Cluster) -> Deployments:
    """Return the unfinished deployments of ``cluster``, and its skipped and drained hosts."""
    record, last = releases.Record.load(cluster), deployed.load(cluster)
    # `up` deletes the baseline before its first change, and saves a new one when it has succeeded.
    entries = [] if (cluster.state_dir / snapshot.BASELINE).exists() else audit.entries(cluster, _COMMANDS)
    ups = [entry for entry in entries if entry.command.split()[:2] == ["cluster", "up"]]
    is_refused = ups and not record.entries and ups[-1].code == ReleaseError.exit_code
    pinned, holder = record.pinned(cluster), lock.holder(cluster)
    return Deployments(
        # A repair finishes no deployment, and must itself report an unfinished one.
        is_locked=bool(holder and holder.command.split()[:2] != ["cluster", "repair"]),
        release=_release(record),
        up=_up(ups),
        rollback=next(map(record.way_to, record.lineage[-2:-1]), ()),
        pinned=(pinned.id, f"{pinned.how} by {pinned.who} at {pinned.when}") if pinned else None,
        refused_at=ups[-1].since if is_refused else "",
        skipped={host: str(stamp) for host, stamp in last.skipped.items() if host in cluster.hosts},
        drained=_drained(cluster),
        hosts=(*cluster.hosts, *last.hosts),
        other_command=f"`clusterkit {holder.command}` by {holder.who}"
        if holder and not lock.is_held()
        else "",
    )


def _release(record: releases.Record) -> UnfinishedRelease | None:
    if not (unfinished := record.unfinished):
        return None
    if unfinished.how == "rollback":
        return UnfinishedRelease(unfinished.id, record.way_to(unfinished))
    # A pinned release was built from a source other than the inventory's.
    resume = ("release", "--app-source", unfinished.source) if unfinished.pinned else ("release",)
    target = record.target
    back = record.way_to(target) if target and target.name != unfinished.name else ()
    return UnfinishedRelease(unfinished.id, resume, back)


def _up(ups: list[audit.AuditEntry]) -> UnfinishedUp | None:
    for entry in reversed(ups):
        if entry.outcome == "ok":
            break
        if entry.outcome != "failed" or entry.code == DeployError.exit_code:
            return UnfinishedUp(entry.who, entry.since, entry.outcome)
    return None


def _drained(cluster: Cluster) -> dict[str, tuple[str, ...]]:
    hosts = [mark.host for mark in drain_marks.marks(cluster)]
    full = loader.load(str(cluster.directory), cluster.root) if hosts else cluster
    return {host: tuple(queue for node in full.nodes_on(host) for queue in node.queues) for host in hosts}
