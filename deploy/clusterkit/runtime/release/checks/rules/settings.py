"""Rules about the app's Celery settings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.core.config.app_choices import GUIDE, schedulers
from clusterkit.runtime.core.config.celery_settings import MAPPED, OF_BACKEND, OVERRIDES, REPLACED
from clusterkit.runtime.release.checks import review
from clusterkit.runtime.release.checks.findings import Harm, rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster


#: Not an override: clusterkit's scheduler reads the same schedule.
_EQUIVALENT: Final = {
    *("django_celery_beat.schedulers.DatabaseScheduler", "redbeat.RedBeatScheduler"),
    "redbeat.schedulers.RedBeatScheduler",
}
#: The starts of the values that no code of the app depends on, so that replacing them needs no decision.
_ORDINARY: Final = {
    "result_backend": ("redis", "sentinel", "rpc", "disabled"),
    "beat_scheduler": ("celery.beat",),
}
#: The starts of the result backends that may be private to one host or process, and so are no safe default.
_LOCAL_BACKENDS: Final = ("db+sqlite", "file", "cache", "django-cache")
#: Every app sets these, so they come last.
_CONNECTION: Final = ("broker_", "redis_", "result_backend", "redbeat_redis_")
_INVENTORY: Final = "the inventory has precedence"


def _overrides(cluster: Cluster, manifest: Manifest) -> dict[str, str]:
    """Describe each setting of the app that ``cluster`` overrides, with both values and the reason."""
    own = manifest.get("defaults", {})
    return {
        name: f"{name} = {value}; clusterkit: {how[0]} ({how[1]})"
        for name, value in manifest.get("own_settings", {}).items()
        if (how := _override(cluster, own, name, value))
    }


def is_followed(name: str, value: str) -> bool:
    """Return whether a new cluster uses ``value``, the app's `result_backend` or `beat_scheduler`."""
    local = _LOCAL_BACKENDS if name == "result_backend" else ()
    return bool(value) and not value.replace(":", ".").startswith((*_ORDINARY[name], *_EQUIVALENT, *local))


def _needs_decision(cluster: Cluster, manifest: Manifest, name: str) -> bool:
    value = manifest.get("own_settings", {}).get(name)
    if name == "result_expires":
        return bool(value) and not manifest.get("defaults", {}).get(name)
    is_own = value and name in _ORDINARY and not value.startswith(_ORDINARY[name])
    return bool(is_own and not review.is_chosen(cluster, name))


@rule(
    "info",
    "clusterkit overrides some of the app's settings",
    fix="nothing, unless the app relies on one (docs/reference/celery-settings.md)",
)
def overridden_settings(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """The app's value applies unless it breaks a guarantee. [Celery settings](celery-settings.md) has all."""
    overrides = _overrides(cluster, manifest)
    for name in sorted(overrides, key=lambda name: name.startswith(_CONNECTION)):
        if not _needs_decision(cluster, manifest, name):
            yield overrides[name]


@rule(
    "warning",
    "results go to the cluster's result store, so the app's own backend stays empty",
    fix=f"set `result_backend: app` or `result_backend: cluster` in the inventory ({GUIDE})",
)
def replaced_result_backend(cluster: Cluster, manifest: Manifest) -> Iterator[str | Harm]:
    """`AsyncResult` works with either backend, but Django's admin pages for `django-db`, for one, do not.

    A new cluster follows the app, unless its backend is a file or a cache, which hosts may not share.
    Otherwise this is an error, unless the deployed release has it too.
    """
    if _needs_decision(cluster, manifest, "result_backend") and (
        line := _overrides(cluster, manifest).get("result_backend")
    ):
        yield line.partition(" (")[0]
        if review.is_omitted(cluster, "result_backend"):
            is_shared = is_followed("result_backend", manifest["own_settings"]["result_backend"])
            yield Harm("result_backend", "app") if is_shared else Harm()


@rule(
    "warning",
    "the app keeps its results forever, but the cluster deletes them",
    fix="set `result_expires: 2592000` in the inventory for 30 days, or as many seconds as the app needs",
)
def results_expire(cluster: Cluster, manifest: Manifest) -> Iterator[str | Harm]:
    """An expired result reads as PENDING. Results must expire, because a full store stops every queue.

    This is an error, unless the deployed release has it too. With `result_backend: app`, nothing expires.
    """
    is_undecided = review.is_omitted(cluster, "result_expires") and cluster.result_backend == "cluster"
    if is_undecided and _needs_decision(cluster, manifest, "result_expires"):
        yield _overrides(cluster, manifest)["result_expires"].partition(" (")[0]
        yield Harm()


@rule(
    "warning",
    "the app's own scheduler class does not run",
    fix=f"set `beat_scheduler: app` or `beat_scheduler: cluster` in the inventory ({GUIDE})",
)
def replaced_scheduler(cluster: Cluster, manifest: Manifest) -> Iterator[str | Harm]:
    """Only `beat_schedule`, RedBeat's entries and django-celery-beat's tables are read without that class.

    A new cluster follows the app. Otherwise this is an error, unless the deployed release has it too.
    """
    if _needs_decision(cluster, manifest, "beat_scheduler") and (
        line := _overrides(cluster, manifest).get("beat_scheduler")
    ):
        yield line.partition(" (")[0]
        if review.is_omitted(cluster, "beat_scheduler"):
            yield Harm("beat_scheduler", "app")


@rule(
    "warning",
    "the app changes these settings after it calls configure(), so tasks can be lost",
    fix="call configure(app) after the app's own configuration",
)
def weakened_settings(cluster: Cluster, manifest: Manifest) -> Iterator[str | Harm]:
    """A setting that the app assigns after `clusterkit.runtime.configure` replaces the safe value.

    This is an error, unless the deployed release has it too.
    """
    if not cluster.stock and (weakened := manifest.get("weakened")):
        yield from (f"{name} = {value}" for name, value in weakened.items())
        yield Harm()


@rule(
    "warning",
    "these worker nodes may prefetch too few messages to fill a batch of celery-batches",
    fix="raise the nodes' `prefetch_multiplier`, or leave it out",
)
def small_prefetch(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """A batch that cannot reach `flush_every` runs only at each `flush_interval`."""
    batched = manifest.get("defaults", {}).get("batched", {})
    for node in cluster.worker_nodes:
        size = review.batch(batched, node.queues, cluster.default_queue)
        if size > node.prefetch_multiplier * node.concurrency_on(1):
            yield f"{node.name}: set `prefetch_multiplier: {size}`"


@rule(
    "warning",
    "the app's worker_pool does not enforce these keys of the inventory",
    fix="set `pool: prefork` for the nodes",
)
def pool_ignores_keys(cluster: Cluster, _: Manifest) -> Iterator[str]:
    """The node has no `pool`, so the app's `worker_pool` applies."""
    for node in cluster.worker_nodes:
        omitted = cluster.omitted.get(node.name, {})
        if "pool" not in omitted:
            continue
        if keys := [key for key in node.ignored_keys if getattr(node, key) and key not in omitted]:
            yield f"{node.name} ({node.pool}): {', '.join(keys)}"


@rule(
    "warning",
    "the app's settings differ between hosts, but every host gets the first value",
    fix=f"set these keys in the inventory ({GUIDE})",
)
def host_dependent_settings(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """An example is `worker_concurrency = os.cpu_count()`. Only a deployment can find this."""
    for key in sorted({key for keys in cluster.omitted.values() for key in keys}):
        values = {host: own.get(key) for host, own in manifest.get("defaults_by_host", {}).items()}
        if len(set(values.values())) > 1:
            yield f"{key}: {', '.join(f'{value} on {host}' for host, value in values.items())}"


def _override(cluster: Cluster, own: dict[str, Any], name: str, value: str) -> tuple[Any, str] | None:
    """Return what applies instead of the app's ``value`` and why, or None if the app's value applies."""
    if name in OF_BACKEND and cluster.result_backend == "app":
        return None
    if name == "beat_scheduler":
        named, chosen = value.replace(":", "."), schedulers(cluster.app_scheduler.replace(":", "."))
        how = (
            (cluster.app_scheduler, _INVENTORY) if any(chosen) else ("its scheduler", OVERRIDES[name].reason)
        )
        return None if {"app", named} & {*chosen} or ("" in chosen and named in _EQUIVALENT) else how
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
        and key not in node.refused_keys
        and not (key == "concurrency" and (node.pool == "solo" or value == "None"))
    ]
    if all(key not in cluster.omitted.get(node.name, {}) for node in nodes) or (wanted and key == "pool"):
        # Celery 5.7 copies the limits to every task, and a task's own limit has precedence over the node's.
        copied = wanted and key.endswith("time_limit")
        reason = f"{_INVENTORY}, but Celery 5.7 still uses the app's limit" if copied else _INVENTORY
    return (
        (", ".join(f"{getattr(node, key)} on node {node.name}" for node in nodes), reason) if nodes else None
    )
