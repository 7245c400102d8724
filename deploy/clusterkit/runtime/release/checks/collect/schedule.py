"""Checks that the scheduler can load every entry of an app's `beat_schedule`.

RedBeat and django-celery-beat log an entry that they cannot load, and run without it. The check uses no
database, because it runs before the release's migrations. So it cannot run a scheduler class that converts
entries with its own code: that class decides at start-up, and the scheduler reports what it has left out.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from celery.beat import ScheduleEntry, Scheduler
from celery.schedules import maybe_schedule
from kombu.utils.json import dumps

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.scheduler import beat
from clusterkit.runtime.core.config.app_choices import GUIDE, schedulers
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from celery import Celery

    from clusterkit.runtime.contract.manifest import SchedulerClass

#: The keys that django-celery-beat converts. It stores any other key in the column of that name.
_CONVERTED: Final = {"schedule", "args", "kwargs", "relative", "options"}


def check(app: Celery, choice: str) -> None:
    """Raise `BadInputError` if the scheduler, or an entry of the app's `beat_schedule`, cannot be loaded.

    ``choice`` is `ClusterFile.app_scheduler`.
    """
    if not (choice or app.conf.beat_schedule):
        return
    for name in schedulers(choice):
        kind = _scheduler(app, name)
        if not beat.converts_entries(kind) and (problems := _refused(app, kind, is_own=bool(name))):
            title = f"the scheduler {kind.__module__}:{kind.__name__} cannot load these schedule entries:"
            raise BadInputError(
                "\n  ".join([title, *problems]),
                next_step="correct the entries. If the app runs beat with --scheduler, set that class in the"
                " inventory, as in `beat_scheduler: module:Class`. Celery's default class, which stores any"
                f" Python object, is celery.beat:PersistentScheduler; see {GUIDE}",
            )


def describe(app: Celery, choice: str) -> list[SchedulerClass]:
    """Describe the schedulers of ``choice``, except those that `check` cannot import."""
    found: list[SchedulerClass] = []
    for name in schedulers(choice):
        described: SchedulerClass = {
            "name": name or "cluster",
            "is_redbeat": not beat.has_django_tables(),
            "entries": [str(entry) for entry in app.conf.beat_schedule],
            "ignores_entries": False,
            "unchecked": [],
        }
        if name:
            try:
                kind = _scheduler(app, name)
            except BadInputError:
                continue
            described["is_redbeat"] = any(base.__module__ == "redbeat.schedulers" for base in kind.__mro__)
            described["ignores_entries"] = beat.ignores_schedule(kind)
            if beat.converts_entries(kind) and not described["ignores_entries"]:
                described["unchecked"] = _refused(app, kind, is_own=True)
        found.append(described)
    return found


def _refused(app: Celery, kind: Any, *, is_own: bool) -> list[str]:
    """Return a line for each entry that the library's code in the scheduler class ``kind`` would reject."""
    found = []
    for name, entry in app.conf.beat_schedule.items():
        try:
            _load(app, kind, name, dict(entry), is_own=is_own)
        except Exception as error:  # noqa: BLE001 - the schedulers catch as much
            found.append(f"{name}: {error}")
    return found


def _scheduler(app: Celery, choice: str) -> Any:
    """Return the scheduler class, or the library's class from which clusterkit derives its own."""
    default = "django_celery_beat.schedulers:DatabaseScheduler"
    name = choice or (default if beat.has_django_tables() else "redbeat:RedBeatScheduler")
    try:
        kind = apps.own_scheduler(app, name)
    except (ImportError, AttributeError, ValueError) as error:
        problem = f"cannot be imported: {error}"
    else:
        if isinstance(kind, type) and issubclass(kind, Scheduler):
            return kind
        problem = "is not a subclass of celery.beat.Scheduler"
    raise BadInputError(
        f"beat_scheduler: {apps.own(app).beat_scheduler if name == 'app' else name} {problem}",
        next_step=f"use the class that you pass to celery beat --scheduler; see {GUIDE}",
    )


def _load(app: Celery, kind: Any, name: str, entry: dict[str, Any], *, is_own: bool) -> None:
    """Do to ``entry`` what the scheduler class ``kind`` does before it stores one, and raise its error."""
    from redbeat import RedBeatSchedulerEntry  # noqa: PLC0415 - only for an app with a schedule
    from redbeat.decoder import RedBeatJSONEncoder  # noqa: PLC0415

    in_django = kind.Entry.__init__.__module__ == "django_celery_beat.schedulers"
    if not (in_django or kind.Entry in {ScheduleEntry, RedBeatSchedulerEntry}):
        return  # only that class knows its format
    if not isinstance(entry.get("task"), str):
        raise TypeError(f"its task must be a task's name, not {entry.get('task')!r}")
    given = entry.get("schedule")
    if not (isinstance(given, int | float) or hasattr(given, "total_seconds") or hasattr(given, "is_due")):
        raise TypeError(f"its schedule must be seconds, a timedelta or a schedule object, not {given!r}")
    if in_django:
        _load_row(kind, name, entry, is_own=is_own)
        return
    loaded = kind.Entry(**dict(entry, name=name, app=app))
    if kind.Entry is RedBeatSchedulerEntry:
        # clusterkit's own scheduler does not store a custom schedule.
        stored = [loaded.args, loaded.kwargs, loaded.options, loaded.schedule if is_own else None]
        json.dumps(stored, cls=RedBeatJSONEncoder)


def _load_row(kind: Any, name: str, entry: dict[str, Any], *, is_own: bool) -> None:
    schedule = maybe_schedule(entry["schedule"])
    if kind.Entry.to_model_schedule.__module__ == "django_celery_beat.schedulers":
        fits = isinstance(schedule, tuple(schedule for schedule, *_ in kind.Entry.model_schedules))
        # It would store a subclass of `crontab` as a plain one. An app that names this scheduler knows that.
        is_plain = schedule.is_due.__module__.startswith(("celery.", "django_celery_beat."))
        if not (fits and (is_plain or is_own)):
            raise TypeError(f"it cannot store the schedule class {type(schedule).__name__}")
    dumps([entry.get("args"), entry.get("kwargs"), (entry.get("options") or {}).get("headers")])
    kind.Model(name=name, **{key: value for key, value in entry.items() if key not in _CONVERTED})
    longest = kind.Model.name.field.max_length
    if len(name) > longest:
        raise ValueError(f"its name has more than {longest} characters")
