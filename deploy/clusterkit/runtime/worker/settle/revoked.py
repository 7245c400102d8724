"""Ends the workflow of a task that a worker revokes, terminates or finds expired.

Celery counts such a task in its own chord, but leaves the rest of its chain pending, and any chord around it.
"""

from __future__ import annotations

from typing import Any

from celery import states
from celery.exceptions import TaskRevokedError

from clusterkit.runtime.compat.results import dependents, publish_ids
from clusterkit.runtime.compat.worker.request import context_of
from clusterkit.runtime.core.store import task_context
from clusterkit.runtime.core.store.backend import store_of


def end_workflow(request: Any, reason: str) -> None:
    """Store REVOKED for the steps after the worker's ``request``, and send its error callbacks."""
    context = context_of(request)
    if not (context.chain or context.errbacks) or not (store := store_of(request.app)):
        return
    backend = request.task.backend
    stored = backend.get_task_meta(request.id, cache=False)
    if stored["status"] == states.SUCCESS and not publish_ids.supersedes(context, stored):
        return  # an earlier delivery has continued the workflow
    error = TaskRevokedError(reason)
    with task_context.acting_for(request.app, context):
        dependents.fail_steps(
            backend, context.chain, error, states.REVOKED, store_ignored=request.store_errors
        )
        if context.errbacks:  # this is the main process, which must not run the app's code
            task_context.send_errbacks(store, context, error, **task_context.route_from_worker(context))
