"""Find the roles that ``cluster up`` must run on each host, by comparing with the last deployment.

A successful run saves a baseline in the cluster's state: a digest of the data that each role applied on each
host, and the final state of the hosts and the broker. The next run skips a role on a host only if the data is
the same and the host still has that state. Any doubt makes the role run.
"""

import contextlib
import hashlib
import json
import subprocess
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from typing import Any, Final, Self
lazy from collections.abc import Iterable, Mapping
lazy from pathlib import Path

from clusterkit.ops.common import durable, resources
from clusterkit.ops.config import footprint, topology
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.remote import session
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import keystore
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.sharing import shared, snapshot
from clusterkit.runtime.errors import ClusterUnreachableError
lazy from clusterkit.ops.build import release
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.health import services
lazy from clusterkit.ops.health.models import RETIRING, Drift, Hosts
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.release.rollout import APP_ROLES
lazy from clusterkit.ops.remote.outcomes import Outcome, Task
lazy from clusterkit.ops.remote.playbook import Plays
lazy from clusterkit.ops.state.credentials.secrets import Secrets

_PHASE: Final = "Changes since the last run"
#: Definition sections that clusterkit manages exclusively, so any other entry is a manual change.
_SECTIONS: Final = ("users", "permissions", "topic_permissions", "policies")
#: The number of recent audit log entries to search for commands that changed a host.
_COMMANDS: Final = 10_000
#: Roles whose hosts form a quorum, and must therefore all be in the play.
_CLUSTERED: Final = ("rabbitmq", "valkey")

#: Host -> lines of the form `subject: state`.
type State = dict[str, list[str]]
#: Role -> host -> the digest of the data that the role applies there.
type Digests = dict[str, dict[str, str]]


@dataclass(frozen=True)
class Baseline:
    """What the last successful deployment applied, and the state that it left. Empty if nothing is known.

    ``common`` is a digest of the inputs that affect every host. ``applied`` maps each host to the digest of
    each role's data.
    """

    common: str = ""
    applied: dict[str, dict[str, str]] = field(default_factory=dict)
    facts: dict[str, HostFacts] = field(default_factory=dict)
    hosts: State = field(default_factory=dict)
    broker: list[str] = field(default_factory=list)

    @classmethod
    def load(cls, cluster: Cluster) -> Self | None:
        """Return the saved baseline, or None if it is missing or unreadable."""
        try:
            content = json.loads(_path(cluster).read_text(encoding="utf-8"))
            facts = {name: HostFacts(**facts) for name, facts in content.pop("facts").items()}
            return cls(facts=facts, **content)
        except OSError, ValueError, KeyError, TypeError:  # missing, or written by another version
            return None

    def save(self, cluster: Cluster) -> None:
        """Save the baseline in the cluster's state directory."""
        write_private(_path(cluster), json.dumps(asdict(self), indent=1).encode())

    def of(self, hosts: Iterable[str]) -> Self:
        """Return the part of the baseline that describes ``hosts``."""
        kept = [host for host in hosts if host in self.hosts]
        return replace(
            self,
            applied={host: self.applied[host] for host in kept},
            facts={host: self.facts[host] for host in kept},
            hosts={host: self.hosts[host] for host in kept},
        )

    def changes(self, hosts: Hosts, files: State) -> dict[str, str]:
        """Compare with the result of `query_hosts`. Return the first difference on each host that has one."""
        differences = {host: difference(lines, files.get(host, ())) for host, lines in self.hosts.items()}
        for (host, name), paths in hosts.edited.items():
            if host in differences:
                differences[host] = f"service {name} was started with an edited {paths[0]}"
        for service in hosts.services:
            if service.host in differences and service.state not in {"running", RETIRING}:
                differences[service.host] = f"service {service.name}: {service.state}"
        return {host: what for host, what in differences.items() if what}

    def outdated(self, roles: Digests) -> Plays:
        """Return the hosts on which each role must run to apply ``roles``. Other roles are left out."""
        plays = {}
        for role, entries in roles.items():
            hosts = [entry for entry in entries if self.applied.get(entry, {}).get(role) != entries[entry]]
            if hosts or (role == "rabbitmq" and not self.broker):
                plays[role] = list(entries) if role in _CLUSTERED else hosts
        return plays


def digests(variables: dict[str, Any], secrets: Secrets) -> Digests:
    """Return the digests of the roles' data in ``variables``.

    They are salted with a generated password, or the baseline would let someone guess a weak app secret.
    """
    return {
        role: {host: _digest([secrets.erlang_cookie, data]) for host, data in entries.items()}
        for role, entries in variables["cluster_roles"].items()
    }


def confirmed(cluster: Cluster, progress: Progress) -> tuple[Baseline, Hosts]:
    """Return the part of the saved baseline that still holds, and the services that the hosts reported."""
    before = Baseline.load(cluster)
    if not before or before.common != common_digest(cluster) or not keystore.has_secrets(cluster):
        return Baseline(), Hosts(())
    progress.start(_PHASE)
    hosts, files = query_hosts(cluster)
    changed = before.of(cluster.hosts).changes(hosts, files)
    for host, what in changed.items():
        progress.done(f"{host} has changed: {what}")
    servers = replace(before, hosts=_without_the_app(before.hosts))
    known = before.of(cluster.hosts.keys() - servers.changes(hosts, _without_the_app(files)).keys())
    for host in changed.keys() & known.applied.keys():  # as after a release: the servers need no visit
        known.applied[host] = {
            role: digest for role, digest in known.applied[host].items() if role not in APP_ROLES
        }
    serving = {service.host for service in hosts.services}  # a drained host may have no service
    known.facts.update({host: replace(fact, running=host in serving) for host, fact in known.facts.items()})
    # The role then runs anyway, and querying a stopped broker would block until a timeout.
    if not known.hosts.keys() >= set(cluster.group("brokers")):
        return known, hosts
    try:
        if what := broker_change(cluster, before):
            progress.done(f"the broker has changed: {what}")
            known = replace(known, broker=[])
    except ClusterUnreachableError as error:  # perhaps the firewalls do not admit this machine yet
        progress.done(str(error))
        known = Baseline()
    return known, hosts


def _without_the_app(files: State) -> State:
    return {host: footprint.without_the_app(lines) for host, lines in files.items()}


def broker_change(cluster: Cluster, before: Baseline) -> str:
    """Return the first difference between the broker and ``before``, or "" if there is none.

    Raises:
        ClusterUnreachableError: the broker is not responding.
    """
    return difference(before.broker, _broker_state(cluster))


def difference(before: Iterable[str], now: Iterable[str]) -> str:
    """Compare two lists of `subject: state` lines. Return the first subject that differs, or "" if none."""
    return min({*before} ^ {*now}, default="").partition(": ")[0]


def forget(cluster: Cluster) -> None:
    """Delete the baseline. Call this before changing any host.

    Otherwise, if this deployment fails, the next one could skip a role that did not finish.
    """
    _path(cluster).unlink(missing_ok=True)
    durable.flush(cluster.state_dir)
    shared.push(cluster)


def capture(
    cluster: Cluster, known: Baseline, roles: Digests, facts: Mapping[str, HostFacts], outcome: Outcome
) -> None:
    """Save the baseline after a deployment that applied ``roles``.

    ``known`` describes the hosts that the deployment skipped, and ``outcome`` lists the files of the others.
    Compute ``known.common`` before deploying, or a playbook that is edited during the deployment would be
    recorded as deployed.
    """
    applied = {
        host: {role: entries[host] for role, entries in roles.items() if host in entries}
        for host in cluster.hosts
    }
    # The run has succeeded. If the broker is too busy to respond, the next run is merely slower.
    with contextlib.suppress(ClusterUnreachableError):
        hosts = known.hosts | _host_state(outcome)
        Baseline(known.common, applied, dict(facts), hosts, _broker_state(cluster)).save(cluster)


def drift(cluster: Cluster) -> Drift | None:
    """Return, for each host, what was changed by hand since the last successful deployment.

    Return None if there is no saved snapshot of that deployment to compare with.
    """
    before = Baseline.load(cluster)
    if not before:
        return None
    since = _path(cluster).stat().st_mtime
    commands = [
        (entry, datetime.fromisoformat(entry.since).timestamp())
        for entry in audit.entries(cluster, _COMMANDS)
    ]
    later = [(entry, start) for entry, start in commands if start >= int(since)]
    unknown: Drift = {host: None for host in cluster.hosts if host in before.hosts}
    return unknown | {
        host: footprint.manual_changes(
            before.hosts[host],
            lines,
            [(start, start + (entry.seconds or 0)) for entry, start in later if host in entry.hosts],
        )
        for host, lines in query_hosts(cluster)[1].items()
        if host in before.hosts
    }


def _path(cluster: Cluster) -> Path:
    return cluster.state_dir / snapshot.BASELINE


def common_digest(cluster: Cluster) -> str:
    """Return a digest of the inputs that invalidate the whole baseline.

    These are the playbooks, and the two settings after whose change the preflight must check all hosts again.
    """
    pythons = {
        f"{file.name}: {line.strip()}"
        for file in cluster.hosts_file.parent.rglob("[!.]*.y*ml")  # not the lock file of an editor
        for line in file.read_text(encoding="utf-8").splitlines()
        if "ansible_python_interpreter" in line
    }
    return _digest(
        [release.tree_digest(resources.KIT / "ansible"), sorted(pythons), cluster.operator_networks]
    )


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def query_hosts(cluster: Cluster) -> tuple[Hosts, State]:
    """Return the services of each host, and the listing of its files. A silent host has no listing."""
    command = footprint.command(cluster)
    if cluster.service_backend == "supervisor":  # the only host is this machine
        (host,) = cluster.hosts
        done = subprocess.run(["/bin/sh", "-c", command], capture_output=True, text=True, check=False)
        return services.of_supervisor(cluster), {host: done.stdout.splitlines()}
    limits = {"status_connect_seconds": services.TIMEOUT, "status_seconds": services.TIMEOUT + 2}
    outcome = session.query(cluster, "drift", {"cluster_footprint": command, **limits})
    return services.of_systemd(cluster, outcome), _host_state(outcome)


def _host_state(outcome: Outcome) -> State:
    return {host: result["stdout"].splitlines() for host, result in outcome.of(Task.LIST_FILES).items()}


def _broker_state(cluster: Cluster) -> list[str]:
    """Describe the broker's version and nodes, and the cluster's virtual host with its users, in lines.

    Raises:
        ClusterUnreachableError: the broker is not responding.
    """
    if not cluster.own_broker:
        return ["broker: every deployment compares it with the inventory"]
    broker = session.administrator(cluster)
    version = broker.version()  # a new version has feature flags that a full run must enable
    actual = broker.definitions()
    definitions = {
        section: [item for item in actual[section] if item.get("vhost") == broker.vhost]
        for section in (*_SECTIONS, "bindings")
    }
    users = {permission["user"] for permission in definitions["permissions"]}
    definitions["users"] = [user for user in actual["users"] if user["name"] in users]
    nodes = broker.items("nodes", "name", "being_drained")
    queues = broker.items(broker.scoped("queues"), "name", "type", "arguments", "leader", "members", "online")
    declared = topology.declared(cluster)
    wanted = {item["name"] for kind in ("queues", "exchanges") for item in declared[kind]}
    wanted.add(topology.OTHER_DUE_EXCHANGE)
    bindings = [
        binding
        for binding in definitions["bindings"]
        if {binding["source"], binding["destination"]} <= wanted
    ]
    members = (
        {**queue, **{key: sorted(queue.get(key, ())) for key in ("members", "online")}} for queue in queues
    )
    return [
        f"version: {version}",
        *(line for section in _SECTIONS for line in _describe(section, definitions[section])),
        f"bindings: {_digest(sorted(map(_digest, bindings)))}",
        *_describe("nodes", nodes),
        *_describe("queues", (queue for queue in members if queue["name"] in wanted)),
    ]


def _describe(section: str, items: Iterable[dict[str, Any]]) -> list[str]:
    return [f"{section} {item.get('name') or item['user']}: {_digest(item)}" for item in items]
