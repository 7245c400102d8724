"""Gives a task that `Task.add_to_chord` adds the same id in every delivery of the task that adds it.

With a random id, each redelivery would add the member again, and the body would get its result twice. If the
first delivery ended before it sent the member, the chord would never finish.
"""

from __future__ import annotations

import hashlib
import uuid
from collections import Counter
from typing import Any

from celery.app.task import Task

_add_to_chord = Task.add_to_chord


def patch_add_to_chord() -> None:
    """Derive a new member's id from the adding task and the call. The cluster's backend counts an id once."""

    def add_to_chord(task: Any, sig: Any, lazy: bool = False) -> Any:  # noqa: FBT001, FBT002 - Celery's signature
        request = task.request
        if request.chord and hasattr(task.backend, "count_chord_part") and not (sig.id or sig.subtask_type):
            call = repr((sig.task, sig.args, sig.kwargs))
            calls = vars(request).setdefault("clusterkit_added", Counter())
            calls[call] += 1  # one run may add the same call twice
            run = request.id, request.retries, request.replaced_task_nesting
            digest = hashlib.sha256(ascii((run, call, calls[call])).encode()).digest()
            sig.set(task_id=str(uuid.UUID(bytes=digest[:16], version=4)))
        return _add_to_chord(task, sig, lazy)

    Task.add_to_chord = add_to_chord
