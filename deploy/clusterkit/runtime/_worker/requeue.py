"""What a worker node has taken in advance goes back to its queue; also the control command ``give_back``.

Celery's ``cancel_consumer`` keeps what was prefetched, and runs it as slots get free: a node that shall stop
would first work off a backlog that others could have.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery.utils.log import get_logger
from celery.worker.control import control_command
from celery.worker.state import task_ready

from clusterkit.runtime._worker.request import unacknowledged_by_consumer

if TYPE_CHECKING:
    import logging
    from collections.abc import Container, Sequence

logger: logging.Logger = get_logger(__name__)

#: Earlier deliveries with which a message stays here: at its queue's limit it would become a dead letter.
_MOST_DELIVERIES: Final = 3


@control_command()  # type: ignore[untyped-decorator]
def give_back(state: Any) -> dict[str, int]:
    """Reject, back to its queue, each message that waits for a slot; say how many there were."""
    given = send_back(state.consumer, set(waiting(state.consumer)))
    if given:
        logger.info("%d messages that waited for a slot went back to their queues", given)
    return {"ok": given}


def may_leave(request: Any) -> bool:
    """Whether ``request`` may go back although its node does not stop."""
    return (request.message.headers.get("x-delivery-count") or 0) < _MOST_DELIVERIES


def waiting(consumer: Any) -> list[Any]:
    """Return the requests that wait for a slot of a worker's ``consumer``, whatever its pool."""
    return [
        *(request for line in _lines(consumer) for request in line),
        *(request for _, (request,), _ in _at_semaphore(consumer)),
        *consumer.guard.waiting(),
    ]


def send_back(consumer: Any, requests: Container[Any]) -> int:
    """Reject those of ``requests`` that still wait for a slot, back to their queues; return how many."""
    given = consumer.guard.withdraw(requests)
    for line in _lines(consumer):
        for request in [each for each in line if each in requests]:
            line.remove(request)
            given.append(request)
    for entry in _at_semaphore(consumer):
        if (request := entry[1][0]) in requests:
            consumer.controller.semaphore._waiting.remove(entry)  # noqa: SLF001 - no other way
            given.append(request)
    requeue(consumer, given)  # only now: a greenlet that writes lets others run
    return len(given)


def requeue(consumer: Any, requests: Sequence[Any]) -> None:
    """Requeue the messages of ``requests``, none of which has started."""
    consumer.requeues.record(requests)
    for request in requests:
        request.reject(requeue=True)
        task_ready(request)


def consumers_here(consumer: Any, queue: str) -> int:
    """Return how many of the consumers that the broker counts for ``queue`` belong to this node."""
    return int(consumer.task_consumer.consumers_of(queue, unacknowledged_by_consumer()))


def _lines(consumer: Any) -> list[Any]:
    """Return where requests wait for a greenlet, or for a process that takes batches."""
    return [keeper.waiting for keeper in (consumer.slots, consumer.batches) if keeper]


def _at_semaphore(consumer: Any) -> list[Any]:
    """Return the calls, each with one request, that wait for a process which takes no batches."""
    worker = consumer.controller
    calls = getattr(worker.semaphore, "_waiting", None) or ()
    return [call for call in calls if call[0] == worker._process_task]  # noqa: SLF001 - no other way
