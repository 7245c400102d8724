"""Helpers for comparing an app's manifest (`release.manifest`) with a cluster's settings.

The CLI imports them, so do not import Celery.
"""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract.node_file import OMITTED_VARIABLE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from clusterkit.runtime.contract.cluster_file import ClusterFile
    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.contract.node_file import AutoConcurrency, NodeSettings
    from clusterkit.runtime.release.checks.findings import Cluster

#: An external node's `accepted_findings`, separated by spaces. In the cluster file, a change would restart
#: every service.
ACCEPTED_VARIABLE: Final = "CLUSTERKIT_ACCEPTED_FINDINGS"


def exported(file: ClusterFile, settings: NodeSettings, auto: AutoConcurrency) -> Cluster:
    """Return the cluster as an external node knows it. ``settings`` and ``auto`` are from its `NodeFile`."""
    size = settings.get("concurrency")
    slots = size["max"] if isinstance(size, dict) else size
    if size == "auto":
        slots = auto["per_core"] + auto["plus"]
    omitted = os.environ.get(OMITTED_VARIABLE)
    return SimpleNamespace(
        **vars(file),
        worker_nodes=[
            SimpleNamespace(**settings, refused_keys=(), ignored_keys=(), concurrency_on=lambda _: slots)
        ]
        if settings
        else [],
        omitted={} if omitted is None else {"": dict.fromkeys(omitted.split())},
        derivation=None,
        service_backend="external",
        result_backend="app" if file.app_backend else "cluster",
        accepted_findings=os.environ.get(ACCEPTED_VARIABLE, "").split(),
        longest_task_of=lambda node: node.time_limit,
    )


def is_omitted(cluster: Cluster, key: str) -> bool:
    """Return whether the inventory leaves the top-level ``key`` to the app."""
    return key in cluster.omitted.get("", {})


def is_chosen(cluster: Cluster, key: str) -> bool:
    """Return whether the inventory is known to set the top-level ``key``."""
    return bool(cluster.omitted) and not is_omitted(cluster, key)


def default_queue(cluster: Cluster, manifest: Manifest) -> str:
    """Return the default queue: the app's, if the inventory leaves that choice to the app."""
    from_app = cluster.derivation and cluster.derivation.includes_default
    return str((manifest.get("default_queue") if from_app else None) or cluster.default_queue)


def queues_used(cluster: Cluster, manifest: Manifest) -> dict[str, str]:
    """Map each of the app's tasks, schedule entries and routing settings to the queue that it needs."""
    tasks, named = manifest.get("tasks", {}), dict(manifest.get("named", {}))
    if cluster.derivation:
        named |= {f"task_queues {name}": name for name in manifest.get("declared", ())}
        if cluster.derivation.includes_default:
            named["task_default_queue"] = default_queue(cluster, manifest)
    schedule = {f"schedule entry {name!r}": queue for name, queue in manifest.get("schedule", {}).items()}
    # Report a routing setting only if no task already reveals its queue.
    settings = {what: queue for what, queue in named.items() if queue not in tasks.values()}
    return {what: queue for what, queue in {**tasks, **schedule, **settings}.items() if queue}


def nodes_of(cluster: Cluster, manifest: Manifest, task: str) -> list[Any]:
    """Return the worker nodes that consume the queue of ``task``."""
    queue = manifest.get("tasks", {}).get(task) or default_queue(cluster, manifest)
    return [node for node in cluster.worker_nodes if queue in node.queues]


def migration_advice(manifest: Manifest) -> str:
    """Return the fix for a database that lacks the app's tables."""
    if command := manifest.get("migration"):
        return f"migrate the database first, or set `hooks: {{before_release: [{command}]}}`"
    return "migrate the database first, or add the command that does it to `before_release` in `hooks`"


def kibibytes(size: str) -> int:
    """Convert a size such as `512M` to KiB."""
    return int(size[:-1]) << 10 * "KMG".index(size[-1])


def required_tasks(old: Iterable[str]) -> list[str]:
    """Return the names of the tasks that the next release must still define.

    These are all tasks of the current release (``old``), except the built-in `clusterkit.*` tasks.
    """
    return sorted(name for name in old if not name.startswith("clusterkit."))


def batch(batched: Mapping[str, int], queues: Iterable[str], default_queue: str) -> int:
    """Return the messages to prefetch from one of ``queues`` to fill celery-batches' ``batched`` sizes."""
    sizes = {**batched, default_queue: batched.get(default_queue, 0) + batched.get("", 0)}
    return max((sizes.get(queue, 0) for queue in queues), default=0)
