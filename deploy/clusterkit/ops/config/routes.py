"""Whether a release fits the cluster: the queues that it names, and what of the app does not count there."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.runtime._config import capabilities

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster

#: The next step when a release's app cannot be imported.
CORRECT_APP: Final = (
    "correct the app, celery_app or app_source, and run the command again;"
    " variables that it reads go into the inventory: docs/howto/secrets.md"
)


def refusal(cluster: Cluster, manifest: dict[str, Any]) -> ReleaseError | None:
    """Return why a release cannot run on ``cluster``, if nobody could submit some of its tasks.

    ``manifest`` is what `clusterkit.runtime.manifest` prints; role `release` looks at the same.
    """
    tasks = manifest["tasks"]
    schedule = {
        f"entry {name!r} of the schedule": queue for name, queue in manifest.get("schedule", {}).items()
    }
    # A route is named only when none of the tasks that are there shows it.
    settings = {
        what: queue for what, queue in manifest.get("named", {}).items() if queue not in tasks.values()
    }
    lost = {
        what: queue
        for what, queue in {**tasks, **schedule, **settings}.items()
        if queue and queue not in cluster.queues
    }
    if not lost:
        return None
    missing = ", ".join(sorted(set(lost.values())))
    return ReleaseError(
        "\n  ".join(
            [
                "nothing was changed: the release names queues that the inventory does not have:",
                *(f"{what}: queue {queue}" for what, queue in lost.items()),
            ]
        ),
        next_step=f"the inventory's queues are {', '.join(cluster.queues)}: add {missing} to them,"
        " or change the queue in the app",
    )


def remarks(cluster: Cluster, manifest: dict[str, Any]) -> list[str]:
    """Return what to tell whoever deploys the release: the app's settings in whose place others count."""
    settings = {
        name: (said, does)
        for name, (said, does) in manifest.get("settings", {}).items()
        if (name, said) != ("task_default_queue", cluster.default_queue)
    }
    if not settings:
        return []
    lines = (f"  {name} = {said}; the kit: {does}" for name, (said, does) in settings.items())
    return ["\n".join(["the app's settings say, and the kit does otherwise:", *lines])]


def ignored_priorities(urgent: list[str], version: str) -> list[str]:
    """Return what to tell of tasks with a priority, ``urgent``, if RabbitMQ of this version has none."""
    if capabilities.of(version).priorities:
        return []
    what = f"RabbitMQ {version} ignores the priority of tasks, which these have: {', '.join(urgent)}"
    return [f"{what}; give urgent tasks a queue and a worker node of their own: docs/howto/scale.md"]
