"""Rules about the order, acknowledgement and redelivery of tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract.priority_order import LAST, STEPS, for_rabbitmq, number
from clusterkit.runtime.core.config import capabilities
from clusterkit.runtime.core.config.profiles import PRIORITY_PREFETCH
from clusterkit.runtime.release.checks import review
from clusterkit.runtime.release.checks.findings import Fix, Harm, rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster

_FORCE: Final = "set `force_acks_late: true` in the inventory if these tasks are safe to run twice"
#: The highest AMQP priority that has the lower of two levels.
_LOW: Final = 4
_SHARES: Final = (
    ", and get two of three deliveries; the other priorities and all delayed tasks share the third"
)
#: The versions that differ in their priority levels, and the first of each.
_BROKERS: Final = {"4.3": "4.3", "4.0 to 4.2": "4.0", "3": "3.0"}


def _names_redis(manifest: Manifest) -> bool:
    is_redis = manifest.get("broker") in {"redis", "rediss", "sentinel", "redis+socket"}
    return bool(is_redis or manifest.get("redis_order"))


def _comes_from_redis(manifest: Manifest) -> bool:
    may_be_redis = manifest.get("has_cluster_url") and not _amqp_levels(manifest)
    return bool(may_be_redis or _names_redis(manifest))


def _has_amqp_order(manifest: Manifest) -> bool:
    """Return whether the app shows a sign of RabbitMQ's order, whatever broker its settings name here."""
    has_levels = manifest.get("settings", {}).get("task_queue_max_priority")
    return bool(has_levels or "django_tasks_celery" in manifest.get("add_ons", ()))


def _amqp_levels(manifest: Manifest) -> int:
    """Return the highest priority of an app that has configured priorities for RabbitMQ, or else 0."""
    highest = number(manifest.get("settings", {}).get("task_queue_max_priority"))
    return highest if "amqp" in manifest.get("broker", "") else 0


def _priority_uses(manifest: Manifest) -> list[str]:
    """Return the settings that show that the app uses priorities, or else the tasks and lines that do."""
    settings: dict[str, object] = {**manifest.get("settings", {}), **manifest.get("redis_order", {})}
    names = [name for name in ("task_default_priority", "priority_steps") if settings.get(name)]
    calls = manifest.get("source", {}).get("calls", {}).get("priority", [])
    return [f"{name} = {settings[name]}" for name in names] or [*manifest.get("urgent", ()), *calls]


def has_priorities(cluster: Cluster, manifest: Manifest) -> bool:
    """Return whether the inventory, the app's settings or its code show that it uses priorities."""
    return bool(cluster.priority_order == "redis" or _priority_uses(manifest))


def _without(manifest: Manifest, option: str) -> list[str]:
    return [name for name, options in manifest.get("options", {}).items() if not options.get(option, True)]


def order_on(version: str, manifest: Manifest) -> str:
    """Describe the order that `priority_order: redis` gives the app's tasks on RabbitMQ ``version``."""
    broker = capabilities.of(version)
    if not broker.priorities:
        return "priorities have no effect"
    if broker.priorities > LAST:
        return "a lower number always runs first"
    steps = manifest.get("redis_order", {}).get("priority_steps", STEPS)
    high = [priority for priority in range(LAST + 1) if for_rabbitmq(priority, steps) > _LOW]
    if not 0 < len(high) <= LAST:
        return "all priorities are equal with the app's priority_steps"
    default = number(manifest.get("settings", {}).get("task_default_priority"))
    unbeaten = f"; no task overtakes the default, {default}" if default in high[1:] else ""
    return f"priorities {high[0]} to {high[-1]} are equal{_SHARES}{unbeaten}"


@rule(
    "warning",
    "priorities would run in reverse order",
    fix="set `priority_order: redis` in the inventory",
)
def priority_order(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix | Harm]:
    """The app's own broker is Redis, so its urgent tasks would run last.

    The check finds priorities in settings, task options, routes, the schedule and calls with `priority=`.
    It cannot see those of other programs or in a database.

    If the app's settings name Redis, a new cluster follows the app, and otherwise this is an error, unless
    the deployed release has it too. If the app has the cluster's URL, its former broker is unknown.
    """
    if _comes_from_redis(manifest) and cluster.priority_order != "redis":
        if review.is_chosen(cluster, "priority_order"):
            return
        yield from _priority_uses(manifest)
        is_certain = _names_redis(manifest) and not _has_amqp_order(manifest)
        if is_certain and review.is_omitted(cluster, "priority_order"):
            yield Harm() if manifest.get("degraded") else Harm("priority_order", "redis")
        merged = order_on("4.0", manifest).replace(_SHARES, "")
        yield Fix(f"set `priority_order: redis` or `priority_order: amqp`; before RabbitMQ 4.3, {merged}")
    elif cluster.priority_order == "redis" and _amqp_levels(manifest) and not _comes_from_redis(manifest):
        yield "the app sets task_queue_max_priority, so its numbers are RabbitMQ's already"
        yield Fix("remove `priority_order: redis`")


@rule(
    "info",
    "RabbitMQ before 4.3 merges the app's priority levels",
    fix="for a strict order, use RabbitMQ 4.3, or give urgent tasks their own queue and worker node",
)
def priority_levels(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """Only RabbitMQ 4.3 has a level for each of Redis's priorities.

    A deployment prints the order that holds on the cluster's broker. Unlike on Redis, a priority does not
    rank the tasks of different queues.
    """
    if cluster.priority_order == "redis":
        yield from (f"RabbitMQ {name}: {order_on(first, manifest)}" for name, first in _BROKERS.items())
    elif highest := _amqp_levels(manifest):
        upper = f", and so are those above {_LOW}" if highest > _LOW else ""
        yield f"RabbitMQ 4.0 to 4.2: priorities 0 to {min(highest, _LOW)} are equal{upper}"


@rule(
    "error",
    "`priority_order: redis` has no effect with the app's Celery version",
    fix="upgrade Celery, or remove the key and reverse the app's priorities",
    acceptable=True,
)
def priority_order_unsupported(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """On an untested Celery version, Celery's own producer and worker run, and they convert no priority."""
    if cluster.priority_order == "redis" and (degraded := manifest.get("degraded")):
        yield f"Celery {degraded.get('celery')}"


@rule(
    "warning",
    "these nodes prefetch many tasks, which no priority overtakes",
    fix=f"set their `prefetch_multiplier: {PRIORITY_PREFETCH}`; short tasks then run more slowly",
)
def priorities_and_prefetch(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """Only the broker orders tasks by priority, and a node runs those that it has prefetched as they came.

    If the app uses priorities, a node with the default prefetch raises its multiplier to at most 4.
    """
    if has_priorities(cluster, manifest):
        nodes = cluster.worker_nodes
        yield from (f"node {node.name}" for node in nodes if node.prefetch_multiplier > PRIORITY_PREFETCH)


@rule(
    "info",
    "a worker node takes tasks from all of its queues alike",
    fix="if one queue must be served first, give it its own worker node",
)
def queue_order(_cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """Only the Redis transport has `queue_order_strategy`, with which a worker empties its queues in turn."""
    strategy = manifest.get("redis_order", {}).get("queue_order_strategy", "round_robin")
    if strategy != "round_robin":
        yield f"queue_order_strategy = {strategy} is ignored"


@rule("warning", "these tasks are acknowledged before they run, so a crash loses them", fix=_FORCE)
def early_ack(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """A task's own `acks_late=False` has precedence over the cluster's setting.

    The option can come from the decorator, a base class or `task_annotations`.
    """
    if not (cluster.force_acks_late or cluster.stock):
        yield from _without(manifest, "acks_late")


@rule("warning", "these tasks fail if their process dies, instead of running again", fix=_FORCE)
def no_rerun_after_crash(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """With `reject_on_worker_lost=False`, a task fails with `WorkerLostError`, and is kept as failed."""
    if not (cluster.force_acks_late or cluster.stock):
        early = _without(manifest, "acks_late")
        yield from (name for name in _without(manifest, "reject_on_worker_lost") if name not in early)


@rule(
    "warning",
    "these tasks run again after their hard time limit, up to the queue's delivery limit",
    fix="set `acks_on_timeout=True` on them, to make them fail once",
)
def rerun_after_timeout(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """`acks_on_timeout=False` and `acks_on_failure_or_timeout=False` requeue a task at its hard time limit.

    They have no effect without `acks_late`, which the cluster turns on.
    """
    for name, options in manifest.get("options", {}).items():
        acks = options.get("acks_on_timeout", options.get("acks_on_failure_or_timeout", True))
        if not acks and (cluster.force_acks_late or options.get("acks_late")):
            yield name
