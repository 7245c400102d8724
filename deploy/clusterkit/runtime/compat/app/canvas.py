"""Hooks the bulk sending of groups (`core.publish.groups`) and `ignored_results` into Celery's canvas."""

from typing import Any

from celery.canvas import Signature, group

from clusterkit.runtime.compat.results import ignored_results

_apply_tasks = group._apply_tasks


def patch_canvas() -> None:
    """Send groups with the app's ``clusterkit_send_group``, and mark the results that no task will store."""
    Signature.freeze = ignored_results.freeze_and_mark
    group._apply_tasks = _send_members


def _send_members(
    self: group, tasks: Any, producer: Any = None, app: Any = None, *args: Any, **options: Any
) -> Any:
    app = app or self.app
    options.pop("group_index", None)  # of a replaced task; Celery 5.5 would give it to every member
    marked = ignored_results.mark_members(tasks, ignore_result=options.pop("ignore_result", None))

    def apply(members: Any, producer: Any) -> Any:
        return _apply_tasks(self, members, producer, app, *args, **options)

    send = getattr(app, "clusterkit_send_group", None)
    yield from send(app, producer, marked, apply) if send else apply(marked, producer)
