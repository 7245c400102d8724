"""Lets `core.store.task_context` decide where any result backend calls a task's error callbacks.

After a hard time limit, a lost process or `Reject`, Celery calls them in the worker's main process, where no
signal has restored the task's context.
"""

from __future__ import annotations

import contextlib
import functools
from typing import Any

from celery.backends.base import Backend


def patch_failure_marks() -> None:
    """Make every backend consult ``app.clusterkit_task_context``, which is that module, if the app has it."""
    fail, revoke, call = Backend.mark_as_failure, Backend.mark_as_revoked, Backend._call_task_errbacks

    def acting_for(backend: Any, request: Any) -> Any:
        contexts = getattr(backend.app, "clusterkit_task_context", None)
        return contexts.acting_for(backend.app, request) if contexts else contextlib.nullcontext()

    @functools.wraps(fail)
    def mark_as_failure(
        backend: Any,
        task_id: str,
        exc: Any,
        traceback: Any = None,
        request: Any = None,
        *args: Any,
        **options: Any,
    ) -> Any:
        with acting_for(backend, request):
            return fail(backend, task_id, exc, traceback, request, *args, **options)

    @functools.wraps(revoke)
    def mark_as_revoked(
        backend: Any, task_id: str, reason: str = "", request: Any = None, *args: Any, **options: Any
    ) -> Any:
        with acting_for(backend, request):
            return revoke(backend, task_id, reason, request, *args, **options)

    @functools.wraps(call)
    def call_errbacks(backend: Any, request: Any, exc: Any, traceback: Any) -> None:
        contexts = getattr(backend.app, "clusterkit_task_context", None)
        if not (contexts and contexts.delegate_errbacks(backend, request, exc)):
            call(backend, request, exc, traceback)

    Backend.mark_as_failure, Backend.mark_as_revoked = mark_as_failure, mark_as_revoked
    Backend._call_task_errbacks = call_errbacks
