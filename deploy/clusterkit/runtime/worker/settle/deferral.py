"""Defers a message whose sender has a task or a parameter that this node lacks.

The node compares the message's `parameters.HEADER` with its own tasks on arrival, before any of their code
runs. It checks the whole workflow, because Celery checks and routes the next step with the local code. The
message returns to its queue through the delay queues, until its delays add up to `unknown_task_timeout`.

The message is then dead-lettered, not run: an old task may swallow `dry_run=True` in `**kwargs`. A
`TypeError` is no evidence of another release, because it comes after decorators have run, and any mistake
raises it. A queue for each release would strand messages after a rollback.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
from collections.abc import Mapping
from typing import Any

from celery.utils.log import get_logger

from clusterkit.runtime.compat.amqp.delays import delayed_key
from clusterkit.runtime.contract import parameters, workflow
from clusterkit.runtime.contract.attempts import LONGEST_NAME
from clusterkit.runtime.contract.headers import DEFERRED, REDELIVERED, RELEASE, TURN, Headers, extended
from clusterkit.runtime.contract.queues import DELAY_EXCHANGE, named
from clusterkit.runtime.core.config import call_binding
from clusterkit.runtime.core.config.call_binding import Parameters
from clusterkit.runtime.core.publish import sender
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.worker.settle import failed_tasks

logger = get_logger(__name__)

#: A delay is this share of the earlier delays, up to `_LONGEST_DELAY` seconds. The first delays are short,
#: because in a rollout the next delivery may already reach a new node.
_GROWTH, _LONGEST_DELAY = 0.25, 30


class IncompatibleCallError(Exception):
    """The reason of a dead letter that was deferred until its timeout or expiry. Its task has not run."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"{reason}. If the worker's code is right, give the sender's task the same name and parameters."
            " To run this call as it is, use clusterkit failed retry --dead --force"
        )


def seconds_left(app: Any, headers: Mapping[str, Any]) -> float:
    """Return for how many more seconds a message with ``headers`` may be deferred; 0 if it may not."""
    return float(max(app.conf.clusterkit_cluster_file.unknown_task_timeout - (headers.get(DEFERRED) or 0), 0))


def obstacle(app: Any, name: str, message: Any) -> str:
    """Return why only another release can run ``message``, a call of task ``name``; or else ""."""
    cluster, tasks, headers = app.conf.get("clusterkit_cluster_file"), app.tasks, message.headers
    if not (name and cluster and cluster.unknown_task_timeout):
        return ""
    sent = parameters.from_header(headers.get(parameters.HEADER))
    changed = {task for task in sent if task not in tasks or parameters.of_task(tasks[task])[0] != sent[task]}
    if changed and headers.get(RELEASE) == sender.own_release(app):
        changed.clear()  # the sender has imported a module that no node of this release imports at its start
    by_name = cluster.defer_calls_by_name and seconds_left(app, headers)
    for step in workflow.steps(name, message.payload) if changed or by_name else ():
        if not (step.name in changed or (by_name and step.name not in sent)):
            continue
        if step.name in tasks:
            if problems := _problems(step, tasks[step.name], sent.get(step.name)):
                return f"on this node, {step.name} {', '.join(problem.text for problem in problems)}"
        elif not _is_for_other_nodes(app, step, named(message.delivery_info)):
            return f"this node does not have {step.name}"
    return ""


def _problems(step: workflow.Step, task: Any, sent: str | None) -> list[call_binding.Problem]:
    """Return why ``task`` cannot take ``step``. ``sent`` has the parameters in the sender's code, if any."""
    text, is_wrapped = parameters.of_task(task)
    own, counts = Parameters.parse(text), [len(step.args) + added for added in step.added]
    if sent is None:
        return [] if is_wrapped else min((own.problems(count, step.kwargs) for count in counts), key=len)
    senders = Parameters.parse(sent)
    if (senders.more_positional or senders.more_keywords) and not (senders.positional or senders.keywords):
        return []  # a stub, or a decorator that hides the parameters
    counts = [count for count in counts if not senders.problems(count, step.kwargs)] or counts
    return max((senders.differences(own, count, step.kwargs) for count in counts), key=len)


def _is_for_other_nodes(app: Any, step: workflow.Step, queue: str | None) -> bool:
    """Return whether ``step`` is sent by name to another queue, whose nodes may always have other tasks."""
    if step.options is None:
        return False
    with contextlib.suppress(Exception):  # the app's router may raise anything
        route = functools.partial(app.amqp.router.lookup_route, step.name, step.args, step.kwargs)
        return (named(step.options) or named(route(dict(step.options)) or {}) or queue) != queue
    return False


def defer(request: Any, reason: str) -> None:
    """Republish the message of ``request``, which has just arrived, with a delay."""
    message = request.message
    seconds = seconds_left(request.app, message.headers)
    waited, reason = message.headers.get(DEFERRED) or 0, reason[:LONGEST_NAME]
    if not waited:
        logger.warning(
            "Task %s[%s] is deferred for up to %d s: %s", request.name, request.id, seconds, reason
        )
    if request.expires:  # return in time to report the expiry
        seconds = min(seconds, request.expires.timestamp() - time.time() + 1)
    seconds = max(math.ceil(min(seconds, waited * _GROWTH, _LONGEST_DELAY)), 1)
    own: Headers = {DEFERRED: waited + seconds}
    if request.delivery_info.get("redelivered"):  # or a task that has already succeeded would run again
        own[REDELIVERED] = True
    headers = extended(message.headers, own)
    headers.pop(TURN, None)
    counters.incompatible(request.type, reason)
    counters.returns(named(message.delivery_info) or "", seconds)
    request.send_event("task-received")
    request.send_event("task-rejected", requeue=True, due=time.time() + seconds, detail=f"Deferred: {reason}")
    route = DELAY_EXCHANGE, delayed_key(seconds, message.delivery_info["routing_key"])
    request.acknowledged = True
    failed_tasks.keeper(request.app, request.hostname).resend(request, headers, route)
