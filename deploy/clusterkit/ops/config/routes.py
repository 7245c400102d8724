"""Give a cluster whose inventory lists no queues the queues that the app uses."""

from typing import Final
lazy from collections.abc import Callable

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.model.fields import overlap, queue_name
from clusterkit.ops.inventory.model.workers import QueueSettings
from clusterkit.runtime.core.config import capabilities
from clusterkit.runtime.release.checks import review
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.contract.manifest import Manifest

INSTEAD_OF_PRIORITY: Final = "use a separate queue and worker node for urgent tasks: docs/howto/queues.md"


def derived(cluster: Cluster, manifest: Manifest, notify: Callable[[str], None]) -> Cluster:
    """Return a copy of ``cluster`` with the queues that the app uses. ``manifest`` describes the app.

    If the inventory sets `queues`, or no worker node would consume one of the app's, return ``cluster``
    unchanged; the finding `missing-queue` reports the second case. A deployed queue that the app no longer
    uses is kept, because it may hold tasks. ``notify`` is called with messages for the user.

    Raises:
        ReleaseError: a queue of the app has an invalid name.
    """
    derivation = cluster.derivation
    uses, default = review.queues_used(cluster, manifest), review.default_queue(cluster, manifest)
    if derivation is None or (not derivation.nodes and set(uses.values()) - cluster.queues.keys()):
        return cluster
    names = tuple(sorted({*uses.values(), *derivation.retained}))
    _check_names(uses, names)
    notify(f"queues derived from the app: {', '.join(names)}; default queue: {default}")
    for name in sorted(set(derivation.deployed) - {*uses.values(), *derivation.listed}):
        notify(
            f"queue {name} is kept, although the app does not name it; to remove it, set `queues`"
            if name in names
            else f"no worker node consumes queue {name} any more; to move its tasks, run"
            f" {cluster.command('queue remove', name, '--to', default)}"
        )
    nodes = tuple(
        node.model_copy(update={"queues": names}) if node.name in derivation.nodes else node
        for node in cluster.worker_nodes
    )
    queues = dict.fromkeys(names, QueueSettings())
    return cluster.model_copy(update={"queues": queues, "default_queue": default, "worker_nodes": nodes})


def _check_names(uses: dict[str, str], names: tuple[str, ...]) -> None:
    for name in names:
        if problem := overlap(name, names):
            raise ReleaseError(f"nothing was changed: {problem}", next_step="rename a queue in the app")
    for what, name in uses.items():
        try:
            queue_name(name)
        except ValueError as error:
            raise ReleaseError(
                f"nothing was changed: cannot create the queue of {what}: {error}",
                next_step="rename the queue in the app",
            ) from error


def ignored_priorities(urgent: list[str], version: str) -> list[str]:
    """Return a warning if RabbitMQ ``version`` ignores priorities. ``urgent`` lists tasks with a priority."""
    if capabilities.of(version).priorities:
        return []
    return [f"{ignores_priority(urgent, version)}; {INSTEAD_OF_PRIORITY}"]


def ignores_priority(urgent: list[str], version: str) -> str:
    """Return the sentence that RabbitMQ ``version`` ignores the priority of the ``urgent`` tasks."""
    return f"RabbitMQ {version} ignores the priority of these tasks: {', '.join(urgent)}"
