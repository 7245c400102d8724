"""A Django app that tests its broker, checks its tasks and adds a queue in `AppConfig.ready()`."""

import os
import sys

from celery import Celery
from django.apps import AppConfig
from django.core import checks
from kombu import Exchange, Queue

SECRET_KEY = "unused"
INSTALLED_APPS = ["readyapp.Config"]
CELERY_BROKER_URL = os.environ.get("READY_BROKER", "redis://127.0.0.1:1")
CELERY_TASK_QUEUES: list[Queue] = []
CELERY_TASK_QUEUE_MAX_PRIORITY = 3

os.environ["DJANGO_SETTINGS_MODULE"] = __name__
app = Celery("ready")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(name="own_broker")  # type: ignore[untyped-decorator]
def own_broker() -> str:
    """Return the app's own broker setting."""
    return CELERY_BROKER_URL


class Config(AppConfig):
    """`$READY_USES` selects something more that the app does while it starts."""

    name = __name__

    def ready(self) -> None:
        with app.connection() as connection:
            connection.ensure_connection(max_retries=0)
        if unknown := [name for name in app.tasks if not name.startswith(("celery.", "own_"))]:
            sys.exit(f"unknown tasks: {unknown}")
        queue = os.environ.get("READY_QUEUE", "io")
        app.conf.task_queues.append(Queue(queue, Exchange("late"), "late.key"))
        app.conf.task_routes = {"own_broker": {"exchange": "late", "routing_key": "late.key"}}
        app.conf.task_acks_late = False
        if os.environ.get("READY_USES") == "store":
            app.backend.set("own key", "1")
        if os.environ.get("READY_USES") == "redis":
            checks.register(lambda **_: app.connection().channel().client)
        if os.environ.get("READY_USES") == "task":
            own_broker.delay()
