"""Record the concurrency that `worker scale` set, so that deploying an older inventory does not undo it.

For example, after a worker node is scaled from 4 to 8, `scale.json` records that 8 replaces 4. An inventory
that still says 4 is then loaded as if it said 8. Callers must hold the cluster lock.
"""

import json
from typing import Any

from clusterkit.ops.inventory import loader
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.records import inventory_edit
from clusterkit.ops.state.sharing import shared
lazy from clusterkit.ops.inventory.model import Cluster


def set_concurrency(cluster: Cluster, node: str, size: int) -> Cluster:
    """Set the concurrency of worker node ``node`` in the inventory, and return the reloaded cluster.

    The change is also recorded on the hosts. If a colleague later deploys a copy of the inventory that still
    has the old concurrency, the node keeps the new concurrency.

    Raises:
        InventoryError: the inventory could not be edited; nothing was changed.
    """
    marks = loader.scale_marks(cluster.state_dir)
    before = next(
        deployed_node.concurrency for deployed_node in cluster.worker_nodes if deployed_node.name == node
    )
    # Record the inventory's default, not a value that the app's settings supplied.
    before = cluster.omitted.get(node, {}).get("concurrency", before)
    earlier = {before, *marks.get(node, {}).get("replaces", ())} - {size}
    mark = {"concurrency": size, "replaces": sorted(earlier, key=str), "who": audit.person()}
    _write(cluster, {**marks, node: mark})
    try:
        changed = inventory_edit.set_of_node(cluster, node, "concurrency", size)
    except BaseException:
        _write(cluster, marks)
        raise
    shared.push(cluster)
    return changed


def forget_replaced(cluster: Cluster) -> None:
    """Delete `worker scale`'s overrides for worker nodes since resized or removed in the inventory."""
    sizes = {node.name: node.concurrency for node in cluster.worker_nodes}
    marks = loader.scale_marks(cluster.state_dir)
    kept = {node: mark for node, mark in marks.items() if sizes.get(node) == mark["concurrency"]}
    if kept != marks:
        _write(cluster, kept)
        shared.push(cluster)


def _write(cluster: Cluster, marks: dict[str, Any]) -> None:
    if cluster.on_hosts:  # a cluster on this machine has only one inventory
        write_private(cluster.state_dir / loader.SCALE_FILE, json.dumps(marks).encode())
