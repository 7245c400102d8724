"""Requeues prefetched messages, and implements the control command that does so.

After Celery's ``cancel_consumer`` a worker still runs everything that it has prefetched, although other
workers could take those tasks.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Any, Final, Protocol

from celery.utils.log import get_logger
from celery.worker.control import control_command
from celery.worker.state import reserved_requests, task_ready

from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.compat.worker.consumer import slot_waiters
from clusterkit.runtime.contract.replies import REQUEUE_COMMAND, Requeued
from clusterkit.runtime.worker.protocols import Boundary, ControlState, PoolOwner, Prefetching

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Sequence

    from clusterkit.runtime.worker.invocation import Invocation
    from clusterkit.runtime.worker.receive.redelivery import RequeueLog

logger = get_logger(__name__)

#: A message redelivered this often is not requeued voluntarily: it could reach its queue's delivery limit.
_MAX_DELIVERIES: Final = 3


class Backlog(Prefetching, PoolOwner, Protocol):
    """The attributes that a worker's consumer must have for this module to requeue its prefetched tasks."""

    waiting: deque[Invocation]
    requeue_log: RequeueLog

    @property
    def boundary(self) -> Boundary:
        """The component that passes tasks to the pool."""

    def parse_waiting(self) -> None:
        """Build a Celery ``Request`` for each prefetched message that is not parsed yet."""


@control_command(name=REQUEUE_COMMAND)  # type: ignore[untyped-decorator]
def requeue_prefetched(state: ControlState[Backlog]) -> Requeued:
    """Requeue all prefetched messages whose tasks have not started, and return their number."""
    count = requeue_waiting(state.consumer, set(waiting(state.consumer)))
    if count:
        logger.info("requeued %d messages that were waiting for a slot", count)
    return {"ok": count}


def may_requeue(request: Any) -> bool:
    """Return whether ``request`` can be requeued without coming close to RabbitMQ's delivery limit."""
    return (request.message.headers.get("x-delivery-count") or 0) < _MAX_DELIVERIES


def waiting(consumer: Backlog) -> list[Any]:
    """Return the prefetched requests that are waiting for a free process, thread or greenlet.

    A message that has just arrived may have no request until ``consumer.parse_waiting`` is called.
    """
    parsed = (invocation.request for invocation in consumer.waiting if not invocation.delivery)
    unbatched = (request for _, (request,), _ in _unbatched_calls(consumer))
    return [*parsed, *unbatched, *consumer.boundary.waiting()]


def requeue_waiting(consumer: Backlog, requests: Container[Any]) -> int:
    """Requeue those ``requests`` that are still waiting to start, and return how many were requeued."""
    removed = withdraw_waiting(consumer, requests)
    requeue(consumer, removed)  # last, because writing to the broker lets other greenlets run
    return len(removed)


def withdraw_waiting(consumer: Backlog, requests: Container[Any]) -> list[Any]:
    """Remove the unstarted ``requests`` from the worker's in-memory queues, and return those removed."""
    removed = consumer.boundary.withdraw(requests)
    for invocation in [each for each in consumer.waiting if each.request in requests]:
        consumer.waiting.remove(invocation)
        removed.append(invocation.request)
    for call in _unbatched_calls(consumer):
        if (request := call[1][0]) in requests:
            slot_waiters(consumer.controller.semaphore).remove(call)
            removed.append(request)
    return removed


def requeue(consumer: Backlog, requests: Sequence[Any]) -> None:
    """Requeue the messages of ``requests``, none of which has started."""
    consumer.requeue_log.record(requests)
    for request in requests:
        request.reject(requeue=True)
        task_ready(request)


def unacknowledged_by_tag(consumer: Prefetching, excluding: Collection[Any] = ()) -> Counter[str]:
    """Return the number of this worker's unacknowledged requests for each consumer tag."""
    requests = snapshot(reserved_requests).difference(excluding)
    tags = Counter(request.message.delivery_info.get("consumer_tag") for request in requests)
    return tags + Counter(delivery.consumer_tag for delivery in consumer.unparsed())


def own_consumers(consumer: Backlog, queue: str) -> int:
    """Return how many of the consumers that the broker reports for ``queue`` belong to this worker."""
    return consumer.task_consumer.consumers_of(queue, unacknowledged_by_tag(consumer))


def _unbatched_calls(consumer: Backlog) -> list[Any]:
    calls = slot_waiters(consumer.controller.semaphore)
    return [call for call in calls if call[0] == consumer.boundary.process]
