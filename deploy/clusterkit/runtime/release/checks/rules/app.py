"""Rules about tasks and schedule entries that cannot run as the app defines them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.runtime.release.checks import signatures
from clusterkit.runtime.release.checks.findings import Fix, Harm, defect, rule
from clusterkit.runtime.util.tested import describe_tested, describe_tested_libraries

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster


@rule(
    "error",
    "the app has no task of its own",
    fix="set `celery_app` to the name that you pass to `celery -A`, or list the app's task modules with"
    " Celery(..., include=[...]) or autodiscover_tasks()",
)
def no_tasks(_: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """A worker finds only the tasks in the modules that the app imports or lists."""
    return defect(manifest, "no_tasks")


@rule(
    "error",
    "Celery would never run the body of these tasks",
    fix="in a generator, return a list instead of yielding; in a task class, replace `async def __call__`"
    " with `async def run`",
)
def body_never_runs(_: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """Celery neither iterates a generator nor awaits `__call__`, so such a task would do no work."""
    return defect(manifest, "bodies")


@rule(
    "error",
    "Celery would call these `async def` functions, but never run their bodies",
    fix="make each a plain function; it can call asyncio.run(...). See docs/howto/pools.md#write-async-tasks",
)
def async_handler(_: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """Celery does not await task handlers, signal receivers, bootsteps or control commands."""
    return defect(manifest, "handlers")


@rule(
    "error",
    "these async Pydantic tasks were built before the app was configured",
    fix="call clusterkit.runtime.configure(app) right after creating the app, before any task is defined",
)
def early_pydantic_task(_: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """Celery's own Pydantic wrapper does not await the task's result."""
    return defect(manifest, "early_tasks")


@rule("error", "the app has invalid options", fix="correct the options")
def invalid_option(_: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """A `rate_limit`, or an option or setting with the prefix `clusterkit_`, is invalid or misspelled."""
    return defect(manifest, "options")


@rule(
    "warning",
    "clusterkit ignores these task attributes, because its options have a prefix",
    fix="add the prefix, as in clusterkit_unique_key; if the attribute is the app's own, set the prefixed"
    " option to None (docs/howto/tasks.md#limit-concurrency-rates-and-duplicates)",
)
def unprefixed_option(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """The attribute has the name of one of clusterkit's task options, but lacks the prefix `clusterkit_`."""
    return (f"{name}: {', '.join(options)}" for name, options in manifest.get("unprefixed", {}).items())


@rule(
    "error",
    "Celery's own worker would ignore the clusterkit_* options of these tasks",
    fix=f"use {describe_tested()} without `celery_settings: stock`, or remove those options",
)
def unsupported_option(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """Limits per key, unique tasks and quotas need clusterkit's worker, which degraded mode lacks."""
    if manifest.get("degraded") or cluster.stock:
        yield from manifest.get("keyed", ())


@rule(
    "error",
    "clusterkit cannot run these async tasks with the app's Celery version",
    fix=f"use {describe_tested()}, or make each a plain function that calls asyncio.run(...). If their class"
    ' does that in `__call__`, set `clusterkit_run_returns = "coroutine"` in the class',
)
def async_on_untested_celery(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """Celery's own worker, which runs in [degraded mode](../support.md#degraded-mode), awaits no task."""
    if manifest.get("degraded"):
        yield from manifest.get("async", ())


@rule(
    "warning",
    "some guarantees do not hold with the app's Celery version",
    fix=f"use {describe_tested()}; if a dependency pins another version, set `dependency_overrides`"
    " (docs/support.md)",
    plural="lines, each a guarantee that does not hold",
)
def untested_celery(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """The app runs in [degraded mode](../support.md#degraded-mode), on Celery's own worker and producer.

    This is an error if the deployed release is not degraded, unless `accepted_findings` lists it.
    """
    if degraded := manifest.get("degraded"):
        yield f"degraded mode: Celery {degraded['celery']} is untested"
        yield from (f"not guaranteed: {guarantee}" for guarantee in degraded["suspended"])


@rule(
    "warning",
    "clusterkit patches these libraries, but is untested with their versions",
    fix=f"use {describe_tested_libraries()}; if a dependency pins others, set `dependency_overrides`",
)
def untested_library(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """The patches and the canary check stay on, but no test has shown that the guarantees hold.

    This is an error if the deployed release has none of these versions, unless `accepted_findings` lists it.
    """
    yield from manifest.get("untested_libraries", ())


@rule("error", "the schedule cannot be loaded", fix="correct the entries, or `beat_scheduler`")
def unloadable_schedule(_: Cluster, manifest: Manifest) -> Iterator[str | Fix]:
    """The scheduler class cannot be imported, or would log an entry of `beat_schedule` and run without it."""
    return defect(manifest, "schedule")


@rule(
    "error",
    "every run of these schedule entries fails",
    fix="correct the entries' args and kwargs",
    acceptable=True,
)
def unfit_schedule_arguments(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """The entry's `args` and `kwargs` do not fit the parameters of its task."""
    yield from signatures.of_schedule(manifest.get("signatures"))[0]


@rule(
    "warning",
    "these schedule entries fail, unless a decorator or task class adapts the arguments",
    fix="correct the entries' args and kwargs, or accept this finding if the arguments are adapted",
)
def doubtful_schedule_arguments(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """The arguments do not fit the task's function, but the app's own code can change a call on its way."""
    yield from signatures.of_schedule(manifest.get("signatures"))[1]


@rule(
    "warning",
    "these schedule entries name a task that the app does not have",
    fix="correct the names, or make the app import the tasks' modules",
)
def unknown_scheduled_task(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """A stock worker discards such a message. On a cluster, each run becomes a dead letter."""
    for name, call in signatures.scheduled(manifest.get("signatures")).items():
        if call.task not in manifest.get("tasks", {}) and not call.task.startswith(
            ("celery.", "clusterkit.")
        ):
            yield f"schedule entry {name!r}: {call.task}"


@rule(
    "warning",
    "workers lack these variables, which only a `.env` file sets",
    fix="if the file's values are meant for this cluster, name it in `env_file` in the cluster's own"
    " group_vars/all.yml; otherwise add the variables to `environment` or `secrets`, and accept this finding",
)
def dotenv_only(_: Cluster, manifest: Manifest) -> Iterator[str | Harm]:
    """`.env` files are not deployed, so the app would run with the defaults in its code.

    This is an error, unless the deployed release has it too.
    """
    if names := manifest.get("dotenv_only"):
        yield ", ".join(names)
        yield Harm()


@rule(
    "info",
    "the build left something out, or changed a version",
    fix="nothing, unless the app needs what is missing",
)
def build_notes(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """A deployment prints these notes when it builds a release. `clusterkit check` repeats them."""
    yield from manifest.get("build_notes", ())
