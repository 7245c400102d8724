"""Given to `celery beat --scheduler`: loads the entries, and exits before the first tick."""

from __future__ import annotations

import os
from typing import Any

from celery import Celery
from celery.beat import PersistentScheduler
from redbeat import RedBeatScheduler

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.scheduler.beat import has_django_tables
from clusterkit.runtime.core.config.app_choices import schedulers
from clusterkit.runtime.release import trial
from clusterkit.runtime.scheduler import scheduler


def load(app: Celery, **options: Any) -> Any:
    """Load the schedule of each of the inventory's schedulers, then exit.

    Loading stores `beat_schedule`, and a running cluster would send what is stored in the app's database. So
    django-celery-beat's rows are only read, and a class whose storage is unknown is only created.
    """
    if options.get("lazy"):  # for beat's banner
        return scheduler.scheduler_of(app, **options)
    untried = []
    default = "django_celery_beat.schedulers:DatabaseScheduler" if has_django_tables() else ""
    for number, name in enumerate(schedulers(app.conf.clusterkit_cluster_file.app_scheduler)):
        kind: Any = apps.own_scheduler(app, name or default) if name or default else scheduler.Scheduler
        is_throwaway = issubclass(kind, RedBeatScheduler | PersistentScheduler)
        file = f"{os.environ[trial.DONE_VARIABLE]}-schedule-{number}"
        kind(app=app, **options | {"lazy": not is_throwaway, "schedule_filename": file})
        in_django = any(base.__module__ == "django_celery_beat.schedulers" for base in kind.__mro__)
        if in_django and not os.environ.get(trial.HOOKS_VARIABLE):
            kind.Model.objects.first()
        if not is_throwaway:
            untried.append(f"storing the entries of {kind.__name__}")
    return trial.finish(*untried)
