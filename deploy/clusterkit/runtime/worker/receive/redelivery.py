"""Keep a task's ``redelivered`` flag false if the task has never started before.

RabbitMQ sets the flag on every requeued message, including a prefetched message that a busy worker requeued
without running it. Task code would then mistake its first run for a rerun.

A worker therefore writes a note to the result store whenever it requeues an unstarted task. The worker that
finally runs the task clears the flag if there is a note for every earlier delivery. If a note is missing, for
example because the store was down, the flag stays set.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from celery import Celery
from celery.utils.log import get_logger
from kombu import Message
from redis.exceptions import RedisError

from clusterkit.runtime.compat.results import publish_ids
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.contract.store_keys import REQUEUED
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.backoff import Backoff
from clusterkit.runtime.core.store import backend
from clusterkit.runtime.core.store.connection import store_client

logger = get_logger(__name__)

#: Seconds until a record expires. A requeued message returns to the head of its queue.
_EXPIRES: Final = 86_400
#: Seconds that the main process waits for the store.
_TIMEOUT: Final = 1.0


class RequeueLog:
    """Records in the result store which prefetched messages a worker requeued without running them.

    The next worker to receive such a message can then tell that the task is running for the first time.
    """

    def __init__(self, app: Celery) -> None:
        cluster = app.conf.get("clusterkit_cluster_file")
        self._store = cluster and store_client(cluster, retry_for=0, timeout=_TIMEOUT)
        self._backoff = Backoff()

    def record(self, requests: Sequence[Any]) -> None:
        """Record that ``requests`` have not started; call before requeueing them. Store errors are logged."""
        if not (requests and self._store and self._backoff.is_over()):
            return
        try:
            with self._store.pipeline(transaction=False) as commands:
                for request in (each.request_dict for each in requests):
                    commands.rpush(_key(request), publish_ids.earlier_deliveries(request))
                    commands.expire(_key(request), _EXPIRES)
                commands.execute()
        except (RedisError, OSError) as error:
            self._backoff.start()
            logger.warning("%d requeued tasks will have `redelivered` set: %s", len(requests), error)
        else:
            self._backoff.reset()


def clear_flag_if_unstarted(app: Celery, request: Mapping[str, Any]) -> None:
    """Set the request's ``redelivered`` flag to False if no earlier delivery ever started the task."""
    earlier = publish_ids.earlier_deliveries(request)
    if not earlier or not (store := backend.store_of(app)):
        return
    try:
        with server_waits.request(), store.fail_fast_client.pipeline(transaction=False) as commands:
            commands.lrange(_key(request), 0, -1)
            commands.delete(_key(request))
            recorded, _ = commands.execute()
    except (RedisError, OSError):
        return
    if len(set(recorded)) == earlier:
        request["delivery_info"]["redelivered"] = False


def warn_of_rerun(name: str, task_id: str, request: Mapping[str, Any]) -> None:
    """Log that a task runs again, unless `clear_flag_if_unstarted` has found that it never started."""
    if request["delivery_info"]["redelivered"]:
        logger.warning(
            "Task %s[%s] runs again: an earlier run may have been interrupted, and have left its locks set",
            name,
            task_id,
        )


def has_uncounted_delivery(message: Message) -> bool:
    """Return whether RabbitMQ redelivered ``message`` without counting that towards the delivery limit.

    Since RabbitMQ 4.3, this happens after a consumer timeout, so a task that never finishes would be
    redelivered forever. The caller should reject the message with requeue, which RabbitMQ does count.
    """
    delivered, counted = (message.headers.get(name) or 0 for name in ("x-acquired-count", "x-delivery-count"))
    return bool(delivered > 2 * counted)  # each uncounted delivery is followed by one rejection


def _key(request: Mapping[str, Any]) -> str:
    return f"{REQUEUED}{request['id']}:{request.get('retries')}:{request.get(SENT)}"
