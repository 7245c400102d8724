"""The settings that keep tasks from being lost, and whether an app still has them.

Sources: Celery's configuration reference and the defects of 5.7 named beside the work-arounds.
"""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime._config.queues import EXCHANGE

if TYPE_CHECKING:
    from celery import Celery

#: What protects tasks, whatever the cluster. Each line says from what.
NO_LOSS: Final[dict[str, Any]] = {
    # A task's message stays with the broker until the task has ended: a killed process loses nothing.
    "task_acks_late": True,
    # A task whose pool process died runs again (at most `delivery_limit` times, then dead letters).
    "task_reject_on_worker_lost": True,
    # A task over its hard time limit is delivered again, not forgotten; again up to the limit.
    "task_acks_on_timeout": False,
    # A task that raised has run: its error is in the result store. Tasks that want the dead-letter
    # queue for their failures set acks_on_failure=False themselves.
    "task_acks_on_failure": True,
    # After a lost connection the broker delivers running tasks again: end the first run, so that
    # the same task does not run twice at once.
    "worker_cancel_long_running_tasks_on_connection_loss": True,
    # Celery deduplicates by task id, and so skips a redelivered message whose id an earlier task used.
    # clusterkit.runtime._worker.duplicates skips a message only after a success of the same publish.
    "worker_deduplicate_successful_tasks": False,
    # A misspelt queue is an error, not a new queue that nobody reads.
    "task_create_missing_queues": False,
    "task_default_exchange": EXCHANGE,
    "task_default_exchange_type": "topic",
    # Delayed tasks (ETA, countdown, retry) wait in replicated queues too.
    "broker_native_delayed_delivery_queue_type": "quorum",
    # A worker tries for ever to come back; the default gives up after 100 tries and exits.
    "broker_connection_max_retries": None,
    "broker_connection_retry_on_startup": True,
    # celery #10290, #6760: a channel closed by the broker (consumer timeout, locked control queue)
    # would end the worker; with this it reconnects.
    "broker_channel_error_retry": True,
    # The same defect at its root (kombu #2237): after a half-open drop the worker meets its own
    # stale exclusive control queue. Durable as well, for a quorum queue (clusterkit.runtime._publish.control)
    # is nothing else. Node names must be unique: the inventory sees to that.
    "control_queue_exclusive": False,
    "control_queue_durable": True,
    # Seconds until either side notices a dead consumer connection; the default is 120.
    "broker_heartbeat": 30,
    "broker_transport_options": {
        # A publish returns when the broker has the message on disk, not when the socket took it.
        "confirm_publish": True,
        # Milliseconds unacknowledged data may wait for a peer; py-amqp's 1000 is harsh between hosts.
        "socket_settings": {socket.TCP_USER_TIMEOUT: 15_000} if hasattr(socket, "TCP_USER_TIMEOUT") else {},
    },
    # One message ahead per pool process; raised per worker node for short tasks.
    "worker_prefetch_multiplier": 1,
    # Seconds a new pool process may take to come up on a busy host; the default of 4 kills it.
    "worker_proc_alive_timeout": 30.0,
    # A result that cannot be stored now is stored later; the message is not acknowledged before.
    "result_backend_always_retry": True,
    # Nothing but JSON is read or written: no message can carry code.
    "accept_content": ["json"],
    "task_serializer": "json",
    "result_serializer": "json",
    "result_accept_content": ["json"],
    # A message nobody can read goes to the dead letters: see clusterkit.runtime._worker.consumer.
    "worker_consumer": "clusterkit.runtime._worker.consumer:Consumer",
}


def weakened(app: Celery) -> dict[str, tuple[Any, Any]]:
    """Return the settings of ``NO_LOSS`` that ``app`` no longer has: name -> (has, should have)."""
    transport_options = "broker_transport_options"
    changed = {
        name: (app.conf.get(name), value)
        for name, value in NO_LOSS.items()
        if name != transport_options and app.conf.get(name) != value
    }
    if not app.conf.get(transport_options, {}).get("confirm_publish"):
        changed[f"{transport_options}.confirm_publish"] = (False, True)
    return changed
