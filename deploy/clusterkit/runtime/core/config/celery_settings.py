"""What a cluster does with each Celery setting of an app: the app's value, unless it breaks a guarantee.

A setting is *kept*, *mapped* to the default of an inventory key, or *overridden*. `make reference` generates
docs/reference/celery-settings.md from this module.
"""

# ruff: noqa: FBT003, PLR2004 - a table of values
from __future__ import annotations

import socket
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract import schedule_keys
from clusterkit.runtime.contract.queues import EXCHANGE
from clusterkit.runtime.core.config.app_choices import KEPT

if TYPE_CHECKING:
    from collections.abc import Callable

    from celery import Celery


@dataclass(frozen=True)
class Override:
    """A value that `protect` assigns. ``keeps`` returns whether the app's own value is as good."""

    value: Any
    reason: str
    keeps: Callable[[Any], Any] = lambda _: False


#: Milliseconds for which a broker may leave data unread. py-amqp's default of 1000 drops a busy broker.
SOCKET_SETTINGS: Final = {socket.TCP_USER_TIMEOUT: 15_000} if hasattr(socket, "TCP_USER_TIMEOUT") else {}

#: Overrides that prevent task loss. Sources: Celery's documentation and the issues cited.
_NO_LOSS: Final = {
    "task_acks_late": Override(True, "a task stays in the broker until it has run"),
    "task_reject_on_worker_lost": Override(True, "a task whose process died is requeued"),
    **dict.fromkeys(
        ("task_acks_on_failure", "task_acks_on_failure_or_timeout"),
        Override(True, "failed tasks have their own queue; set acks_on_failure=False on a task to reject it"),
    ),
    "worker_cancel_long_running_tasks_on_connection_loss": Override(
        True, "the broker redelivers running tasks after a lost connection, so two runs would overlap"
    ),
    "worker_deduplicate_successful_tasks": Override(
        False, "Celery also skips a new task that reuses an id; clusterkit skips only true duplicates"
    ),
    "task_create_missing_queues": Override(False, "a misspelled name would be a queue without consumers"),
    "task_default_exchange": Override(EXCHANGE, "the app's exchanges and bindings are resolved to queues"),
    "task_default_exchange_type": Override("topic", "delayed delivery does not support direct exchanges"),
    "broker_native_delayed_delivery_queue_type": Override("quorum", "delayed tasks are replicated too"),
    "broker_connection_max_retries": Override(None, "workers reconnect forever"),
    **dict.fromkeys(
        # Celery otherwise exits after a consumer timeout or for a locked queue (celery #10290, #6760).
        ("broker_connection_retry", "broker_connection_retry_on_startup", "broker_channel_error_retry"),
        Override(True, "workers reconnect instead of exiting"),
    ),
    # kombu #2237. The inventory keeps node names unique.
    "control_queue_exclusive": Override(False, "a half-open connection would lock a worker out of its queue"),
    "control_queue_durable": Override(True, "control queues are quorum queues"),
    "broker_heartbeat": Override(30, "detects a dead peer; a worker node uses half its `watchdog_timeout`"),
    "broker_transport_options": Override(
        {"confirm_publish": True, "socket_settings": SOCKET_SETTINGS},
        "a publish returns only when RabbitMQ has the message on disk",
    ),
    "worker_proc_alive_timeout": Override(
        30.0,
        "a busy host starts a process slowly; a higher value is kept, and a slow start raises it",
        lambda own: (own or 0) > 30,
    ),
    "result_backend_always_retry": Override(True, "a task is acknowledged only after its result is stored"),
    "worker_consumer": Override(
        "clusterkit.runtime.worker.consumer:Consumer", "it dead-letters, requeues and drains tasks"
    ),
}
#: Overrides for operating the cluster.
_OPERATION: Final = {
    "event_serializer": Override("json", "Flower accepts nothing else"),
    "event_exchange": Override("celeryev", "Flower and the broker's permissions use this name"),
    "control_exchange": Override("celery", "commands and the broker's permissions use this name"),
    "worker_enable_remote_control": Override(True, "status, releases and revokes use control commands"),
    "worker_detect_quorum_queues": Override(True, "prefetch and delayed tasks depend on it"),
    "worker_direct": Override(False, "a node's own queue would strand its tasks at the next release"),
    "worker_disable_prefetch": Override(False, "it works only with Redis; use prefetch_multiplier: 1"),
    "worker_pool_putlocks": Override(True, "a task must wait in the main process, which can requeue it"),
    "worker_pool_start_method": Override("fork", "pool processes inherit clusterkit's error handling"),
    "worker_state_db": Override(None, "revokes are in the result store; two releases cannot share the file"),
    "beat_scheduler": Override(
        "clusterkit.runtime.scheduler.scheduler:scheduler_of",
        "a standby must be able to take over; to keep yours, set `beat_scheduler: app` in the inventory",
    ),
    "beat_max_loop_interval": Override(
        5, "the scheduler must renew its lock; a lower value is kept", lambda own: 0 < (own or 0) < 5
    ),
    "beat_enable_remote_control": Override(False, "the scheduler's broker user has no control queue"),
    "redbeat_key_prefix": Override(schedule_keys.PREFIX, "status, backups and permissions use this prefix"),
    "redbeat_lock_key": Override(schedule_keys.LOCK, "only one scheduler may be active"),
    "redbeat_lock_timeout": Override(30, "a standby scheduler takes over within 35 s"),
}
OVERRIDES: Final = _NO_LOSS | _OPERATION

#: The values that `protect` assigns. Those of mapped settings apply until the inventory's value does.
NO_LOSS: Final[dict[str, Any]] = {name: setting.value for name, setting in _NO_LOSS.items()} | {
    "worker_prefetch_multiplier": 1,
    "accept_content": ["json"],
    "task_serializer": "json",
    "result_serializer": "json",
    "result_accept_content": ["json"],
}
OPERATION: Final[dict[str, Any]] = {name: setting.value for name, setting in _OPERATION.items()} | {
    "worker_send_task_events": True,
    "worker_pool": "prefork",  # Celery prefers this setting to `--pool prefork`
}

_STORE: Final = "to keep your result backend, set `result_backend: app` in the inventory"
#: Overrides whose value depends on the cluster, or that it ignores: names -> (what applies, reason).
_REPLACED: Final = {
    "broker_url broker_read_url broker_write_url broker_transport broker_host broker_port broker_user"
    " broker_password broker_vhost broker_login_method broker_use_ssl broker_failover_strategy": (
        "the cluster's brokers",
        "tasks are kept in its quorum queues",
    ),
    "result_backend redis_backend_use_ssl redis_db redis_host redis_port redis_username redis_password"
    " redis_max_connections redis_socket_timeout redis_socket_connect_timeout redis_retry_on_timeout"
    " redis_socket_keepalive result_backend_transport_options": ("the cluster's result store", _STORE),
    "redbeat_redis_url redbeat_redis_options": ("the cluster's result store", "it has the schedulers' lock"),
    "task_always_eager": ("False", "tasks would run in the caller, outside the broker"),
    "task_queues task_default_queue_type task_create_missing_queue_type"
    " task_create_missing_queue_exchange_type": (
        "quorum queues",
        "only they are replicated; names and bindings apply, queue arguments and Broadcast do not",
    ),
    "task_queue_max_priority": ("the broker's priorities", "quorum queues have a fixed number of them"),
    "task_publish_retry_policy": (
        "retries for 15 s, or forever in a service",
        "a broker failover takes time",
    ),
    "result_backend_max_retries result_backend_base_sleep_between_retries_ms"
    " result_backend_max_sleep_between_retries_ms": (
        "a producer retries for 30 s, or 90 s if the store has replicas; a service retries forever",
        _STORE,
    ),
    "task_send_sent_event": (
        "False",
        "clusterkit sends `task-sent` itself, in batches; a producer's events go only to the task history",
    ),
    "event_queue_durable event_queue_exclusive event_queue_expires event_queue_prefix event_queue_ttl": (
        "Celery's default in Flower",
        "Flower does not load the app",
    ),
    "control_queue_expires": ("a day for a node's queue", "the queue must outlast a broker's outage"),
    "worker_pool_restarts": ("False", "nodes refuse pool_restart; use clusterkit cluster restart"),
    "beat_sync_every": ("1", "a standby scheduler would repeat tasks"),
}
REPLACED: Final = {name: how for names, how in _REPLACED.items() for name in names.split()}
#: With `result_backend: app`, these are kept.
OF_BACKEND: Final = {"result_expires", *(name for name, (_, why) in REPLACED.items() if why == _STORE)}

_WHOLE: Final = "it must be a positive number"
_JSON: Final = "a message could carry code; the inventory's `serializers` allows more than JSON"
#: Setting -> (the inventory key, why a value of the app may not become that key's default).
MAPPED: Final = {
    "task_time_limit": ("time_limit", _WHOLE),
    "task_soft_time_limit": ("soft_time_limit", _WHOLE),
    "worker_prefetch_multiplier": (
        "prefetch_multiplier",
        "the broker's consumer timeout needs a limit, and celery-batches needs at least flush_every",
    ),
    "worker_max_tasks_per_child": ("max_tasks_per_child", _WHOLE),
    "worker_max_memory_per_child": ("max_memory_per_child", _WHOLE),
    "worker_concurrency": ("concurrency", _WHOLE),
    "worker_pool": ("pool", "only prefork, threads and solo work as a setting; set the node's `pool`"),
    "worker_send_task_events": ("task_events", "it must be True or False"),
    "result_expires": ("result_expires", "results must expire, because a full store stops every queue"),
    "task_default_queue": ("default_queue", "the inventory's `queues` or `default_queue` has precedence"),
    **dict.fromkeys(
        ("accept_content", "result_accept_content", "task_serializer", "result_serializer"),
        ("serializers", _JSON),
    ),
}


def weakened(app: Celery) -> dict[str, tuple[Any, Any]]:
    """Return the settings that ``app`` changed from the values that clusterkit sets to avoid losing tasks.

    The result maps each setting's name to (the app's value, the safe value).
    """
    transport_options = "broker_transport_options"
    safe = NO_LOSS | ({"task_always_eager": False} if app.conf.get("clusterkit_cluster_file") else {})
    exempt = {transport_options, "worker_prefetch_multiplier", *app.conf.get(KEPT, ())}
    changed = {
        name: (app.conf.get(name), value)
        for name, value in safe.items()
        if name not in exempt and app.conf.get(name) != value
    }
    if not app.conf.get(transport_options, {}).get("confirm_publish"):
        changed[f"{transport_options}.confirm_publish"] = (False, True)
    return changed
