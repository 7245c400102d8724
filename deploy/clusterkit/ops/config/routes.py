"""Check a release's queues and Celery settings against the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.runtime._config import capabilities

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

#: The next step when a release's app cannot be imported.
CORRECT_APP: Final = (
    "fix the app, celery_app or app_source and run the command again. If the app needs"
    " environment variables, set them in the inventory: docs/howto/secrets.md"
)


def refusal(cluster: Cluster, manifest: dict[str, Any]) -> ReleaseError | None:
    """Return an error if the app routes tasks to queues that ``cluster`` lacks, otherwise None.

    ``manifest`` lists the app's tasks, schedule and queues, as printed by `clusterkit.runtime.manifest`.
    """
    tasks = manifest["tasks"]
    schedule = {f"schedule entry {name!r}": queue for name, queue in manifest.get("schedule", {}).items()}
    # Report a routing setting only if no task already reveals its queue.
    settings = {
        what: queue for what, queue in manifest.get("named", {}).items() if queue not in tasks.values()
    }
    unroutable = {
        what: queue
        for what, queue in {**tasks, **schedule, **settings}.items()
        if queue and queue not in cluster.queues
    }
    if not unroutable:
        return None
    missing = ", ".join(sorted(set(unroutable.values())))
    return ReleaseError(
        "\n  ".join(
            [
                "nothing was changed: the release uses queues that are not in the inventory:",
                *(f"{what}: queue {queue}" for what, queue in unroutable.items()),
            ]
        ),
        next_step=f"add {missing} to the inventory's queues ({', '.join(cluster.queues)}),"
        " or change the queue in the app",
    )


def remarks(cluster: Cluster, manifest: dict[str, Any]) -> list[str]:
    """Return a message listing the app's Celery settings that clusterkit overrides, if there are any."""
    settings = {
        name: (value, used)
        for name, (value, used) in manifest.get("settings", {}).items()
        if (name, value) != ("task_default_queue", cluster.default_queue)
    }
    if not settings:
        return []
    lines = (f"  {name} = {value}; clusterkit: {used}" for name, (value, used) in settings.items())
    return ["\n".join(["clusterkit overrides these settings of the app:", *lines])]


def ignored_priorities(urgent: list[str], version: str) -> list[str]:
    """Return a warning if RabbitMQ ``version`` ignores priorities. ``urgent`` lists tasks with a priority."""
    if capabilities.of(version).priorities:
        return []
    what = f"RabbitMQ {version} ignores the priority of these tasks: {', '.join(urgent)}"
    return [f"{what}; use a separate queue and worker node for urgent tasks: docs/howto/scale.md"]
