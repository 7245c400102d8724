"""Finds the app's code that prepares a task's run, and notices when a receiver of ``task_prerun`` fails."""

from __future__ import annotations

from typing import Any, Final

from celery import signals
from celery.app import trace

from clusterkit.runtime.contract.workflow import ERRBACKS

#: The field of a request of `ERRBACKS` that lists the exceptions of the receivers.
ERRORS: Final = "clusterkit_prerun_errors"


def patch_prerun() -> None:
    """Patch Celery's tracer to record `ERRORS`. Celery only logs them."""

    def send_prerun(sender: Any, **fields: Any) -> None:
        replies = signals.task_prerun.send(sender, **fields)
        if sender.name == ERRBACKS:
            setattr(sender.request, ERRORS, [reply for _, reply in replies if isinstance(reply, Exception)])

    trace.send_prerun = send_prerun


def hooks(task: Any) -> list[Any]:
    """Return the app's receivers of ``task_prerun`` and methods that run before the function of ``task``."""
    candidates = [*signals.task_prerun._live_receivers(task), type(task).before_start, type(task).__call__]
    return [
        hook
        for hook in candidates
        if not str(getattr(hook, "__module__", "")).startswith(("celery.", "clusterkit."))
    ]
