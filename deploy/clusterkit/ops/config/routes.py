"""Check the app's queues and Celery settings against the cluster.

If the inventory lists no queues, the cluster gets the queues that the app uses.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory.model.fields import overlap, queue_name
from clusterkit.ops.inventory.model.workers import QueueSettings
from clusterkit.runtime._config import capabilities
from clusterkit.runtime._deploy import import_error, review

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.runtime.contract.manifest import Manifest

#: The next step when a release's app cannot be imported, and the import check names none.
_CORRECT_APP: Final = (
    "fix the app, celery_app or app_source and run the command again. If the app needs"
    " environment variables, set them in the inventory: docs/howto/secrets.md"
)
#: The line with which `errors.report` ends an error of the import check.
_NEXT_STEP: Final = re.compile(r"\n[ \t]*next:  (.*)")


def import_failure(title: str, output: str) -> ReleaseError:
    """Return the error for a failed import check that printed ``output``, with the check's own next step."""
    steps = _NEXT_STEP.findall(output)
    return ReleaseError(
        f"{title}\n{import_error.cause_first(_NEXT_STEP.sub('', output))}",
        next_step=steps[-1] if steps else _CORRECT_APP,
    )


def refusal(cluster: Cluster, manifest: Manifest) -> ReleaseError | None:
    """Return an error if ``cluster`` cannot run the app's tasks as they are routed, otherwise None.

    Every queue must exist, and no gevent or eventlet worker may consume the queue of an async task.
    ``manifest`` lists the app's tasks, schedule and queues, as printed by `_deploy.manifest`.
    """
    unroutable = {what: one for what, one in _uses(cluster, manifest).items() if one not in cluster.queues}
    if not unroutable:
        return _async_refusal(cluster, manifest)
    missing = ", ".join(sorted(set(unroutable.values())))
    if not cluster.derivation:
        problem = "are not in the inventory"
        remedy = f"add {missing} to the inventory's queues ({', '.join(cluster.queues)})"
    elif cluster.derivation.nodes:
        problem = "the cluster does not have yet"
        remedy = f"deploy this version with {cluster.command('cluster up')}, which adds {missing}"
    else:
        problem = "no worker node consumes"
        remedy = f"add {missing} to a worker node's queues, add a node without `queues`"
    return ReleaseError(
        "\n  ".join(
            [
                f"nothing was changed: the release uses queues that {problem}:",
                *(f"{what}: queue {queue}" for what, queue in unroutable.items()),
            ]
        ),
        next_step=f"{remedy}, or change the queue in the app",
    )


def _async_refusal(cluster: Cluster, manifest: Manifest) -> ReleaseError | None:
    found = review.async_on_greenlets(cluster, manifest, _default_queue(cluster, manifest))
    if not found:
        return None
    return ReleaseError(
        "\n  ".join(["nothing was changed: gevent and eventlet cannot run these async tasks:", *found]),
        next_step=f"set `pool: asyncio` for that node and run {cluster.command('cluster up')}, or route the"
        " tasks to another queue. If their class runs them itself in __call__, set"
        ' clusterkit_run_returns = "coroutine" in the class: docs/howto/async.md',
    )


def _uses(cluster: Cluster, manifest: Manifest) -> dict[str, str]:
    """Map each of the app's tasks, schedule entries and routing settings to the queue that it needs."""
    named: dict[str, str] = {}
    if cluster.derivation:
        named = {f"task_queues {name}": name for name in manifest.get("declared", ())}
        if cluster.derivation.includes_default:
            named["task_default_queue"] = _default_queue(cluster, manifest)
    return review.queues_used(manifest, named)


def _default_queue(cluster: Cluster, manifest: Manifest) -> str:
    from_app = cluster.derivation and cluster.derivation.includes_default
    return (manifest.get("default_queue") if from_app else None) or cluster.default_queue


def derived(cluster: Cluster, manifest: Manifest, notify: Callable[[str], None]) -> Cluster:
    """Return a copy of ``cluster`` with the queues that the app uses. ``manifest`` describes the app.

    If the inventory sets `queues`, return ``cluster`` unchanged. A deployed queue that the app no longer uses
    is kept, because it may hold tasks. ``notify`` is called with messages for the user.

    Raises:
        ReleaseError: a queue of the app has an invalid name, or no worker node would consume it.
    """
    derivation = cluster.derivation
    if derivation is None:
        return cluster
    if not derivation.nodes and (error := refusal(cluster, manifest)):
        raise error
    uses, default = _uses(cluster, manifest), _default_queue(cluster, manifest)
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
    what = f"RabbitMQ {version} ignores the priority of these tasks: {', '.join(urgent)}"
    return [f"{what}; use a separate queue and worker node for urgent tasks: docs/howto/scale.md"]
