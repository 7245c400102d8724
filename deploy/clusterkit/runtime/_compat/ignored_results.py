"""Tasks without a result, in groups, chains and chords: who waits for such a task is told so.

Celery 5.7 tells nobody when a task raises `Ignore`: a chord with such a part neither calls back nor fails,
and who waits for the end of a chain waits for ever. So does who waits for a task with ``ignore_result=True``
in a group, or at the end of a chain or chord; sent by itself, such a task has the result None at once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery import states
from celery.app.trace import TraceInfo
from celery.canvas import Signature, _chain, group

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from celery.result import AsyncResult

#: What Celery's `Task.replace` says when it raises `Ignore`: then another task takes this one's place.
_REPLACED: Final = "Replaced by new task"
_handle_ignore = TraceInfo.handle_ignore
_freeze = Signature.freeze
_apply_tasks = group._apply_tasks  # the one place that has a group's options and its results


def patch_ignore_exception() -> None:
    """Make a task that raises `Ignore` fail its chord and the rest of its chain."""
    TraceInfo.handle_ignore = _handle


def patch_ignored_results() -> None:
    """Mark the results of ``ignore_result`` tasks in a canvas as ignored, so that no caller waits."""
    Signature.freeze = _frozen
    group._apply_tasks = _applied


def _handle(info: TraceInfo, task: Any, request: Any, **options: Any) -> None:
    _handle_ignore(info, task, request, **options)
    if request.is_eager or str(info.retval) == _REPLACED or not (request.chord or request.chain):
        return
    error = RuntimeError(f"{task.name} raised Ignore, so it has no result")
    if request.chord:
        task.backend.on_chord_part_return(request, states.FAILURE, error)
    task.backend._fail_chain(request.chain, error)  # what Celery does for a task that failed


def _frozen(signature: Signature, *args: Any, **options: Any) -> AsyncResult:
    """Return the result of a task that is sent later, which knows whether it will be there."""
    result = _freeze(signature, *args, **options)
    app, said = signature.app, signature.options
    if said.get("chord"):
        # The worker that sends a chord's body may wait for the results of the header's parts.
        said["ignore_result"] = False
    elif getattr(app, "asks_for_results", False):
        said.setdefault("ignore_result", False)
    task = app.tasks.get(signature.task)  # None: sent by name
    result.ignored = bool(said.get("ignore_result", getattr(task, "ignore_result", False)))
    return result


def _applied(whole: group, tasks: Iterable[Any], *args: Any, **options: Any) -> Iterator[AsyncResult]:
    """Send a group's tasks; what the group says of their results counts, but not in a chord's header."""
    wanted = options.pop("ignore_result", None)

    def marked() -> Iterator[Any]:
        for signature, result, group_id in tasks:
            if wanted is not None and not signature.options.get("chord"):
                signature.options["ignore_result"] = wanted
                if not isinstance(signature, _chain):  # of which this is the first task's
                    result.ignored = wanted
            yield signature, result, group_id

    yield from _apply_tasks(whole, marked(), *args, **options)
