"""The store's Celery app, set up as in Celery's documentation for Django."""

import os
from typing import Any

from celery import Celery
from celery.signals import task_postrun

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "store.settings")
app = Celery("store")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()


@task_postrun.connect
def list_result(task_id: str, task: Any, retval: Any, state: str, **_: Any) -> None:
    """Copy the result to django-celery-results. Callers still read it from the cluster's result store."""
    from django_celery_results.backends import DatabaseBackend  # noqa: PLC0415 - Django is ready by now

    DatabaseBackend(app=app).store_result(task_id, retval, state, request=task.request)
