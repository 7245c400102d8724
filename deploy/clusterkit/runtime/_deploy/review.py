"""Compares an app's manifest (`_deploy.manifest`) with a cluster's settings.

Deployments and `clusterkit-worker check` share these rules. The CLI imports them, so do not import Celery.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from clusterkit.runtime._config.celery_settings import MAPPED, OF_BACKEND, OVERRIDES, REPLACED

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from clusterkit.runtime.contract.cluster_file import ClusterFile
    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.contract.node_file import AutoConcurrency, NodeSettings

#: The inventory's model, or an object with those of its attributes that an export has.
Cluster: TypeAlias = Any
PREFORK_KEYS: Final = frozenset({"max_tasks_per_child", "max_memory_per_child"})
#: Not an override: clusterkit's scheduler reads the same schedule.
_EQUIVALENT: Final = {
    *("django_celery_beat.schedulers.DatabaseScheduler", "redbeat.RedBeatScheduler"),
    "redbeat.schedulers.RedBeatScheduler",
}
_INVENTORY: Final = "the inventory has precedence"
#: The keys of a node that the threads and solo pools do not enforce.
_NEED_PREFORK: Final = ("time_limit", "soft_time_limit", *sorted(PREFORK_KEYS), "max_wait")


def exported(file: ClusterFile, settings: NodeSettings, auto: AutoConcurrency) -> Cluster:
    """Return the cluster as an external node knows it. ``settings`` and ``auto`` are from its `NodeFile`."""
    size = settings.get("concurrency")
    slots = size["max"] if isinstance(size, dict) else size
    if size == "auto":
        slots = auto["per_core"] + auto["plus"]
    nodes = [SimpleNamespace(**settings, concurrency_on=lambda _: slots)] if settings else []
    backend = "app" if file.app_backend else "cluster"
    return SimpleNamespace(**vars(file), worker_nodes=nodes, omitted={}, result_backend=backend)


def queues_used(manifest: Manifest, named: dict[str, str]) -> dict[str, str]:
    """Map each of the app's tasks, schedule entries and routing settings to the queue that it needs.

    ``named`` has routing settings in addition to those of the manifest.
    """
    tasks = manifest["tasks"]
    schedule = {f"schedule entry {name!r}": queue for name, queue in manifest.get("schedule", {}).items()}
    # Report a routing setting only if no task already reveals its queue.
    settings = {
        what: one for what, one in (manifest.get("named", {}) | named).items() if one not in tasks.values()
    }
    return {what: queue for what, queue in {**tasks, **schedule, **settings}.items() if queue}


def async_on_greenlets(cluster: Cluster, manifest: Manifest, default_queue: str) -> list[str]:
    """Return a line for each async task whose queue a gevent or eventlet node consumes."""
    return [
        f"{task}: queue {queue}, worker node {node.name} ({node.pool})"
        for task, routed in manifest.get("async", {}).items()
        for node in cluster.worker_nodes
        if node.pool in {"gevent", "eventlet"} and (queue := routed or default_queue) in node.queues
    ]


def exceeds_memory(limit: str | None, manifest: Manifest) -> bool:
    """Return whether the imported app alone exceeds ``limit``, an inventory's `max_memory_per_child`."""
    is_written = limit != manifest.get("defaults", {}).get("max_memory_per_child")
    return bool(limit and is_written and kibibytes(limit) <= manifest["memory"])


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


def remarks(cluster: Cluster, manifest: Manifest) -> list[str]:
    """Return warnings about a replaced JSON decoder, ignored task options and overridden settings."""
    found = []
    if manifest.get("choices", {}).get("own_json_decoder"):
        found.append(
            "the app replaces Celery's JSON decoder, which reads every producer's messages;"
            " check that the replacement is safe for untrusted input (SECURITY.md)"
        )
    unaccepted = manifest.get("choices", {}).get("unaccepted", {})
    if tasks := [f"{task}: {name}" for task, name in unaccepted.items() if name not in cluster.serializers]:
        title = (
            "workers would dead-letter a call of these tasks, because neither the app's accept_content nor"
            " the inventory's `serializers` has their serializer (docs/howto/app-settings.md):"
        )
        found.append("\n  ".join([title, *tasks]))
    if unprefixed := manifest.get("unprefixed"):
        title = (
            "clusterkit ignores these task attributes, because its options have a prefix, as in"
            " clusterkit_unique_key; add the prefix, or set the prefixed option to None if the attribute is"
            " the app's own (docs/howto/keys.md):"
        )
        tasks = [f"{name}: {', '.join(options)}" for name, options in unprefixed.items()]
        found.append("\n  ".join([title, *tasks]))
    return [*found, *of_settings(cluster, manifest)]


def of_settings(cluster: Cluster, manifest: Manifest) -> list[str]:
    """Return warnings about each setting of the app that ``cluster`` overrides, or that can lose tasks."""
    own = manifest.get("defaults", {})
    sections = {
        "clusterkit overrides these settings of the app (docs/reference/celery-settings.md):": [
            f"{name} = {value}; clusterkit: {how[0]} ({how[1]})"
            for name, value in manifest.get("own_settings", {}).items()
            if (how := _override(cluster, own, name, value))
        ],
        "the app changes these settings after it calls configure(), so tasks can be lost:": [
            f"{name} = {value}" for name, value in manifest.get("weakened", {}).items() if not cluster.stock
        ],
        "these worker nodes may prefetch too few messages to fill a batch of celery-batches:": [
            f"{node.name}: set `prefetch_multiplier: {size}`"
            for node in cluster.worker_nodes
            if (size := batch(own.get("batched", {}), node.queues, cluster.default_queue))
            > node.prefetch_multiplier * node.concurrency_on(1)
        ],
        "these worker nodes never reach their soft time limit; set both limits in the inventory:": [
            f"{node.name}: soft_time_limit is {node.soft_time_limit}, time_limit is {node.time_limit}"
            for node in cluster.worker_nodes
            if (node.soft_time_limit or 0) >= node.time_limit
        ],
        "the app's worker_pool does not enforce these keys of the inventory; set `pool: prefork`:": [
            f"{node.name} ({node.pool}): {', '.join(keys)}"
            for node in cluster.worker_nodes
            if node.pool != "prefork"
            and "pool" in (omitted := cluster.omitted.get(node.name, {}))
            and (keys := [key for key in _NEED_PREFORK if getattr(node, key) and key not in omitted])
        ],
    }
    return ["\n  ".join([title, *lines]) for title, lines in sections.items() if lines]


def _override(cluster: Cluster, own: dict[str, Any], name: str, value: str) -> tuple[Any, str] | None:
    """Return what applies instead of the app's ``value`` and why, or None if the app's value applies."""
    if name in OF_BACKEND and cluster.result_backend == "app":
        return None
    if name == "beat_scheduler":
        named, chosen = value.replace(":", "."), cluster.app_scheduler.replace(":", ".")
        how = (cluster.app_scheduler, _INVENTORY) if chosen else ("its scheduler", OVERRIDES[name].reason)
        return None if chosen in {"app", named} or (not chosen and named in _EQUIVALENT) else how
    if name in OVERRIDES:
        used = OVERRIDES[name].value
        return ", ".join(used) if isinstance(used, dict) else used, OVERRIDES[name].reason
    return REPLACED.get(name) or (_mapped(cluster, own, name, value) if name in MAPPED else None)


def _mapped(cluster: Cluster, own: dict[str, Any], name: str, value: str) -> tuple[Any, str] | None:
    key, reason = MAPPED[name]
    if key == "serializers":
        enabled = ["json", *cluster.serializers]
        return None if set(value.split(", ")) <= {*enabled, "None"} else (", ".join(enabled), reason)
    if key == "default_queue":
        return None if value == cluster.default_queue else (cluster.default_queue, reason)
    wanted = own.get(key)
    if key == "result_expires":
        used = cluster.result_expires
        return None if used == wanted else (used, _INVENTORY if wanted else reason)
    nodes = [
        node
        for node in cluster.worker_nodes
        if getattr(node, key) != wanted
        and (key not in PREFORK_KEYS or node.pool == "prefork")
        and not (key == "concurrency" and (node.pool == "solo" or value == "None"))
    ]
    if all(key not in cluster.omitted.get(node.name, {}) for node in nodes) or (wanted and key == "pool"):
        # Celery 5.7 copies the limits to every task, and a task's own limit has precedence over the node's.
        copied = wanted and key.endswith("time_limit")
        reason = f"{_INVENTORY}, but Celery 5.7 still uses the app's limit" if copied else _INVENTORY
    return (
        (", ".join(f"{getattr(node, key)} on node {node.name}" for node in nodes), reason) if nodes else None
    )
