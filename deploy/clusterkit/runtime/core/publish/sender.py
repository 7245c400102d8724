"""Describes the sender in a task message: its release, and the parameters that the tasks have in its code."""

from __future__ import annotations

import operator
import os
from typing import Any

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.contract import parameters
from clusterkit.runtime.contract.headers import DEFERRED, FOLLOWS, RELEASE
from clusterkit.runtime.contract.node_file import UNNAMED_RELEASE
from clusterkit.runtime.core.store.predecessors import RETURNED


def own_release(app: Any) -> str:
    """Return the id of the release that this worker or scheduler runs, or "" in any other process."""
    cluster = app.conf.get("clusterkit_cluster_file")
    if not cluster or cluster.role not in {"worker", "scheduler"} or hasattr(app, "clusterkit_tool"):
        return ""
    release = os.environ.get("CLUSTERKIT_RELEASE", "")
    return "" if release == UNNAMED_RELEASE else release


def describe(app: Any, release: str, name: str, message: Any, headers: dict[str, Any]) -> None:
    """Set the sender's ``headers`` of ``message``, a call of task ``name`` from a process of ``release``.

    The message keeps the release of the running task's sender if it repeats that call, as most retries do,
    or if it passes on a step that only that sender has.
    """
    running, tasks = app.current_task, apps.registered_tasks(app)
    received = (running.request.headers or {}) if running else {}
    inherited = parameters.from_header(
        headers.pop(parameters.HEADER, None) or received.get(parameters.HEADER)
    )
    described = parameters.of_message(tasks, name, message.body, inherited)
    if described:
        headers[parameters.HEADER] = parameters.to_header(described)
    if running:
        headers.pop(DEFERRED, None)  # a retry may wait as long as a new call
        headers.pop(FOLLOWS, None)
        if running.request.get(RETURNED):
            headers[FOLLOWS] = True
        if not described.keys() <= tasks.keys() or (
            running.name == name and _repeats(running.request, message)
        ):
            release = received.get(RELEASE) or ""
    headers.pop(RELEASE, None)
    if release:
        headers[RELEASE] = release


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
