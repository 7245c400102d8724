"""Stops groups, chains and chords from waiting forever for a task that has no result.

In Celery 5.7, a chord or chain never finishes if one of its tasks raises `Ignore`. Waiting for a task with
``ignore_result=True`` in a canvas also blocks forever, although a single such task returns None at once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery import states
from celery.app.trace import TraceInfo
from celery.canvas import Signature, _chain, group
from celery.exceptions import Ignore

from clusterkit.runtime._compat import internals

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from celery.result import AsyncResult

#: The message of the `Ignore` that `Task.replace` raises; the replacement provides the result.
_REPLACED: Final = "Replaced by new task"
_handle_ignore = TraceInfo.handle_ignore
_freeze = Signature.freeze
_apply_tasks = group._apply_tasks


class Handover(Ignore):
    """The outcome of a task that resumes in another run. Its arguments are the reason and its position."""


def patch_ignore_exception() -> None:
    """Make a task that raises `Ignore` fail its chord and the rest of its chain."""
    TraceInfo.handle_ignore = _fail_canvas_on_ignore


def patch_ignored_results() -> None:
    """Patch Celery so that waiting for a group, chain or chord skips its ``ignore_result`` tasks."""
    Signature.freeze = _freeze_and_mark
    group._apply_tasks = _apply_and_mark


def _fail_canvas_on_ignore(info: TraceInfo, task: Any, request: Any, **options: Any) -> None:
    if isinstance(info.retval, Handover):
        return
    _handle_ignore(info, task, request, **options)
    if request.is_eager or str(info.retval) == _REPLACED or not (request.chord or request.chain):
        return
    error = RuntimeError(f"{task.name} raised Ignore, so it has no result")
    if request.chord:
        task.backend.on_chord_part_return(request, states.FAILURE, error)
    internals.fail_chain(task.backend, request.chain, error)


def _freeze_and_mark(signature: Signature, *args: Any, **options: Any) -> AsyncResult:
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


def _apply_and_mark(
    self: group, tasks: Iterable[Any], producer: Any = None, app: Any = None, *args: Any, **options: Any
) -> Iterator[AsyncResult]:
    app = app or self.app
    wanted = options.pop("ignore_result", None)

    def marked() -> Iterator[Any]:
        for signature, result, group_id in tasks:
            if wanted is not None and not signature.options.get("chord"):
                signature.options["ignore_result"] = wanted
                if not isinstance(signature, _chain):  # a chain's options apply to its first task
                    result.ignored = wanted
            yield signature, result, group_id

    def apply(members: Iterable[Any], producer: Any) -> Any:
        return _apply_tasks(self, members, producer, app, *args, **options)

    send = getattr(app, "clusterkit_send_group", None)
    yield from send(app, producer, marked(), apply) if send else apply(marked(), producer)
