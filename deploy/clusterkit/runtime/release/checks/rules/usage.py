"""Rules about what the app's code does besides defining tasks (`release.checks.collect.source`)."""

from __future__ import annotations

import textwrap
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.core.config.url_variables import BROKER
from clusterkit.runtime.release.checks import review
from clusterkit.runtime.release.checks.findings import Fix, Harm, rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster


#: The permissions of a producer that the app's code can reveal.
_PERMISSIONS: Final = ("inspect", "revoke", "forget")
_LENGTHS: Final = "docs/howto/migrate.md#read-a-queues-length"


def _calls(manifest: Manifest, kind: str) -> list[str]:
    return manifest.get("source", {}).get("calls", {}).get(kind, [])


def _backend(manifest: Manifest) -> str:
    return manifest.get("choices", {}).get("result_backend", "")


def _redis_calls(manifest: Manifest) -> list[str]:
    # An app without a broker URL probably takes it from a variable that the inventory does not set.
    is_for_rabbitmq = "amqp" in manifest.get("broker", "") and not manifest.get("has_cluster_url")
    return [] if is_for_rabbitmq else _calls(manifest, "redis")


@rule(
    "warning",
    "this code tests for a Redis broker, and the app's own setting does not name RabbitMQ",
    fix=f"in `environment`, set the app's variable for its broker URL to `{BROKER}`",
)
def redis_branch(_: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """The cluster replaces Celery's broker URL, but not the app's own copy, such as a Django setting.

    With [the cluster's URL](../howto/migrate.md#give-the-app-the-clusters-urls), the code skips Redis.
    """
    if "amqp" not in manifest.get("broker", ""):
        yield from {call.partition(":")[0]: call for call in _calls(manifest, "redis_branch")}.values()
        if len(names := manifest.get("broker_variables", [])) == 1:
            yield Fix(f"first set `{names[0]}: {BROKER}` in `environment`, and check again")


@rule(
    "warning",
    "this code may read the broker with Redis commands; it would read 0, or raise an error",
    fix=f"no inventory key helps: change these lines, or do without their feature ({_LENGTHS})",
)
def redis_broker_access(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """The broker is RabbitMQ, so `app.conf.broker_url` is no Redis URL, and the old Redis has no queues.

    The check looks for `llen`, for a Redis client that is built from a broker URL, and for a channel's
    `client`. It cannot tell a queue from another list, so accept the finding if the lists are the app's own.
    """
    yield from _redis_calls(manifest)


def _needed(cluster: Cluster, manifest: Manifest) -> list[str]:
    """Return the permissions that the app's code uses and no producer has. An export lists no producers."""
    if not hasattr(cluster, "producers"):
        return []
    return [
        name
        for name in _PERMISSIONS
        if _calls(manifest, name) and not any(getattr(producer, name) for producer in cluster.producers)
    ]


@rule(
    "warning",
    "these calls raise an error in a producer without the permission",
    fix="set `inspect`, `revoke` or `forget` to true in `producers` (docs/howto/producers.md)",
)
def producer_permission(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """By default, a [producer](../howto/producers.md) can only send tasks and read results."""
    if needed := _needed(cluster, manifest):
        yield from (f"{call} needs `{name}`" for name in needed for call in _calls(manifest, name))
        producer = cluster.producers[0].name if cluster.producers else "web"
        keys = ", ".join(f"{name}: true" for name in needed)
        limit = "; a task that reaches an `inspect` call still fails" if "inspect" in needed else ""
        yield Fix(f"in `producers`, set `{{name: {producer}, {keys}}}` (docs/howto/producers.md){limit}")


@rule(
    "warning",
    "a producer's celery.env replaces this loader, and so drops the settings that it reads",
    fix="give producers those settings in CELERY_CONFIG_MODULE, or call `configure(app)` in them instead",
)
def replaced_loader(cluster: Cluster, _: Manifest) -> Iterator[str]:
    """`celery.env` connects a [producer](../howto/producers.md) through a loader. Workers keep the app's."""
    if getattr(cluster, "producers", None) and (loader := cluster.environment.get("CELERY_LOADER")):
        yield f"CELERY_LOADER: {loader}"


@rule(
    "warning",
    "these calls raise an error, because a task may not inspect the workers",
    fix="ask from a producer with `inspect: true`; to avoid duplicate runs, see docs/howto/tasks.md",
)
def inspect_in_task(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """Workers answer control commands, but cannot send them. No setting changes that.

    The check finds calls in a task, in the methods that a worker calls on a task class, and in the functions
    of the same file that these use.
    """
    yield from _calls(manifest, "inspect_in_task")


@rule(
    "warning",
    "these control commands raise an error, because only operators may send them",
    fix="use clusterkit's commands instead (docs/howto/operate.md), or accept this finding if unused",
)
def control_commands(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """A producer's credentials cannot purge queues, or reconfigure or stop workers."""
    yield from _calls(manifest, "control")


@rule(
    "info",
    "no deployment creates or migrates the app's tables",
    fix=review.migration_advice({"migration": "python manage.py migrate --noinput"}),
)
def no_migration_hook(cluster: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """A [hook](../howto/release.md#database-migrations-and-other-hooks) can migrate with each release."""
    has_no_hook = hasattr(cluster, "hooks") and not cluster.hooks.before_release
    if has_no_hook and cluster.result_backend == "app" and _backend(manifest) == "django-db":
        yield "the result backend needs the tables of django-celery-results"
        yield Fix(review.migration_advice(manifest))


@rule(
    "warning",
    "the app keeps data inside its release, which is read-only on hosts, so writes fail there",
    fix="use a database server, or a path outside the app that the inventory's `writable` lists; for a"
    " relative path, set `working_directory: state`",
)
def data_in_release(_: Cluster, manifest: Manifest) -> Iterator[str | Harm]:
    """Tasks would not see your web process's data. Locally, the next release replaces the data.

    The check reads Django's `DATABASES`, `MEDIA_ROOT` and the log files in `LOGGING`. For any app,
    `clusterkit check` also lists the files that were written while the app started.

    A database is an error, unless the deployed release has it too. Accept it if no task uses the database.
    """
    data = manifest.get("source", {}).get("data", ())
    yield from data
    if any(setting.startswith("DATABASES") for setting in data):
        yield Harm()
    if written := manifest.get("written"):
        yield f"written at start-up: {textwrap.shorten(', '.join(written), 400)}"


@rule(
    "warning",
    "these host names exist only inside the app's Compose project",
    fix="set an address that the workers can reach in the cluster's `environment` or `secrets`. If the app"
    " uses the variable only for Celery's broker or result backend, accept this finding. To run the workers"
    " inside that project, see docs/howto/compose.md",
)
def compose_host(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """A variable names a Compose service, such as `db`. Only `clusterkit check` and `init` look for this.

    `clusterkit compose up` has its own network too. Accept the finding if your project includes an export.
    """
    yield from manifest.get("compose_hosts", ())


@rule(
    "warning",
    "on the cluster, tasks do not see the files that other services write to these volumes",
    fix="if tasks exchange files there, such as uploads, move them to object storage or to a folder that"
    " `writable` lists, or mount them in a `clusterkit compose export` (docs/howto/compose.md)",
)
def shared_volume(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """Workers run from a copy of the code, so opening such a file raises `FileNotFoundError`.

    Only `clusterkit check` and `init` read the Compose files. Mounts of code, such as `.:/app`, do not count.
    """
    yield from manifest.get("shared_volumes", ())


@rule(
    "warning",
    "these relative paths name other files than in your web process, in a folder that is read-only on hosts",
    fix="use a database server, or an absolute path that the inventory's `writable` lists",
)
def relative_paths(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """Tasks run in their release's copy of the app's folder, which the next release replaces.

    The check finds literal paths in `sqlite3.connect`, and in a task's `open` for writing.
    """
    if cluster.result_backend == "app" and manifest.get("relative_backend"):
        yield "the setting result_backend"
    yield from _calls(manifest, "relative")


@rule(
    "warning",
    "the result store may refuse this code, with StoreRefusedError or NoPermissionError",
    fix="give locks, counters and caches their own Redis URL or, if the app has a result backend of its own,"
    " set `result_backend: app`",
)
def result_store_access(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """The cluster's result store accepts only the keys of Celery and of clusterkit.

    Only workers may store a state, so a producer cannot mark a task as `SENT`.
    """
    if cluster.result_backend != "app":
        yield from _calls(manifest, "store")


@rule(
    "warning",
    "a task that raises Reject(requeue=True) runs again at once, up to the delivery limit",
    fix="use retry() with a countdown instead, or accept this finding",
)
def rejected_tasks(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """Stock Celery ignores the request, unless the task has `acks_late`. Then it requeues without a limit.

    A cluster acknowledges tasks late, and keeps the message as a [dead letter](../howto/failed-tasks.md) in
    the end.
    """
    yield from _calls(manifest, "requeue")
