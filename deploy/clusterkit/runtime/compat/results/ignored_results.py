"""Stops groups, chains and chords from waiting forever for a task that has no result.

In Celery 5.7, a chord or chain never finishes if one of its tasks raises `Ignore`. Waiting for a task with
``ignore_result=True`` in a canvas also blocks forever, although a single such task returns None at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from celery import states
from celery.app.trace import TraceInfo
from celery.canvas import Signature, _chain
from celery.result import AsyncResult

from clusterkit.runtime.compat.results import dependents

#: The message of the `Ignore` that `Task.replace` raises; the replacement provides the result.
REPLACED: Final = "Replaced by new task"
_handle_ignore = TraceInfo.handle_ignore
_freeze = Signature.freeze


def patch_ignore_exception() -> None:
    """Make a task that raises `Ignore` fail its chord and the rest of its chain."""
    TraceInfo.handle_ignore = _fail_canvas_on_ignore


def _fail_canvas_on_ignore(info: TraceInfo, task: Any, request: Any, **options: Any) -> None:
    _handle_ignore(info, task, request, **options)
    if request.is_eager or str(info.retval) == REPLACED or not (request.chord or request.chain):
        return
    error = RuntimeError(f"{task.name} raised Ignore, so it has no result")
    dependents.fail(task.backend, request, error, states.FAILURE)


def freeze_and_mark(signature: Signature, *args: Any, **options: Any) -> AsyncResult:
    """Freeze ``signature``, and return a result that knows whether the task will store it."""
    result = _freeze(signature, *args, **options)
    app, task_options = signature.app, signature.options
    if task_options.get("chord"):
        # The worker that sends a chord's body may wait for the results of the header's parts.
        task_options["ignore_result"] = False
    elif getattr(app, "requests_results", False):
        task_options.setdefault("ignore_result", False)
    task = app.tasks.get(signature.task)  # None: sent by name
    result.ignored = bool(task_options.get("ignore_result", getattr(task, "ignore_result", False)))
    return result


def mark_members(members: Iterable[Any], *, ignore_result: bool | None) -> Iterator[Any]:
    """Yield each ``(signature, result, group id)`` of a group, with the group's ``ignore_result`` applied."""
    for signature, result, group_id in members:
        if ignore_result is not None and not signature.options.get("chord"):
            signature.options["ignore_result"] = ignore_result
            if not isinstance(signature, _chain):  # a chain's options apply to its first task
                result.ignored = ignore_result
        yield signature, result, group_id
