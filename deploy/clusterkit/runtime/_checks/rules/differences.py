"""Rules about what any app can observe on a cluster, and about add-ons that surprise their users.

tests/integration/test_differential.py ties each difference that it finds to a line of a finding.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.runtime._checks.findings import rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime._checks.findings import Cluster
    from clusterkit.runtime.contract.manifest import Manifest


@rule(
    "info",
    "requests, results, delays and logs differ in details from Celery on Redis",
    fix="nothing, unless the app relies on one (docs/howto/migrate.md)",
    folded=True,
)
def stock_differences(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """These come from running the same workloads on a cluster and on stock Celery with Redis."""
    yield (
        "request: delivery_info has the exchange celery and the queue's name as the routing key; properties"
        " are those of AMQP; headers include clusterkit-* and x-*"
    )
    yield (
        "headers: they must fit AMQP: 128 kB in all, string keys, 64-bit integers, and bytes become text; the"
        " headers CC and BCC send a copy of the task to the queues that they list"
    )
    yield (
        "delays: a delayed task waits in the broker, for 8.5 years at most, so Flower and inspect do not list"
        " it; its eta gets the app's time zone"
    )
    yield (
        "dead letters: an expired or unknown task is kept; an unknown one fails with DeadLetterError, and an"
        " expired one sends no task_revoked; both fail their chain or chord, and call error callbacks"
    )
    if cluster.stock or manifest.get("degraded"):
        return
    yield "results: they name the task and its arguments without result_extended, and honour argsrepr"
    yield "results: a later success under the same task id replaces a stored one; Celery keeps the first"
    yield (
        "prefetch: a waiting or rejected message can return to the broker, so task_received can repeat and"
        " Flower shows a rejection"
    )
    yield "Flower: a short task reports its arrival when it ends, so its count of retries can be one too low"
    yield "results: one that cannot be stored stops the task's chain and callbacks; Celery may run them"
    yield "Ignore: a task that raises it fails the rest of its chain or chord, which would wait forever"
    yield "nested chords: one that fails also fails the outer chord, which would wait forever"
    yield "ignore_result: a task in a chord's header stores its result all the same"
    yield "hard time limit: error callbacks and task_failure are called once; Celery calls them twice"
    yield "prefork: a pool process has one more thread, which is idle until somebody reads a task's stack"
    yield "log: a task's arrival names its sender, and its result is cut to 200 characters"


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
