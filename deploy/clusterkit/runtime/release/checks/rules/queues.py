"""Rules about the queues that the app's tasks need."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.runtime.release.checks import review
from clusterkit.runtime.release.checks.findings import Fix, defect, rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster


@rule(
    "error",
    "these tasks have no single queue",
    fix="route each task to one queue (docs/howto/queues.md#add-a-queue-and-route-a-task-to-it)",
)
def unroutable_task(_: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """The route leads to several queues, to none, or to a `Broadcast` queue."""
    return defect(manifest, "routes")


@rule(
    "error",
    "the app uses queues that the cluster does not have",
    fix="add the queues to the inventory and deploy it, or change the queue in the app",
)
def missing_queue(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """Publishing never creates a queue, because a queue without a worker node would strand its tasks."""
    uses = {
        what: queue
        for what, queue in review.queues_used(cluster, manifest).items()
        if queue not in cluster.queues
    }
    yield from (f"{what}: queue {queue}" for what, queue in uses.items())
    missing = ", ".join(sorted(set(uses.values())))
    if cluster.service_backend == "external":
        remedy = f"add {missing} to the inventory, then deploy and export again"
    elif not cluster.derivation:
        remedy = f"add {missing} to the inventory's queues ({', '.join(cluster.queues)})"
    elif cluster.derivation.nodes:
        remedy = f"deploy this version with {cluster.command('up')}, which adds {missing}"
    else:
        remedy = f"add {missing} to a worker node's queues, add a node without `queues`"
    yield Fix(f"{remedy}, or change the queue in the app")


@rule(
    "warning",
    "these calls name a queue that the cluster does not have, so they raise an error",
    fix="add the queues to a worker node's `queues`, and to the top-level `queues` if the inventory has it",
)
def unknown_queue_in_call(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """A call such as `apply_async(queue="mail")` creates the queue on stock Celery, but not on a cluster.

    The check finds string literals and constants, but no name that is computed or read from a database.
    """
    routed = review.queues_used(cluster, manifest).values()  # `missing-queue` reports these
    called = manifest.get("source", {}).get("queues", {})
    missing = {queue: place for queue, place in called.items() if queue not in {*cluster.queues, *routed}}
    yield from (f"{place}: queue {queue}" for queue, place in missing.items())
    if cluster.derivation and len(cluster.worker_nodes) == 1:
        names = ", ".join(sorted({*cluster.queues, *missing}))
        yield Fix(f"in `worker_nodes`, set `{{name: {cluster.worker_nodes[0].name}, queues: [{names}]}}`")


@rule(
    "error",
    "gevent and eventlet cannot run these async tasks",
    fix="set `pool: asyncio` for the node, or route the tasks to another queue. If their class runs them"
    ' itself in `__call__`, set `clusterkit_run_returns = "coroutine"` in the class: docs/howto/pools.md',
)
def async_on_greenlets(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """An [`async def` task](../howto/pools.md) needs an event loop, which greenlets cannot share."""
    for task, routed in manifest.get("async", {}).items():
        queue = routed or review.default_queue(cluster, manifest)
        for node in cluster.worker_nodes:
            if node.pool in {"gevent", "eventlet"} and queue in node.queues:
                yield f"{task}: queue {queue}, worker node {node.name} ({node.pool})"
