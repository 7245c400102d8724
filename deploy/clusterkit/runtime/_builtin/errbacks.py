"""The task that calls the error callbacks of a task that became a dead letter.

Who tells callers of it does not have the app's code, and a callback may be a function that Celery calls where
the error is handled, with the request and the exception.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery.app.task import Context

from clusterkit.runtime._compat import internals

if TYPE_CHECKING:
    import celery
    from celery import Celery

#: The task's name.
ERRBACKS: Final = "clusterkit.errbacks"


def register(app: Celery) -> None:
    """Add the task to ``app``."""

    @app.task(name=ERRBACKS, bind=True, ignore_result=True, shared=False)  # type: ignore[untyped-decorator]
    def errbacks(task: celery.Task, request: dict[str, Any], error: dict[str, Any]) -> None:
        """Call the ``errbacks`` of ``request``, whose task ended with ``error``."""
        backend = task.backend
        internals.call_errbacks(backend, Context(request), backend.exception_to_python(error))
