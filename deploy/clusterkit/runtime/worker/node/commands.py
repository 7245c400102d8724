"""Fixes or refuses the Celery control commands that would report success without working.

In Celery 5.7, ``add_consumer`` with an unknown queue makes the worker reconnect forever, and ``time_limit``
changes nothing. ``pool_grow`` and ``pool_shrink`` have no lasting effect, because clusterkit keeps the pool
at the size that was deployed.

Also adds the commands with which a rollout compares a new release with the old one, and withdraws it.
"""

from __future__ import annotations

import heapq
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any, Final, Protocol

from celery.utils.log import get_logger
from celery.worker.control import control_command, inspect_command
from celery.worker.state import active_requests, reserved_requests

from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.contract import calls
from clusterkit.runtime.contract.counters import LATEST_RUNS
from clusterkit.runtime.contract.replies import (
    CALLS_COMMAND,
    HURRY_COMMAND,
    OUTCOMES_COMMAND,
    HeldCalls,
    Outcomes,
)
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.core.config.profiles import ENFORCING_POOLS
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.util.suggest import did_you_mean
from clusterkit.runtime.util.watchdog import STOP_VARIABLE
from clusterkit.runtime.worker.node.workload import slot_usage
from clusterkit.runtime.worker.protocols import Connected, ControlState, PoolOwner

logger = get_logger(__name__)

Reply = dict[str, str]

_SIZE: Final = "change the node's concurrency with clusterkit worker scale, or in the inventory"
#: Unsupported commands, and the clusterkit command to use instead. The caller may not have the Makefile.
REFUSED: Final = {
    "pool_grow": _SIZE,
    "pool_shrink": _SIZE,
    "autoscale": _SIZE,
    "pool_restart": "restart the node with clusterkit cluster restart, which loses no task",
    "shutdown": "the node would be restarted; use clusterkit host drain or clusterkit cluster down",
}
#: The stop timeout in seconds after `HURRY_COMMAND`.
_SHORT_STOP: Final = 10.0


class _Consumer(Connected, PoolOwner, Protocol):
    add_task_queue: Callable[[str], None]
    cancel_task_queue: Callable[[str], None]
    update_strategies: Callable[[], None]


@control_command(  # type: ignore[untyped-decorator]
    args=[("queue", str), ("exchange", str), ("exchange_type", str), ("routing_key", str)],
    signature="<queue>",
)
def add_consumer(state: ControlState[_Consumer], queue: str, exchange: str | None = None, **_: Any) -> Reply:
    """Start consuming from another of the cluster's queues, until the worker restarts."""
    queues = state.app.amqp.queues
    if unknown := _unknown("queue", queue, queues):
        return unknown
    cluster = state.app.conf.get("clusterkit_cluster_file")
    if cluster and cluster.own_queues and queue not in cluster.own_queues:
        return _refused(f"an external node may consume only its own queues: {', '.join(cluster.own_queues)}")
    if exchange and exchange != queues[queue].exchange.name:
        return _refused(f"queue {queue!r} is bound only to the exchange {queues[queue].exchange.name!r}")
    if queue in getattr(state.consumer.task_consumer, "suspended", ()):  # not in degraded mode
        return _refused(f"queue {queue!r} is paused; resume it with clusterkit queue resume")
    state.consumer.call_soon(state.consumer.add_task_queue, queue)
    return {"ok": f"add consumer {queue}"}


@control_command(args=[("queue", str)], signature="<queue>")  # type: ignore[untyped-decorator]
def cancel_consumer(state: ControlState[_Consumer], queue: str, **_: Any) -> Reply:
    """Stop consuming from a queue, until the worker restarts."""
    if unknown := _unknown("queue", queue, state.app.amqp.queues):
        return unknown
    state.consumer.call_soon(state.consumer.cancel_task_queue, queue)
    return {"ok": f"no longer consuming from {queue}"}


@control_command(  # type: ignore[untyped-decorator]
    args=[("task_name", str), ("soft", float), ("hard", float)],
    signature="<task_name> <soft_secs> [hard_secs]",
)
def time_limit(
    state: ControlState[_Consumer],
    task_name: str,
    hard: float | None = None,
    soft: float | None = None,
    **_: Any,
) -> Reply:
    """Set a task's time limits in seconds, until the worker restarts. None means the worker's default."""
    if unknown := _unknown("task", task_name, state.app.tasks):
        return unknown
    for kind, limit, key in (("hard", hard, "time_limit"), ("soft", soft, "soft_time_limit")):
        if limit is None:
            continue
        if isinstance(limit, bool) or not isinstance(limit, int | float) or limit <= 0:
            return _refused(f"a {kind} time limit must be a number of seconds above 0, not {limit!r}")
        is_async = hasattr(state.app.tasks[task_name].Request, "default_limits")
        if _pool(state) not in ENFORCING_POOLS[key] and not is_async:
            return _refused(f"the pool {_pool(state)} does not support {kind} time limits")
    task = state.app.tasks[task_name]
    task.time_limit, task.soft_time_limit = hard, soft  # type: ignore[assignment, unused-ignore]
    state.consumer.update_strategies()  # the strategies cache the limits
    logger.info("new time limits of task %s: soft %s, hard %s", task_name, soft, hard)
    return {"ok": "time limits set successfully"}


@inspect_command(name=OUTCOMES_COMMAND, visible=False)  # type: ignore[untyped-decorator]
def task_outcomes(
    state: ControlState[_Consumer], task: str = "", outcome: str = "", compared: Sequence[str] = (), **_: Any
) -> Outcomes:
    """Return the node's runs by task name, and an example of one task's outcome."""
    if versions.DEGRADED:
        return {"error": "outcomes are not counted in degraded mode"}
    consumer, now = state.consumer, time.time()
    is_compared = consumer.hostname in compared
    ages: dict[str, list[float]] = defaultdict(list)
    for request in snapshot(active_requests) if is_compared else ():
        if request.time_start:
            ages[request.type].append(now - request.time_start)
    return {
        **counters.outcomes(but=PROBE, with_latest=is_compared),
        "pid": os.getpid(),
        "processes": slot_usage(consumer)[0] if consumer.pool.uses_semaphore else 1,
        "running": {name: heapq.nlargest(LATEST_RUNS, found) for name, found in ages.items()},
        "example": counters.examples.get((task, outcome), ""),
    }


@inspect_command(name=CALLS_COMMAND, visible=False)  # type: ignore[untyped-decorator]
def held_calls(_state: object, **_: Any) -> HeldCalls:
    """Return the calls in this node that another release may have to run. A running task finishes here."""
    # Imported here, because that module extends private classes, which an untested Celery may lack.
    from clusterkit.runtime.compat.worker.request import decoded_body  # noqa: PLC0415

    running, counts = snapshot(active_requests), Counter[calls.Call]()
    for request in snapshot(reserved_requests) | running:
        counts.update(islice(calls.of_message(request.name, decoded_body(request)), request in running, None))
    return {"calls": list(counts.items())}


@control_command(name=HURRY_COMMAND, visible=False)  # type: ignore[untyped-decorator]
def shorten_stop_timeout(state: ControlState[_Consumer], **_: Any) -> Reply:
    """Make the next warm shutdown requeue the running tasks after a few seconds (`drain`)."""
    if early := [name for name, task in state.app.tasks.items() if not task.acks_late]:
        return _refused(f"the stop timeout stays, because task {early[0]} is acknowledged before it runs")
    os.environ[STOP_VARIABLE] = str(min(float(os.environ.get(STOP_VARIABLE) or _SHORT_STOP), _SHORT_STOP))
    return {"ok": "the stop timeout is shortened"}


def _refuse_always(name: str, advice: str) -> None:
    def refuse(state: ControlState[_Consumer], **_: Any) -> Reply:  # noqa: ARG001 - Celery's signature
        return _refused(f"{name} is not supported on this cluster: {advice}")

    control_command(name=name, help=f"Refused: {advice}.")(refuse)


for _name, _advice in REFUSED.items():
    _refuse_always(_name, _advice)


def _unknown(what: str, name: Any, known: Iterable[str]) -> Reply | None:
    known = sorted(known)
    if name in known:
        return None
    return _refused(f"there is no {what} {name!r}. {did_you_mean(str(name), known, otherwise='There are')}")


def _refused(why: str) -> Reply:
    logger.warning("control command refused: %s", why)
    return {"error": why}


def _pool(state: ControlState[_Consumer]) -> str:
    return type(state.consumer.pool).__module__.rpartition(".")[2]
