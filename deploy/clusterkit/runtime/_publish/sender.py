"""Decides which release a task message names as its sender, in the header `RELEASE`."""

from __future__ import annotations

import contextlib
import functools
import inspect
import operator
import os
from typing import Any

from clusterkit.runtime._publish import workflow
from clusterkit.runtime.contract.headers import DEFERRED, RELEASE
from clusterkit.runtime.contract.node_file import UNNAMED_RELEASE


def own_release(app: Any) -> str:
    """Return the id of the release that this worker or scheduler runs, or "" in any other process."""
    cluster = app.conf.get("clusterkit_cluster_file")
    if not cluster or cluster.role not in {"worker", "scheduler"} or hasattr(app, "clusterkit_tool"):
        return ""
    release = os.environ.get("CLUSTERKIT_RELEASE", "")
    return "" if release == UNNAMED_RELEASE else release


def release_of(app: Any, own: str, name: str, message: Any) -> str:
    """Return the release that chose the arguments of ``message``, a call of task ``name``; "" if unknown.

    That is ``own``, unless the message repeats the running task's call, as most retries do. Nor does a
    node name its release if it may be unable to run a later step of the running task's workflow. Nodes of
    that release would fail the step, instead of deferring it.
    """
    running = app.current_task
    if running is None:
        return own
    request = running.request
    first = str((request.headers or {}).get(RELEASE) or "")
    if first == own or (running.name == name and _repeats(request, message)):
        return first
    has_waited = DEFERRED in (request.headers or ())  # or each step could wait for the whole timeout
    return own if has_waited or _knows_workflow(app, running, name, message) else first


def accepts(task: Any, step: workflow.Step) -> bool:
    """Return whether the function of ``task``, without its decorators, takes the arguments of ``step``."""
    try:
        signature = _signature(task)
        (signature.bind if step.is_complete else signature.bind_partial)(*step.args, **step.kwargs)
    except (TypeError, ValueError):
        return False
    return True


@functools.lru_cache(maxsize=1_024)
def _signature(task: Any) -> inspect.Signature:
    return inspect.signature(task.run)


def _knows_workflow(app: Any, running: Any, name: str, message: Any) -> bool:
    request, body = running.request, message.body
    with contextlib.suppress(Exception):  # a malformed signature fails when it is sent, not here
        steps = [*workflow.steps(running.name, request.args, request.kwargs, request)]
        # Before Celery 5.7, the request's chain no longer has the step that is being sent.
        if not isinstance(body, dict) and body[2]["chain"] is not None and request.chain is not None:
            steps.append(workflow.Step(name, body[0], body[1], None, is_complete=True))
        return all(one.name in app.tasks and accepts(app.tasks[one.name], one) for one in steps)
    return True


def _repeats(request: Any, message: Any) -> bool:
    if request.id != message.properties["correlation_id"]:
        return False
    body = message.body
    args, kwargs = (body["args"], body["kwargs"]) if isinstance(body, dict) else body[:2]
    before = [*(request.args or ()), *(request.kwargs or {}).values()]
    now = [*args, *kwargs.values()]
    same_shape = len(now) == len(before) and [*kwargs] == [*(request.kwargs or {})]
    # By identity: `==` may be slow, or raise, as it does for NumPy's arrays.
    return same_shape and all(map(operator.is_, now, before))
