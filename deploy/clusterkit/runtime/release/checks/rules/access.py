"""Rules about what an app may use on the broker and the result store."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from clusterkit.runtime.contract import app_queues
from clusterkit.runtime.release.checks.findings import Fix, rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster


@rule(
    "warning",
    "the app has kombu queues or exchanges of its own, which the broker would refuse",
    fix="list them in the inventory's `app_queues` and `app_exchanges`",
)
def own_queues(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """The app may use only the queues and exchanges that the inventory grants.

    See [the app's own queues](../howto/app-settings.md#the-apps-own-queues). Names that the app builds while
    it runs are not found here; for those, it gets `AccessRefused` with the key to add.
    """
    granted = (*cluster.app_queues, *cluster.app_exchanges)
    keys: list[str] = []
    for kind, names, listed in (
        ("queue", manifest.get("own_queues", []), cluster.app_queues),
        ("exchange", manifest.get("own_exchanges", []), cluster.app_exchanges),
    ):
        missing = [
            name for name in names if name not in cluster.queues and not app_queues.grants(granted, name)
        ]
        yield from (f"{kind} {name}" for name in missing)
        keys += [f"`app_{kind}s: {json.dumps([*listed, *missing])}`"] if missing else []
    yield Fix(
        f"set {' and '.join(keys)} in the inventory, with any names that the app builds later, and"
        " `app_queues: true` for each producer that uses them"
    )


@rule(
    "warning",
    "in a producer, `apply()` of these tasks raises NoPermissionError when it stores the result",
    fix="call `delay()` in producers, turn off store_eager_result, or, if the app has a result backend of its"
    " own, set `result_backend: app`",
)
def eager_results(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """With `task_store_eager_result`, a task that runs in its caller stores its result.

    Only workers may write to the cluster's result store, because they skip a redelivered task whose success
    is stored. Inside a task or a hook, `apply()` works.
    """
    if cluster.result_backend != "app":
        options = manifest.get("options", {})
        yield from (name for name in options if options[name].get("store_eager_result"))


@rule(
    "error",
    "celery-singleton has no Redis for its locks, so these tasks cannot be sent",
    fix="set the app's singleton_backend_url to a Redis of your own, or use clusterkit_unique_key instead",
    acceptable=True,
)
def singleton_without_redis(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """Without a URL of its own, celery-singleton keeps its locks on the result backend or the broker.

    The cluster's result store refuses those keys, and its broker is not Redis. [Unique
    tasks](../howto/tasks.md#unique-and-debounced-tasks) need no other server.
    """
    backend = manifest.get("choices", {}).get("result_backend")
    if not (cluster.result_backend == "app" and backend == "redis"):
        yield from (
            task for lock in manifest.get("locks", []) if not lock["server"] for task in lock["tasks"]
        )


@rule(
    "warning",
    "these add-ons keep their locks on a Redis server that the cluster replaces",
    fix="keep that server running, and give the add-on its URL in a variable of its own",
)
def locks_on_old_server(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """The add-on's URL names the app's own broker or result backend, and the cluster does not redirect it.

    The tasks cannot be sent once that server stops. Do not take the URL from `$CELERY_BROKER_URL` or
    `$CELERY_RESULT_BACKEND`: a producer's `celery.env` changes them.
    """
    replaced = {"broker"} if cluster.result_backend == "app" else {"broker", "result backend"}
    for lock in manifest.get("locks", []):
        if lock["server"] in replaced:
            yield f"{lock['library']}, on the app's {lock['server']}: {', '.join(lock['tasks'])}"
