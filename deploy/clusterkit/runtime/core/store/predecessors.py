"""Makes a workflow's step wait for the result of the step before it, if it reads or forgets that result.

Celery sends a task's next steps before it stores the result. On Redis, the write practically always wins that
race. RabbitMQ delivers the step when it confirms the message, so here the step would sometimes win.

Storing the result first would lose the proof that the steps were sent (`worker.receive.duplicates`).
"""

from __future__ import annotations

import time
from typing import Any, Final

from celery import states

from clusterkit.runtime.contract import stored_results
from clusterkit.runtime.contract.headers import FOLLOWS, SENT

#: The attribute of a request whose function has returned, and whose result will be stored.
RETURNED: Final = "clusterkit_returned"
#: Seconds after the step was sent. By then, a missing result was forgotten, or its process has died.
_LONGEST_WAIT: Final = 3.0
_POLL_INTERVAL: Final = 0.005


def await_result(backend: Any, task_id: str) -> None:
    """Wait for the result of ``task_id``, if that task has just returned and sent the running one."""
    running = backend.app.current_worker_task
    if not (running and running.request.parent_id == task_id and running.request.get(FOLLOWS)):
        return
    setattr(running.request, FOLLOWS, False)  # the task may forget the result, and then read it
    age = time.time() - (running.request.get(SENT) or 0)
    deadline = time.monotonic() + _LONGEST_WAIT - max(age, 0)
    while time.monotonic() < deadline:
        stored = backend.get(backend.get_key_for_task(task_id))
        if stored and stored_results.decode(stored)["status"] in states.READY_STATES:
            return
        time.sleep(_POLL_INTERVAL)
