"""Rules about the schedule and the scheduler."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.runtime.release.checks import review, signatures
from clusterkit.runtime.release.checks.findings import Fix, Harm, rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster


@rule(
    "warning",
    "the app's scheduler class does not load beat_schedule, so these entries would never be sent",
    fix="add `cluster` to the inventory's `beat_scheduler`",
)
def ignored_schedule(_: Cluster, manifest: Manifest) -> Iterator[str | Fix | Harm]:
    """The class replaces `setup_schedule`, and its code does not mention `beat_schedule`.

    Such an app usually runs `celery beat` twice. A list in `beat_scheduler` [does the
    same](../howto/app-settings.md#beat-scheduler). This is an error, unless the deployed release has it too.
    """
    schedulers = manifest.get("schedulers", [])
    if schedulers and all(scheduler["ignores_entries"] for scheduler in schedulers):
        yield from schedulers[0]["entries"]
        yield Harm()
        yield Fix(
            f"set `beat_scheduler: [cluster, {', '.join(scheduler['name'] for scheduler in schedulers)}]`"
            " in the inventory"
        )


@rule(
    "error",
    "several schedulers load beat_schedule, so each would send these entries",
    fix="keep only one of the classes that load it in the inventory's `beat_scheduler`",
    acceptable=True,
)
def duplicated_schedule(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """The schedulers in `beat_scheduler` do not know of each other's runs.

    Accept this finding if each class takes only its own share of the entries.
    """
    loading = [scheduler for scheduler in manifest.get("schedulers", []) if not scheduler["ignores_entries"]]
    yield from loading[1]["entries"] if loading[1:] else ()


@rule(
    "error",
    "the scheduler cannot send a chain or a group, so these entries would never run",
    fix="schedule a task whose function calls chain(...).delay() or group(...).delay()",
    acceptable=True,
)
def scheduled_workflow(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """Beat sends each entry as one task, and Celery's tasks `celery.chain` and `celery.group` cannot run it.

    Such an entry fails on stock Celery too. [Schedule a task](../howto/schedule.md#schedule-a-workflow)
    instead. Accept this finding if the app's own scheduler class sends workflows.
    """
    for name, call in signatures.scheduled(manifest.get("signatures")).items():
        if call.task in {"celery.chain", "celery.group"}:
            yield f"schedule entry {name!r}: a {call.task.removeprefix('celery.')}"


@rule(
    "info",
    "only the app's scheduler class can tell whether it loads some entries",
    fix="after the deployment, check that clusterkit schedule list has them",
)
def unchecked_schedule(_: Cluster, manifest: Manifest) -> Iterator[str]:
    """The scheduler's library would reject these entries, but the app's class converts entries first.

    The scheduler's log and `clusterkit schedule list` name each entry that it has not loaded.
    """
    yield from (line for scheduler in manifest.get("schedulers", []) for line in scheduler["unchecked"])


def _may_save(cluster: Cluster) -> bool:
    return any(
        [cluster.schedule_from_tasks, *(producer.schedule for producer in getattr(cluster, "producers", ()))]
    )


def _use_of_redbeat(manifest: Manifest) -> str:
    """Return the sign that the app uses RedBeat, or "". An import by a library, such as Sentry, is none."""
    if imports := manifest.get("source", {}).get("calls", {}).get("redbeat"):
        return imports[0]
    own = manifest.get("own_settings", {}).items()
    is_set = any(name.startswith("redbeat_") or "redbeat" in value for name, value in own)
    return "the app's settings name RedBeat" if is_set else ""


@rule(
    "warning",
    "RedBeatSchedulerEntry.save() would be refused in tasks and in producers",
    fix="set `schedule_from_tasks: true`, or `schedule: true` for a producer, if the app saves entries",
)
def redbeat_permission(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """The caller needs a permission to [add entries](../howto/schedule.md#add-entries-at-run-time).

    An entry's key starts with `clusterkit:redbeat:`, and entries in the app's old Redis are not copied.
    """
    if not _may_save(cluster) and (use := _use_of_redbeat(manifest)):
        yield use


@rule(
    "warning",
    "an entry that the app saves with RedBeat would never be sent",
    fix="set `beat_scheduler: redbeat:RedBeatScheduler` in the inventory",
)
def redbeat_not_running(cluster: Cluster, manifest: Manifest) -> Iterator[str | Harm]:
    """Only RedBeat reads those entries.

    If django-celery-beat is installed, `beat_scheduler: cluster` runs that scheduler instead. If the app's
    own `beat_scheduler` is RedBeat, a new cluster follows the app, and otherwise this is an error, unless the
    deployed release has it too.
    """
    schedulers = manifest.get("schedulers", [])
    is_own = manifest.get("own_settings", {}).get("beat_scheduler", "").startswith("redbeat")
    if is_own and cluster.app_scheduler == "app":  # the manifest may describe the scheduler before that
        return
    if (_may_save(cluster) or _use_of_redbeat(manifest)) and not any(
        scheduler["is_redbeat"] for scheduler in schedulers
    ):
        yield from (f"the scheduler {scheduler['name']} is not RedBeat" for scheduler in schedulers)
        if is_own and review.is_omitted(cluster, "beat_scheduler"):
            yield Harm("beat_scheduler", "app")


@rule(
    "warning",
    "RedBeat entries that are saved during the import go to the old Redis, and are never sent",
    fix="put the entries in beat_schedule, or save them in a hook",
)
def redbeat_at_import(_: Cluster, manifest: Manifest) -> Iterator[str | Harm]:
    """The app is connected to the cluster after its module is imported.

    Until then, RedBeat uses the app's own `redbeat_redis_url` or broker. This is an error, unless the
    deployed release has it too.
    """
    if manifest.get("early_redbeat"):
        yield "the app connects to RedBeat's Redis while it is imported"
        yield Harm()


@rule(
    "warning",
    "an entry that the app adds to the running scheduler would never be sent",
    fix="put the entry in beat_schedule, or call app.add_periodic_task() in an on_after_finalize receiver",
)
def added_entries(cluster: Cluster, manifest: Manifest) -> Iterator[str | Harm]:
    """`scheduler.add()`, as in a receiver of `beat_init`, changes only the schedule in the process's memory.

    The cluster's scheduler loads its schedule from storage, so that a standby can take over. With that
    scheduler, a call in a receiver of `beat_init` is an error, unless the deployed release has it too.
    """
    calls = manifest.get("source", {}).get("calls", {})
    yield from (*calls.get("entry_at_beat_init", ()), *calls.get("entry", ()))
    if calls.get("entry_at_beat_init") and not cluster.app_scheduler:
        yield Harm()
