"""The task that calls the errbacks (`link_error` callbacks) of a dead-lettered task.

Celery calls some errbacks in-process, which needs the app's code. The process that handles dead letters does
not have that code, so it sends this task to a worker.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery.app.task import Context

from clusterkit.runtime._compat import internals

if TYPE_CHECKING:
    import celery
    from celery import Celery

ERRBACKS: Final = "clusterkit.errbacks"


def register(app: Celery) -> None:
    """Register the task `clusterkit.errbacks` with `app`."""

    @app.task(name=ERRBACKS, bind=True, ignore_result=True, shared=False)  # type: ignore[untyped-decorator]
    def errbacks(task: celery.Task, request: dict[str, Any], error: dict[str, Any]) -> None:
        """Call the errbacks of `request`, whose task failed with `error`."""
        backend = task.backend
        internals.call_errbacks(backend, Context(request), backend.exception_to_python(error))
