"""Export the files from which an external node starts."""

lazy from pathlib import Path

from clusterkit.ops.config import cluster_files, worker_examples
from clusterkit.ops.config.roles import scheduler, worker
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.inventory import omitted
from clusterkit.ops.operations.access import producers
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract import node_file
from clusterkit.runtime.contract.cluster_file import NODE, SCALER
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.inventory.model import Cluster, WorkerNode


def export(cluster: Cluster, name: str, folder: Path) -> list[Path]:
    """Write the files that the external node or scheduler ``name`` needs to ``folder``; return their paths.

    Raises:
        BadInputError: ``name`` is not external, its queues are not deployed, or ``folder`` has other files.
        ClusterUnreachableError, ReleaseError: see `producers.export`.
    """
    node = _find(cluster, name)
    routing = omitted.deployed(cluster.state_dir)
    if node and routing and (missing := sorted(set(node.queues) - set(routing.queues))):
        raise BadInputError(
            f"nothing was exported: the queues {', '.join(missing)} of node {name!r} are not deployed",
            next_step=cluster.command("up"),
        )
    path = cluster_files.path_of_node(cluster, name)
    file, wheel = producers.start_export(cluster, "node", name, path, folder)
    settings = worker.node_file(cluster, node) if node else scheduler.node_file(cluster)
    texts = producers.connection_texts(file) | {node_file.NODE_FILE: settings.text()}
    texts["worker.env"] = f"{node_file.EXPORT_VARIABLE}={node_file.packed(texts)}\n"
    texts |= worker_examples.texts(Servers(cluster, secrets.of(cluster)), node, texts, wheel.name)
    return [wheel, *producers.write_texts(folder, texts)]


def accounts(cluster: Cluster, name: str) -> list[str]:
    """Return the accounts in the export of ``name``. Raise `BadInputError` if ``name`` is not external."""
    return [NODE + name, SCALER + name] if _find(cluster, name) else [NODE + name]


def _find(cluster: Cluster, name: str) -> WorkerNode | None:
    """Return the external node ``name``, or None for the external scheduler."""
    if name not in cluster.exported:
        hint = did_you_mean(name, cluster.exported, otherwise="It has") if cluster.exported else "It has none"
        key = "`external_scheduler: true`" if name == "scheduler" else "`external: true` for the node"
        raise BadInputError(
            f"cluster {cluster.name!r} has no external node {name!r}. {hint}",
            next_step=f"set {key} in the inventory, and run {cluster.command('up')}",
        )
    return cluster.external.get(name)
