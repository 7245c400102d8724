"""Rules about add-ons that surprise their users."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.runtime.release.checks.findings import rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster


@rule(
    "error",
    "celery-aio-pool replaces the code that runs tasks, so the workers would exit",
    fix="remove celery-aio-pool and the lines that use it: workers run `async def` tasks without it"
    " (docs/howto/pools.md#write-async-tasks)",
    acceptable=True,
)
def aio_pool(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """Clusterkit adds its error handling to Celery's own tracer, and cannot add it to that of the add-on."""
    is_stock = manifest.get("degraded") or cluster.stock
    if manifest.get("tracer", "").startswith("celery_aio_pool") and not is_stock:
        yield "celery.app.trace.build_tracer"


@rule(
    "warning",
    "celery-heimdall finds no Redis server, so these tasks raise NotImplementedError",
    fix="return a client of your own Redis server from `setup_redis` in their base class",
)
def heimdall_without_redis(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """The add-on looks for a `redis://` URL in `result_backend` and `broker_url`.

    Accept this finding if your tasks override `setup_redis`, or if `result_backend: app` keeps Redis.
    Also note that celery-heimdall 1.0.1 lifts a task's `max_retries` once it has postponed a call.
    """
    yield from (name for name, options in manifest.get("options", {}).items() if "heimdall" in options)


@rule(
    "warning",
    "django-tasks-celery does not keep the order of Django's priorities",
    fix="use only priorities of 0 and above, with `priority_order: amqp`",
)
def django_tasks_priorities(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """Version 0.1.1 maps -100 to 100 to AMQP's 0 to 255, but sends the default, 0, with no priority."""
    if "django_tasks_celery" in manifest.get("add_ons", ()):
        if cluster.priority_order == "redis":
            yield "with `priority_order: redis`, a positive priority runs after the default"
        else:
            yield "a negative priority runs before the default"
