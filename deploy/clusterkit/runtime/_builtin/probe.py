"""The health check task. clusterkit registers this task on every worker node, whatever the app."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import celery
    from celery import Celery

PROBE = "clusterkit.probe"


def register(app: Celery) -> None:
    """Register the task `clusterkit.probe` with `app`."""

    @app.task(name=PROBE, bind=True, ignore_result=False, shared=False)  # type: ignore[untyped-decorator]
    def probe(task: celery.Task, note: str = "") -> dict[str, str | int]:
        """Return the worker's node name, process id and app release id, together with the caller's `note`."""
        return {
            "node": task.request.hostname,
            "pid": os.getpid(),
            "release": os.environ.get("CLUSTERKIT_RELEASE", ""),
            "note": note,
        }
