"""Decides which release a task message names as its sender, in the header `RELEASE`."""

from __future__ import annotations

import operator
import os
from typing import Any

from clusterkit.runtime.contract.headers import RELEASE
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

    That is ``own``, unless the message repeats the running task's call, as most retries do.
    """
    running = app.current_task
    if running is not None and running.name == name and _repeats(running.request, message):
        return str((running.request.headers or {}).get(RELEASE) or "")
    return own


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
