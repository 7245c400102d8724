"""List the releases of a cluster, with the hosts that have them."""

from dataclasses import dataclass
from typing import Any

from clusterkit.ops.remote import session
from clusterkit.ops.remote.outcomes import Task
from clusterkit.ops.state.records.releases import Record
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.records.release_entry import ReleaseEntry


@dataclass(frozen=True)
class KnownRelease:
    """A release in the cluster's deployment history.

    ``hosts`` lists the hosts that run the release, and ``installed`` the hosts that have it on disk.
    ``name`` is the argument of `clusterkit rollback`.
    """

    entry: ReleaseEntry
    hosts: tuple[str, ...]
    installed: tuple[str, ...]
    current: bool
    name: str


def known(cluster: Cluster) -> tuple[KnownRelease, ...]:
    """Return the releases, even failed ones, newest first, with the hosts that have each one installed."""
    record = Record.load(cluster)
    installed = _processes(session.query(cluster, "releases", {}).of(Task.LIST_RELEASES))
    newest = {(entry.name, entry.complete): entry for entry in (*record.withdrawn, *record.entries)}
    deployed = [entry for entry in (record.current, record.unfinished) if entry]

    def describe(entry: ReleaseEntry) -> KnownRelease:
        hosts = installed.get(entry.id, {})
        # A process shows only its build, so the history says which configuration it has.
        is_replaced = entry not in deployed and any(other.id == entry.id for other in deployed)
        running = () if is_replaced else tuple(host for host, processes in hosts.items() if processes)
        return KnownRelease(entry, running, tuple(hosts), entry == record.current, record.name_of(entry))

    return tuple(map(describe, sorted(newest.values(), key=lambda entry: entry.when, reverse=True)))


def _processes(results: dict[str, dict[str, Any]]) -> dict[str, dict[str, int]]:
    found: dict[str, dict[str, int]] = {}
    for host, result in sorted(results.items()):
        for line in result.get("stdout_lines", ()):
            name, _, processes = line.split()
            found.setdefault(name, {})[host] = int(processes)
    return found
