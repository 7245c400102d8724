"""Decides whether a pool process may leave the storing of a success to the main process (`settle.commits`).

It may only if Celery's tracer calls no code of the app after the write, because that code could announce the
result by any means. `write_behind.flush` covers the later store commands and messages of the same process. A
write by the task's own code is never handed over.

A chord's body gets whatever context the app has set up for the run that sends it. So the store refuses a
handed-over count that would complete a chord, and that task runs again. To spare it that, a member is handed
over only if its process runs another member next, which ends only after the commit (`batch_job.run`).
"""

from __future__ import annotations

from typing import Any, Final

from celery import signals
from celery.loaders.base import BaseLoader

from clusterkit.runtime.compat.worker import tracer
from clusterkit.runtime.core.config.task_keys import is_unique
from clusterkit.runtime.core.store import write_behind
from clusterkit.runtime.core.store.backend import Backend
from clusterkit.runtime.worker.execute import runs
from clusterkit.runtime.worker.node import start_up

_AFTER_THE_WRITE: Final = ("task_success", "task_postrun")


def obstacle(task: Any) -> str:
    """Return the feature, such as "on_success", for which ``task`` stores its own results, or ""."""
    return own_obstacle(task) or _receiver()


def own_obstacle(task: Any) -> str:
    """Return the `obstacle` among the options of ``task``. Unlike receivers, they are checked only once."""
    obstacles = {
        "another result backend": type(task.backend) is not Backend or task.backend is not task.app.backend,
        "on_success": tracer.has_custom(task, "on_success"),
        "after_return": tracer.has_custom(task, "after_return"),
        "a custom loader": type(task.app.loader).on_process_cleanup is not BaseLoader.on_process_cleanup,
        "a custom Request or Strategy": not runs.has_plain_request(task),
        "a unique key": is_unique(task),
        "early acknowledgement": not task.acks_late,
        "a soft time limit": task.soft_time_limit,
    }
    return next((name for name, applies in obstacles.items() if applies), "")


def _receiver() -> str:
    """Describe a receiver of the app that follows the write."""
    connected = [name for name in _AFTER_THE_WRITE if getattr(signals, name).receivers]
    if not connected:
        return ""
    descriptions = (text for _, text in start_up.receivers(connected))
    return next((text for text in descriptions if not text.startswith(start_up.SHARES_NOTHING)), "")


def allow(task: Any, request: Any) -> None:
    """Allow the hand-over of the result that the function of ``task`` has just returned, if that is safe.

    The caller has checked `own_obstacle`.
    """
    # A redelivery has fewer deliveries left, and its earlier commit may have failed.
    if (
        (buffer := write_behind.current.get())
        and not (request.delivery_info or {}).get("redelivered")
        and not _receiver()
    ):
        buffer.key = task.backend.get_key_for_task(request.id)
