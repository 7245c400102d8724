"""Tells the rest of a workflow that one of its tasks will never succeed.

Celery 5.7 does so only for a stored failure, and overlooks the tasks in a later group or a nested chain.
Their callers, and a chord around them, would wait forever.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from celery import states
from celery.app.task import Context
from kombu.utils.encoding import safe_repr

from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.contract.attempts import EVENTS, Attempt, links_of
from clusterkit.runtime.contract.failure_record import without_arguments
from clusterkit.runtime.masking import masker
from clusterkit.runtime.util.watchdog import watchdog

_LONGEST_ERROR: Final = 1_000


def fail(backend: Any, request: Any, error: BaseException, state: str, **options: Any) -> None:
    """Fail the chord and the remaining chain of the task ``request``. ``options`` go to `fail_steps`."""
    if request.chord:
        backend.on_chord_part_return(request, state, error)
    fail_steps(backend, getattr(request, "chain", None), error, state, **options)


def fail_steps(  # noqa: PLR0913 - options by name
    backend: Any,
    steps: Any,
    error: BaseException | None,
    state: str = states.FAILURE,
    *,
    traceback: str | None = None,
    store_ignored: bool = True,
    overwrite: bool = True,
) -> None:
    """Store ``error`` for each task in the signatures ``steps``, and count it in a chord that waits for it.

    Every outcome that stops a workflow ends here: a failure, `Ignore`, a revoke, an expiry or a dead letter.
    ``store_ignored`` includes tasks that ignore their result. ``overwrite`` replaces an earlier error.
    """
    is_clusters = hasattr(backend, "count_chord_part")
    for step in steps or ():
        for request, is_last in _tasks(step):
            watchdog.beat()  # this may be a worker's main process, and a large group
            # The app's own backend may poll a header's results, so an error there would outlast a replay.
            if not request.id or not (is_last or is_clusters):
                continue
            is_counted = is_last and request.chord
            # Only the cluster's backend ignores a second count.
            must_be_first = is_counted and not is_clusters
            if must_be_first and _has_error(backend, request):
                continue
            is_wanted = store_ignored or not _ignores_result(backend.app, request)
            if is_wanted and (overwrite or not _has_error(backend, request)):
                backend.store_result(request.id, error, state, traceback=traceback, request=request)
            if is_counted:
                backend.on_chord_part_return(request, state, error)
            _report(backend.app, request, error, state)


def _report(app: Any, request: Context, error: BaseException | None, state: str) -> None:
    """Tell the task history of a step that no worker will receive."""
    if getattr(app.tasks.get(request.task), "send_events", True):
        kind = "task-revoked" if state == states.REVOKED else "task-failed"
        text = masker.masked(without_arguments(safe_repr(error)), masker.running.get(), first=_LONGEST_ERROR)
        attempt = Attempt(EVENTS[kind], error=text, links=links_of(vars(request), vars(request)))
        fields = {"name": request.task, "exception": text, "unsent": True, **attempt.to_event()}
        announcer.send(app.pool.connection, kind, request.id, fields)


def _has_error(backend: Any, request: Context) -> bool:
    return backend.get_state(request.id) in states.PROPAGATE_STATES


def _ignores_result(app: Any, request: Context) -> bool:
    default = getattr(app.tasks.get(request.task), "ignore_result", app.conf.task_ignore_result)
    return bool(request.options.get("ignore_result", default))


def _tasks(signature: Any, *, is_last: bool = True) -> Iterator[tuple[Context, bool]]:
    """Yield each task of a signature or a list of them, and whether the signature ends with that task."""
    if not isinstance(signature, Mapping):
        for member in signature or ():
            if isinstance(member, Mapping):
                yield from _tasks(member, is_last=is_last)
        return
    kind = signature.get("subtask_type")
    parts = signature.get("kwargs") or {}
    if kind == "group":
        yield from _tasks(parts.get("tasks"), is_last=is_last)
    elif kind == "chord":
        yield from _tasks(parts.get("header"), is_last=False)
        yield from _tasks(parts.get("body"), is_last=is_last)
    elif kind == "chain":
        steps = [step for step in parts.get("tasks") or () if any(_tasks(step))]  # Celery skips empty groups
        yield from _tasks(steps[:-1], is_last=False)
        yield from _tasks(steps[-1:], is_last=is_last)
    else:
        options = signature.get("options") or {}
        fields = {**signature, **options, "options": options}
        yield Context(fields, id=options.get("task_id"), group=options.get("group_id")), is_last
