"""Binds a worker's queues for tasks with an ETA or countdown.

This is a faster replacement for Celery's `DelayedDelivery` bootstep. On every connect, Celery also declares
the 28 queues in which delayed tasks wait, once per broker URL. That takes a second with three brokers, and
several seconds if one is down. This module skips that step, because the deployment has declared those queues.
It also leaves out Celery's binding of the task exchange, which would lead tasks past the due queues.
"""

from __future__ import annotations

import contextlib

from amqp.exceptions import NotFound
from celery.utils.log import get_logger
from celery.worker.consumer import Consumer, delayed_delivery
from kombu import Connection, Queue
from kombu.common import Broadcast
from kombu.transport.native_delayed_delivery import (
    bind_queue_to_native_delayed_delivery_exchange,
    declare_native_delayed_delivery_exchanges_and_queues,
)

from clusterkit.runtime.contract.queues import DUE_EXCHANGE, EXCHANGE

logger = get_logger(__name__)

_DELAY_EXCHANGE = "celery_delayed_delivery"


class DelayedDelivery(delayed_delivery.DelayedDelivery):
    """Bootstep that binds the worker's queues for delayed tasks, in case a queue was recreated."""

    def start(self, c: Consumer) -> None:
        """Bind the worker's queues. A failure is logged, not raised."""
        cluster = c.app.conf.get("clusterkit_cluster_file")
        if cluster and cluster.own_queues:  # it can neither recreate a queue nor bind one
            return
        try:
            # A separate connection, because kombu leaves its channels open.
            with c.connection.clone() as connection:
                connection.connect()
                has_due_queues = _exists(connection, DUE_EXCHANGE)
                # Neither exists on a broker that clusterkit did not set up.
                if not (has_due_queues or _exists(connection, _DELAY_EXCHANGE)):
                    queue_type = c.app.conf.broker_native_delayed_delivery_queue_type
                    declare_native_delayed_delivery_exchanges_and_queues(connection, queue_type)
                for queue in c.app.amqp.queues.values():
                    if not isinstance(queue, Broadcast):
                        _bind(connection, queue, has_due_queues=has_due_queues)
        except Exception as error:  # noqa: BLE001 - the bindings normally exist, so the worker can serve
            logger.warning("cannot bind the queues for delayed delivery: %r", error)


def _exists(connection: Connection, exchange: str) -> bool:
    try:
        connection.channel().exchange_declare(exchange, "topic", passive=True)
    except NotFound:
        return False
    return True


def _bind(connection: Connection, queue: Queue, *, has_due_queues: bool) -> None:
    with contextlib.suppress(NotFound):  # deleted, and not one that this worker consumes
        if has_due_queues and getattr(queue.exchange, "name", None) == EXCHANGE:
            connection.channel().queue_bind(queue.name, EXCHANGE, f"#.{queue.routing_key}")
        else:
            bind_queue_to_native_delayed_delivery_exchange(connection, queue)
