"""Rules about time and memory limits."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from clusterkit.runtime.core.config.profiles import ENFORCING_POOLS, LONG_TASK
from clusterkit.runtime.release.checks import review
from clusterkit.runtime.release.checks.findings import Fix, rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster


def _limits(manifest: Manifest) -> Iterator[tuple[str, float, float]]:
    """Yield each task with its own soft and hard time limit in seconds. 0 means that its node's applies."""
    for task, options in manifest.get("options", {}).items():
        soft, hard = (options.get(name) for name in ("soft_time_limit", "time_limit"))
        yield task, soft if isinstance(soft, int | float) else 0, hard if isinstance(hard, int | float) else 0


def _raises(manifest: Manifest, soft: float, hard: float) -> bool:
    """Return whether `Task.apply_async` is known to refuse these limits. Celery 5.4 does not compare them."""
    return 0 < hard < soft and not manifest.get("degraded")


@rule(
    "error",
    "delay() and apply_async() of these tasks raise ValueError, because the soft limit exceeds the hard one",
    fix="give each task a soft_time_limit below its time_limit, in its decorator or in task_annotations",
    acceptable=True,
)
def soft_limit_above_hard(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """Celery 5.7 copies `task_soft_time_limit` and `task_time_limit` to each task that lacks its own value.

    An app that worked with Celery 5.6 can therefore fail with 5.7, on any broker.
    """
    given = manifest.get("settings", {})
    for task, soft, hard in _limits(manifest):
        if _raises(manifest, soft, hard):
            soft_name = (
                "task_soft_time_limit" if given.get("task_soft_time_limit") == soft else "soft_time_limit"
            )
            hard_name = "task_time_limit" if given.get("task_time_limit") == hard else "time_limit"
            yield f"{task}: {soft_name} is {soft:g}, {hard_name} is {hard:g}"


@rule(
    "warning",
    "these tasks are killed before they reach their soft time limit",
    fix="raise the time_limit of the task or node, or lower the soft_time_limit",
)
def soft_limit_unreached(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """A task without a limit of its own gets that of its worker node, if the node has one."""
    for node in cluster.worker_nodes:
        if (node.soft_time_limit or 0) >= (node.time_limit or math.inf):
            yield f"{node.name}: soft_time_limit is {node.soft_time_limit}, time_limit is {node.time_limit}"
    for task, soft, hard in _limits(manifest):
        if (soft or hard) and not _raises(manifest, soft, hard):
            for node in review.nodes_of(cluster, manifest, task):
                warns, kills = soft or node.soft_time_limit or 0, hard or node.time_limit or math.inf
                if warns >= kills:
                    yield f"{task} on node {node.name}: soft_time_limit is {warns:g}, time_limit is {kills:g}"


@rule(
    "warning",
    "the node's pool does not enforce these time limits, so the tasks keep running",
    fix="set `pool: prefork` for the node, or route the tasks to a prefork node. Otherwise, give each"
    " blocking call a timeout (docs/howto/pools.md)",
)
def pool_ignores_time_limits(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """As on stock Celery, only prefork raises `SoftTimeLimitExceeded`, and gevent has only the hard limit.

    Both limits apply to an [`async def` task](../howto/pools.md#write-async-tasks). A limit that a caller
    passes to `apply_async` is ignored in the same way, but the check cannot see it.
    """
    settings, options = manifest.get("settings", {}), manifest.get("options", {})
    for task in review.required_tasks(options.keys() - manifest.get("async", {}).keys()):
        for node in review.nodes_of(cluster, manifest, task):
            for key in (key for key, pools in ENFORCING_POOLS.items() if node.pool not in pools):
                own, of_app = options[task].get(key), settings.get(f"task_{key}")
                where = f"node {node.name} ({node.pool})"
                if own and own != of_app:  # Celery 5.7 copies the app's limit to each task
                    yield f"{task} on {where}: {key} is {own}"
                elif of_app:
                    yield f"{where}: task_{key} is {of_app}"
                elif key == "soft_time_limit" and node.soft_time_limit:  # the inventory warns of the other
                    yield f"{where}: {key} is {node.soft_time_limit}"


@rule(
    "warning",
    "these tasks may run longer than their node's timeouts allow, and then start again",
    fix="set the node's `time_limit` to the longest limit of its tasks",
)
def time_limit_above_node(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """RabbitMQ's consumer timeout and the default `stop_timeout` follow from the node's `time_limit`.

    The broker redelivers a task that outlasts the first, and a release interrupts one that outlasts the
    second. See [Long tasks](../howto/tasks.md#long-tasks).
    """
    needed: dict[str, int] = {}
    for task, _, hard in _limits(manifest):
        for node in review.nodes_of(cluster, manifest, task):
            covered = cluster.longest_task_of(node) or LONG_TASK
            if hard > covered:
                needed[node.name] = max(needed.get(node.name, 0), math.ceil(hard))
                yield f"{task}: time_limit is {hard:g}, but {covered} on node {node.name}"
    entries = {name: f", time_limit: {limit}" for name, limit in needed.items()}
    nodes = cluster.worker_nodes
    if len(nodes) > 1 and all(node.name == cluster.profile_of(node) for node in nodes):
        # These are the default nodes, and a new `worker_nodes` replaces all of them.
        entries = {
            node.name: f", queues: [{', '.join(node.queues)}]{entries.get(node.name, '')}" for node in nodes
        }
    keys = " and ".join(f"`{{name: {name}{entry}}}`" for name, entry in entries.items())
    yield Fix(f"in `worker_nodes`, set {keys}")


@rule(
    "error",
    "each pool process would be replaced after every task",
    fix="raise the node's `max_memory_per_child`",
    acceptable=True,
)
def memory_limit_too_low(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """The imported app alone exceeds the inventory's `max_memory_per_child`, so every task needs a fork."""
    needed, own = manifest.get("memory", 0), manifest.get("defaults", {}).get("max_memory_per_child")
    for node in cluster.worker_nodes:
        if (limit := node.max_memory_per_child) and limit != own and review.kibibytes(limit) <= needed:
            yield f"node {node.name}: the limit is {limit}, but the app takes {needed // 1024 + 1}M"
    yield Fix(f"set `max_memory_per_child: {needed // 512 + 1}M` or more for these nodes")
