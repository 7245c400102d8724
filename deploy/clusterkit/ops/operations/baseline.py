"""Whether a cluster is still as the last ``cluster up`` left it, so that there is nothing to do.

A run that ended well leaves a baseline on the control machine: a digest of all that it went by, and what it
found on the hosts and at the broker when it was done. The next run compares. Whatever is in doubt is a
difference, and a difference means that all is done as ever.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import subprocess
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Self

from clusterkit.ops.build import release
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.config import footprint, topology
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.operations import extra_vars
from clusterkit.ops.operations.credentials import Keys
from clusterkit.ops.remote import problems, services, session
from clusterkit.ops.remote.playbook import Task
from clusterkit.ops.state import audit, broker_upgrade
from clusterkit.ops.state.vault import write_private
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from clusterkit.ops.common.progress import Progress
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.remote.models import Hosts, NodeStatus
    from clusterkit.ops.remote.playbook import Outcome
    from clusterkit.ops.state.app_environment import AppEnvironment
    from clusterkit.ops.state.releases import Record

#: The phase in which it is looked.
LOOK: Final = "Changes since the last run"
#: What the broker has of the kit alone: whatever else is there was made by hand.
_SECTIONS: Final = ("vhosts", "users", "permissions", "topic_permissions", "policies")
#: How many of the last commands are looked at for what they changed.
_COMMANDS: Final = 10_000

#: Host -> lines, each with what it is about before the first `: `.
Found = dict[str, list[str]]


@dataclass(frozen=True)
class Unchanged:
    """A cluster on which nothing is to be done: its release, and what its worker nodes say."""

    release: str
    nodes: tuple[NodeStatus, ...]


@dataclass(frozen=True)
class Baseline:
    """What a run went by, as a digest, what the preflight found, and what there was at its end."""

    order: str
    facts: dict[str, HostFacts]
    hosts: Found
    broker: list[str]

    @classmethod
    def load(cls, cluster: Cluster) -> Self | None:
        """Return that of the last run; None when it did not end well, or was another machine's."""
        try:
            content = json.loads(_path(cluster).read_text(encoding="utf-8"))
            facts = {name: HostFacts(**found) for name, found in content.pop("facts").items()}
            return cls(facts=facts, **content)
        except (OSError, ValueError, KeyError, TypeError):  # none, or another version's
            return None

    def save(self, cluster: Cluster) -> None:
        """Keep it for the next run."""
        write_private(_path(cluster), json.dumps(asdict(self), indent=1).encode())


def difference(before: Found, now: Found) -> str:
    """Return the first thing that is another one ``now``, and where; empty when all is as it was."""
    for where in sorted({*before, *now}):
        if other := {*before.get(where, ())} ^ {*now.get(where, ())}:
            return f"{where}: {min(other).partition(': ')[0]}"
    return ""


def forget(cluster: Cluster) -> None:
    """Forget it: from now on hosts are changed, and until that has ended well nobody knows how they are."""
    _path(cluster).unlink(missing_ok=True)


def keep(
    cluster: Cluster,
    went_by: str,
    hosts: dict[str, HostFacts],
    outcome: Outcome,
    nodes: Iterable[NodeStatus],
) -> None:
    """Keep how a run that ended well left the cluster.

    ``went_by`` is the ``order`` from before it: who edits a file or updates the kit meanwhile wants another.
    """
    # What a worker node leaves that was replaced is cleared away by the next run after its last task.
    if any(result.get("retired") for result in outcome.all()) or any(node.retiring for node in nodes):
        return
    # All is done: a broker that is too busy to tell costs the next run its time, and this one nothing.
    with contextlib.suppress(ClusterUnreachableError):
        facts = {name: replace(found, running=True) for name, found in hosts.items()}
        Baseline(went_by, facts, _on_hosts(outcome), _at_broker(cluster)).save(cluster)


def unchanged(
    cluster: Cluster, environment: AppEnvironment, record: Record, release_id: str, progress: Progress
) -> Unchanged | None:
    """Return how the cluster is if nothing is to be done; None if anything is, or may be.

    ``release_id`` is that of the release to run when it is not the one that the app's source gives.

    Raises:
        PreflightError, ReleaseError: as with a run that changes something.
    """
    broker_upgrade.refuse(cluster)
    before = Baseline.load(cluster)
    if not before or not record.current or record.unfinished:
        return None
    progress.start(LOOK)
    try:
        built = _release(cluster, record, release_id, before, progress)
        found = _as_before(cluster, environment, record, built, before)
    except ChangedError as error:
        progress.done(str(error))
        return None
    progress.done("none")
    return found


def _release(
    cluster: Cluster, record: Record, release_id: str, before: Baseline, progress: Progress
) -> release.Release:
    """Return the release to run, for the Pythons that hosts had.

    Raises:
        ChangedError: there are other hosts, or some that may have another Python now; or hooks are due.
        ReleaseError: it cannot be had.
    """
    if before.facts.keys() != cluster.hosts.keys():
        raise ChangedError("the inventory")
    targets = set(extra_vars.targets(cluster, before.facts).values())
    try:
        if release_id:
            return release.kept(cluster, release_id, targets)
        # Also of another source: it may give the same release.
        built = release.build(cluster, targets, progress.doing)
    except ReleaseError:
        _refuse([difference(before.hosts, _ask_hosts(cluster)[1])])
        raise
    progress.tell(*built.remarks)
    # Who brings a drained host back deploys without them.
    if record.needs_hooks(built.id, cluster.hooks.steps()):
        raise ChangedError("the release has yet to go through its hooks")
    return built


def _as_before(
    cluster: Cluster, environment: AppEnvironment, record: Record, built: release.Release, before: Baseline
) -> Unchanged:
    keys = Keys.load(cluster)
    variables = extra_vars.for_release(cluster, keys, environment, built, before.facts)
    if order(cluster, variables) != before.order:
        raise ChangedError("the inventory, the app, a secret, a certificate or the kit")
    keys.write_cluster_files(cluster, record.current.tasks if record.current else {})
    return Unchanged(built.id, as_it_was(cluster, before))


class ChangedError(Exception):
    """Something is not as the last run left it."""


def as_it_was(cluster: Cluster, before: Baseline) -> tuple[NodeStatus, ...]:
    """Return what worker nodes say of themselves.

    Raises:
        ChangedError: a host, the broker or a worker node is not as it was, or says nothing.
    """
    hosts, found = _ask_hosts(cluster)
    # First, for what does not run keeps who asks it waiting.
    _refuse(problems.of_services(cluster, hosts.services))
    _refuse([difference(before.hosts, found)])
    status = session.status_of(cluster, lambda: hosts)
    _refuse(status.problems)
    try:
        _refuse([difference({"broker": before.broker}, {"broker": _at_broker(cluster)})])
    except ClusterUnreachableError as error:
        raise ChangedError(str(error)) from error
    return status.nodes


def drift(cluster: Cluster) -> Found | None:
    """Return what somebody changed on each host since the last run; None if that left no baseline.

    Hosts that do not answer are left out.
    """
    before = Baseline.load(cluster)
    if not before:
        return None
    since = _path(cluster).stat().st_mtime
    commands = [
        (one, datetime.fromisoformat(one.since).timestamp()) for one in audit.entries(cluster, _COMMANDS)
    ]
    later = [(one, began) for one, began in commands if began >= int(since)]
    return {
        host: footprint.by_hand(
            before.hosts[host],
            lines,
            [(began, began + (one.seconds or 0)) for one, began in later if host in one.hosts],
        )
        for host, lines in _ask_hosts(cluster)[1].items()
        if host in before.hosts
    }


def _refuse(differences: Iterable[object]) -> None:
    if found := next(filter(None, map(str, differences)), ""):
        raise ChangedError(found)


def _path(cluster: Cluster) -> Path:
    return cluster.state_dir / "baseline.json"


def order(cluster: Cluster, variables: dict[str, Any]) -> str:
    """Return a digest of all that a run goes by: the playbooks, what they are handed, and the inventory."""
    trees = [release.tree_digest(place) for place in (cluster.directory, cluster.root / "ansible")]
    return _digest([variables, *trees])


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def _ask_hosts(cluster: Cluster) -> tuple[Hosts, Found]:
    """Ask all hosts at once how their services are, and what there is of the kit."""
    command = footprint.command(cluster)
    if cluster.service_backend == "supervisor":  # the one host is this machine
        (host,) = cluster.hosts
        done = subprocess.run(["/bin/sh", "-c", command], capture_output=True, text=True, check=False)
        return services.of_supervisor(cluster), {host: done.stdout.splitlines()}
    limits = {"status_connect_seconds": services.TIMEOUT, "status_seconds": services.TIMEOUT + 2}
    outcome = session.query(cluster, "drift", {"cluster_footprint": command, **limits})
    return services.of_systemd(cluster, outcome), _on_hosts(outcome)


def _on_hosts(outcome: Outcome) -> Found:
    return {host: result["stdout"].splitlines() for host, result in outcome.of(Task.LIST_FILES).items()}


def _at_broker(cluster: Cluster) -> list[str]:
    """Return version, users, rights, policies, queues; of those also who leads them, and where members are.

    Raises:
        ClusterUnreachableError: the broker does not answer.
    """
    with session.administrator(cluster) as broker:
        version = broker.version()  # another one brings feature flags, which a run enables
        definitions = broker.definitions()
        nodes = broker.items("nodes", "name", "being_drained")
        queues = broker.items("queues", "name", "type", "arguments", "leader", "members", "online")
    wanted = {queue["name"] for queue in topology.declared(cluster)["queues"]}
    members = (
        {**queue, **{key: sorted(queue.get(key, ())) for key in ("members", "online")}} for queue in queues
    )
    return [
        f"version: {version}",
        *(line for section in _SECTIONS for line in _described(section, definitions[section])),
        *_described("nodes", nodes),
        *_described("queues", (queue for queue in members if queue["name"] in wanted)),
    ]


def _described(section: str, items: Iterable[dict[str, Any]]) -> list[str]:
    """Return a line for each of ``items``; of what it says there is a digest, for it may be a password's."""
    return [f"{section} {item.get('name') or item['user']}: {_digest(item)}" for item in items]
