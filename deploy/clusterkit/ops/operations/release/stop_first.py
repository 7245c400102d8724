"""Decide which worker nodes stop before their replacements start.

Stock Celery restarts a node in place, and apps rely on that. Beside the old node, a new one may fail to bind
the app's port, or clear a folder that a running task uses. So a node stops first if the new release or a
running one has a bootstep, or a receiver of a node's start or stop signals.

Every receiver counts, unless its module is known to set up only its own process. A needless stop costs a
pause and the canary's comparison, and is announced, whereas an overlap can give a wrong result in silence.
Always stopping first would cost every app its canary check, and its capacity during a release.
"""

lazy from collections.abc import Iterable

lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.records.releases import Record
lazy from clusterkit.runtime.contract.manifest import Signatures


def decided(cluster: Cluster, record: Record, new: Signatures | None) -> Cluster:
    """Return ``cluster`` with `stop_first` set on every node, for a deployment of the release ``new``.

    The running releases in ``record`` count too, because an old node runs its code as it stops.
    """
    releases = (new, *(entry.signatures for entry in (record.current, record.unfinished) if entry))
    has_hooks = any(release and release.get("node_hooks") for release in releases)
    nodes = tuple(
        node.model_copy(update={"stop_first": has_hooks}) if node.stop_first is None else node
        for node in cluster.worker_nodes
    )
    return cluster.model_copy(update={"worker_nodes": nodes})


def names(cluster: Cluster) -> list[str]:
    """Return the nodes on hosts that stop first. ``cluster`` is a result of `decided`."""
    return [node.name for node in cluster.worker_nodes if node.stop_first and not node.external]


def note(nodes: Iterable[str]) -> str:
    """Return what it costs that the ``nodes`` stop first."""
    return (
        f"the old node stops first for {', '.join(nodes)}: on each host, all of these nodes take no tasks"
        " until the last of them has finished its running tasks, and the canary check cannot compare them"
        " (`stop_first`)"
    )
