"""The order in which the worker hosts get a release: a canary, then batches."""

from typing import Final
lazy from collections.abc import Collection, Sequence

from clusterkit.ops.state.records import deployed
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.inventory.model import Cluster

Order = tuple[tuple[str, ...], ...]

#: The default batch is a third of the worker hosts, and at least two.
_BATCH_DIVISOR, _MIN_BATCH = 3, 2
#: A message counts more hosts than these, instead of naming them.
_MAX_NAMED: Final = 6


def batches(workers: Sequence[str], idle: Collection[str], canary: str, serial: int) -> Order:
    """Split the worker hosts into batches: the canary, then ``serial`` hosts at a time.

    ``idle`` hosts have no worker nodes and cannot validate a release, so they come last.

    Raises:
        BadInputError: the canary is not a worker host, or has no worker nodes.
    """
    working = [host for host in workers if host not in idle]
    if canary and canary not in working:
        what = "has no active worker nodes" if canary in workers else "is not a worker host of this cluster"
        raise BadInputError(
            f"--canary {canary} {what}",
            next_step=f"set --canary (the host to update first) to one of: {', '.join(working)}",
        )
    first = canary or next(iter(working), "")
    rest = [host for host in working if host != first]
    size = serial or max(len(working) // _BATCH_DIVISOR, _MIN_BATCH)
    shares = [tuple(rest[at : at + size]) for at in range(0, len(rest), size)]
    last = tuple(host for host in workers if host in idle)
    return tuple(hosts for hosts in ((first,) if first else (), *shares, last) if hosts)


def order_of(cluster: Cluster, workers: Sequence[str], canary: str = "", serial: int = 0) -> Order:
    """Return the `batches` of ``workers``, without the skipped hosts.

    A host that has missed a deployment comes late: it runs no current nodes that a canary could go back to.
    """
    behind = deployed.load(cluster).skipped
    hosts = sorted((host for host in workers if host not in cluster.skipped), key=behind.__contains__)
    idle = [host for host in cluster.group("workers") if not cluster.nodes_on(host)]
    return batches(hosts, idle, canary, serial)


def hosts_of(order: Sequence[Sequence[str]]) -> list[str]:
    """Return the hosts of all batches."""
    return [host for batch in order for host in batch]


def are_many(hosts: Collection[str]) -> bool:
    """Return whether a message should count ``hosts`` instead of naming them."""
    return len(hosts) > _MAX_NAMED


def named(hosts: Collection[str]) -> str:
    """Return the names of ``hosts``, or their number if they `are_many`."""
    return f"{len(hosts)} hosts" if are_many(hosts) else ", ".join(hosts)
