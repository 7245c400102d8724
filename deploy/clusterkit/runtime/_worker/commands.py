"""Celery's control commands that promise and do not do: here each works as told, or is refused with a reason.

Seen with Celery 5.7: ``add_consumer`` with a name that no queue has had a node reconnect for ever.
``time_limit`` said that it was done and changed nothing. The pool has the size that the deployment gave it,
whatever ``pool_grow`` and ``pool_shrink`` answered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery.utils.log import get_logger
from celery.worker.control import control_command

from clusterkit.runtime._util.suggest import did_you_mean

if TYPE_CHECKING:
    import logging
    from collections.abc import Iterable

logger: logging.Logger = get_logger(__name__)

Answer = dict[str, str]

_SIZE: Final = "make cluster-scale, or concurrency in the inventory, sets how many tasks a node runs at once"
#: What cannot be had by a control command, and what does it.
REFUSED: Final = {
    "pool_grow": _SIZE,
    "pool_shrink": _SIZE,
    "autoscale": _SIZE,
    "pool_restart": "make cluster-restart restarts worker nodes, and loses no task",
    "shutdown": "the node would be started again: make cluster-drain takes a host out of work, "
    "make cluster-down stops the cluster",
}
#: Pools, by the name of their module, that know hard limits, and soft ones.
_HARD_LIMITS: Final = {"prefork", "gevent"}
_SOFT_LIMITS: Final = {"prefork"}


@control_command(  # type: ignore[untyped-decorator]
    args=[("queue", str), ("exchange", str), ("exchange_type", str), ("routing_key", str)],
    signature="<queue>",
)
def add_consumer(state: Any, queue: str, exchange: str | None = None, **_: Any) -> Answer:
    """Take tasks from one more queue of the cluster, until the node is restarted."""
    queues = state.app.amqp.queues
    if unknown := _unknown("queue", queue, queues):
        return unknown
    if exchange and exchange != queues[queue].exchange.name:
        return _refused(f"queue {queue!r} is bound to the exchange {queues[queue].exchange.name!r} alone")
    state.consumer.call_soon(state.consumer.add_task_queue, queue)
    return _done(f"add consumer {queue}")


@control_command(args=[("queue", str)], signature="<queue>")  # type: ignore[untyped-decorator]
def cancel_consumer(state: Any, queue: str, **_: Any) -> Answer:
    """Take no more tasks from a queue, until the node is restarted."""
    if unknown := _unknown("queue", queue, state.app.amqp.queues):
        return unknown
    state.consumer.call_soon(state.consumer.cancel_task_queue, queue)
    return _done(f"no longer consuming from {queue}")


@control_command(  # type: ignore[untyped-decorator]
    args=[("task_name", str), ("soft", float), ("hard", float)],
    signature="<task_name> <soft_secs> [hard_secs]",
)
def time_limit(
    state: Any, task_name: str, hard: float | None = None, soft: float | None = None, **_: Any
) -> Answer:
    """Give a task limits of its own, in seconds, until the node is restarted; None: the node's."""
    if unknown := _unknown("task", task_name, state.app.tasks):
        return unknown
    for kind, limit, pools in (("hard", hard, _HARD_LIMITS), ("soft", soft, _SOFT_LIMITS)):
        if limit is None:
            continue
        if isinstance(limit, bool) or not isinstance(limit, int | float) or limit <= 0:
            return _refused(f"a {kind} time limit is a number of seconds above 0, not {limit!r}")
        if _pool(state) not in pools:
            return _refused(f"the pool {_pool(state)} knows no {kind} time limits")
    task = state.app.tasks[task_name]
    task.time_limit, task.soft_time_limit = hard, soft
    state.consumer.update_strategies()  # they have the limits that the task had when they were made
    logger.info("new time limits of task %s: soft %s, hard %s", task_name, soft, hard)
    return _done("time limits set successfully")


def _refuse_always(name: str, advice: str) -> None:
    def refuse(state: Any, **_: Any) -> Answer:  # noqa: ARG001 - Celery's signature
        return _refused(f"{name} is not for this cluster: {advice}")

    control_command(name=name, help=f"Refused: {advice}.")(refuse)


for _name, _advice in REFUSED.items():
    _refuse_always(_name, _advice)


def _unknown(what: str, name: Any, known: Iterable[str]) -> Answer | None:
    """Return the refusal of a ``name`` that is none of ``known``, with the one that was meant."""
    known = sorted(known)
    if name in known:
        return None
    return _refused(f"there is no {what} {name!r}. {did_you_mean(str(name), known, otherwise='There are')}")


def _done(what: str) -> Answer:
    return {"ok": what}


def _refused(why: str) -> Answer:
    logger.warning("control command refused: %s", why)
    return {"error": why}


def _pool(state: Any) -> str:
    return type(state.consumer.pool).__module__.rpartition(".")[2]
