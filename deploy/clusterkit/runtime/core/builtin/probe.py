"""The health check task. clusterkit registers this task on every worker node, whatever the app."""

from __future__ import annotations

import os

import celery
from celery import Celery

from clusterkit.runtime.core.store.backend import BUILT_IN

PROBE = "clusterkit.probe"


def register(app: Celery) -> None:
    """Register the task `clusterkit.probe` with `app`."""

    # Without events: every deployment and health check would add its probes to Flower's task list.
    # The app's own base class may require arguments that only the app's tasks have.
    @app.task(name=PROBE, base=celery.Task, ignore_result=False, send_events=False, **BUILT_IN)  # type: ignore[untyped-decorator]
    def probe(task: celery.Task, note: str = "") -> dict[str, str | int | None]:
        """Return the worker's node name, process id and app release id, together with the caller's `note`."""
        return {
            "node": task.request.hostname,
            "pid": os.getpid(),
            "release": os.environ.get("CLUSTERKIT_RELEASE", ""),
            "note": note,
        }
