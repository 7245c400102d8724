"""Defers a message that this node's code cannot run, because a node of another release may be able to.

The message returns to its queue through the delay queues, until its delays add up to the inventory's
`unknown_task_timeout`. Then it fails as on stock Celery. A message from the node's own release fails at once.

A node defers only what would certainly go wrong, because a mistake would delay every call of a working task.
Decorators and signal receivers can change a task's arguments, so only the call shows whether they fit. A
workflow is checked before its task runs, because Celery checks and routes the next step with the local code.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import time
import traceback
from typing import TYPE_CHECKING, Any, Final

from celery.utils.log import get_logger
from celery.worker.state import task_ready

from clusterkit.runtime._compat.delays import delayed_key
from clusterkit.runtime._compat.ignored_results import Handover
from clusterkit.runtime._compat.internals import argument_check
from clusterkit.runtime._publish import sender, workflow
from clusterkit.runtime._store import history
from clusterkit.runtime._worker.settle import failed_tasks
from clusterkit.runtime.contract.counters import counters
from clusterkit.runtime.contract.headers import DEFERRED, REDELIVERED, RELEASE, TURN, Headers, extended
from clusterkit.runtime.contract.queues import DELAY_EXCHANGE, named

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

logger = get_logger(__name__)

#: A delay is this share of the earlier delays, up to `_LONGEST_DELAY` seconds. The first delays are short,
#: because in a rollout the next delivery may already reach a new node.
_GROWTH, _LONGEST_DELAY = 0.25, 30
UNKNOWN: Final = "this node does not have the task"


class Mismatch(Handover):
    """The outcome of a task whose function did not take the arguments, and therefore has not run."""


def seconds_left(app: Any, headers: Mapping[str, Any]) -> float:
    """Return for how many more seconds a message with ``headers`` may be deferred; 0 if it may not."""
    cluster, release = app.conf.get("clusterkit_cluster_file"), headers.get(RELEASE)
    if not cluster or (release and release == sender.own_release(app)):
        return 0
    return float(max(cluster.unknown_task_timeout - (headers.get(DEFERRED) or 0), 0))


def check_arguments(task: Any, body: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``body``, the function of ``task``, if ``autoretry_for`` would hide an unfit call's error."""
    check = argument_check(task)
    if not (check and getattr(task, "autoretry_for", None)):
        return body

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            check(*args, **kwargs)
        except TypeError as error:
            _raise_mismatch(task, error)
        return body(*args, **kwargs)

    return call


def raise_if_unbound(task: Any, error: TypeError, args: Any, kwargs: Any) -> None:
    """Raise `Mismatch` if ``error`` means that ``task`` does not take the arguments, and may be deferred."""
    code = getattr(inspect.unwrap(task.run), "__code__", None)
    if code is None or any(frame.f_code is code for frame, _ in traceback.walk_tb(error.__traceback__)):
        return  # the task's own code has run
    if not sender.accepts(task, workflow.Step(task.name, args, kwargs, None, is_complete=True)):
        _raise_mismatch(task, error)


def _raise_mismatch(task: Any, error: TypeError) -> None:
    if not task.request.is_eager and seconds_left(task.app, task.request.headers or {}):
        raise Mismatch(str(error)) from None


def obstacles(app: Any, name: str, message: Any) -> Iterator[tuple[workflow.Step, str]]:
    """Yield each later step of ``message``, a call of task ``name``, that ``app`` lacks or would refuse."""
    if not seconds_left(app, message.headers):
        return
    body = message.payload
    args, kwargs, links = (body.get("args"), body.get("kwargs"), body) if isinstance(body, dict) else body
    with contextlib.suppress(Exception):  # a malformed signature fails when it is sent, not here
        for step in workflow.steps(name, args or (), kwargs or {}, links or {}):
            if step.name not in app.tasks:
                yield step, f"this node does not have {step.name}, a later step"
            elif problem := _refusal(app.tasks[step.name], step):
                yield step, f"in a later step, {problem}"


def workflow_problem(app: Any, name: str, message: Any) -> str:
    """Return why this node could not continue the workflow of ``message``, or ""."""
    queue = named(message.delivery_info)
    found = (why for step, why in obstacles(app, name, message) if not _is_for_other_nodes(app, step, queue))
    return next(found, "")


def _refusal(task: Any, step: workflow.Step) -> str:
    """Return the error that Celery's check in ``apply_async`` would raise for ``step``, or ""."""
    if check := argument_check(task):
        try:
            check(*step.args, **step.kwargs)
        except TypeError as error:
            return str(error) if step.is_complete or not sender.accepts(task, step) else ""
    return ""


def _is_for_other_nodes(app: Any, step: workflow.Step, queue: str | None) -> bool:
    """Return whether ``step`` is sent by name to another queue, whose nodes may always have other tasks."""
    if step.name in app.tasks or step.options is None:
        return False
    with contextlib.suppress(Exception):  # the app's router may raise anything
        route = functools.partial(app.amqp.router.lookup_route, step.name, step.args, step.kwargs)
        return (named(step.options) or named(route(dict(step.options)) or {}) or queue) != queue
    return False


def defer(request: Any, reason: str) -> bool:
    """Republish the message of ``request`` with a delay and return True, unless it may not be deferred."""
    message = request.message
    seconds = seconds_left(request.app, message.headers)
    if not seconds:
        return False
    task_ready(request)
    if request.acknowledged and request.task.acks_late and not request.is_orphan:
        return True  # terminated, or its message was requeued
    waited, reason = message.headers.get(DEFERRED) or 0, reason[: history.LONGEST]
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
    request.record_history(history.DEFERRED, reason)
    route = DELAY_EXCHANGE, delayed_key(seconds, message.delivery_info["routing_key"])
    is_held, request.acknowledged = not request.acknowledged, True
    keeper = failed_tasks.keeper(request.app, request.hostname)
    keeper.resend(request, headers, route, is_held=is_held, is_deferred=True)
    return True
