"""The settings of `differentialapp`, and the evidence that each setting which clusterkit keeps took effect.

Some settings exclude each other, so the app has variants. `$VARIANT` selects one.
"""

from __future__ import annotations

from typing import Any

_HOUR = 3_600
_COMMON: dict[str, Any] = {
    "result_failure_expires": 168 * _HOUR,
    "result_chord_expires": 12 * _HOUR,
    "result_chord_join_timeout": 1.5 * _HOUR,  # a finished chord is marked for four times as long
    "worker_lost_wait": 0.5,
}
VARIANTS: dict[str, dict[str, Any]] = {
    # None of these keeps a task from the fast path.
    "usual": {
        **_COMMON,
        "task_default_queue": "default",
        "task_default_routing_key": "own.key",
        "task_routes": {"routed": {"queue": "io"}},
        "timezone": "Asia/Kolkata",
        "imports": ["colorsys"],
        "include": ["wave"],
        "beat_cron_starting_deadline": 60,
        "broker_pool_limit": 4,
        "broker_pool_acquire_timeout": 1,
        "control_queue_ttl": 600,
        "result_cache_max": 100,
        "result_extended": True,
        "task_acks_on_timeout": True,
        "task_allow_error_cb_on_chord_header": True,
        "task_annotations": {"tuned": {"max_retries": 1}},
        "task_default_priority": 6,
        "task_eager_propagates": True,
        "task_inherit_parent_priority": True,
        "task_repr_maxlevels": 1,
        "task_store_eager_result": True,
        "task_track_started": True,
        "worker_agent": "differentialapp:Agent",
        "worker_disable_rate_limits": True,
        "worker_log_format": "<%(asctime)s %(levelname)s> %(message)s",
        "worker_task_log_format": "<%(asctime)s %(task_name)s> %(message)s",
        "worker_task_log_datefmt": "day %j",
        "worker_redirect_stdouts_level": "ERROR",
    },
    "rare": {
        **_COMMON,
        "task_routes": {"*": {"queue": "cpu"}},
        "enable_utc": False,
        "result_compression": "gzip",
        "task_compression": "bzip2",
        "task_default_delivery_mode": 1,
        "task_default_rate_limit": "1/h",
        "task_ignore_result": True,
        "task_retry_on_worker_lost": True,
        "task_store_errors_even_if_ignored": True,
        "worker_enable_soft_shutdown_on_idle": True,
        "worker_hijack_root_logger": False,
        "worker_log_datefmt": "day %j",
        "worker_redirect_stdouts": False,
        "worker_soft_shutdown_timeout": 0.1,
    },
    # Only a producer. The worker of "rare" runs its tasks.
    "old": {
        **_COMMON,
        "task_routes": {"*": {"queue": "cpu"}},
        "task_protocol": 1,
        "task_send_sent_event": True,
    },
}

#: Setting -> a regular expression for a fact (`sidebyside.Facts`) that its default value would not produce.
EFFECTS = {
    "beat_cron_starting_deadline": r'runs usual\.beat ids: \["usual\.beat\.due"\]',
    "beat_schedule": r'result usual\.beat\.due status: "SUCCESS"',
    "broker_pool_acquire_timeout": r'caller usual\.exhausted 0: "OperationalError"',
    "broker_pool_limit": r'caller usual\.exhausted 0: "OperationalError"',
    "control_queue_ttl": r"result usual\.environment\.1 result\.control_queue_ttl: 600",
    "enable_utc": r'result rare\.success\.1 date_done: "TIME\+(09|10):30"',
    "imports": r"result usual\.environment\.1 result\.colorsys: true",
    "include": r"result usual\.environment\.1 result\.wave: true",
    "result_cache_max": r"caller usual\.cached 0: true",
    "result_chord_expires": r"expiry usual\.unfinished\.header\.s hours: (12|180)",
    "result_chord_join_timeout": r"expiry usual\.chords\.header\.c hours: 6",
    "result_compression": r"result rare\.success\.1 compressed: true",
    "result_extended": r"result usual\.success\.1 args: \[\[\[1\]\]\]",
    "result_failure_expires": r"expiry usual\.failure\.1 hours: 168",
    "task_allow_error_cb_on_chord_header": r'signals usual\.failed_chord\.2 pool: .*"errback KeyError"',
    "task_annotations": r"runs usual\.options\.retries count: 2",
    "task_compression": r'request rare\.success\.1 0\.compression: "application/x-bz2"',
    "task_default_delivery_mode": r"request rare\.success\.1 0\.properties\.delivery_mode: 1",
    "task_default_priority": r"request usual\.success\.1 0\.delivery_info\.priority: 6",
    "task_default_rate_limit": r'runs rare\.rate ids: \["rare\.rate\.1"\]',
    "task_default_routing_key": r"runs usual\.routes\.key count: 1",
    "task_eager_propagates": r'result usual\.eager\.1 result: "propagated"',
    "task_ignore_result": r"caller rare\.unstored 0: true",
    "task_inherit_parent_priority": r"request usual\.chains\.2 0\.delivery_info\.priority: 2",
    "task_protocol": r"request old\.success\.1 0\.protocol: 1",
    "task_repr_maxlevels": r'flower usual\.success\.1 args: "\(\[\.\.\.\],\)"',
    "task_retry_on_worker_lost": r"request rare\.crash\.1 1\.retries: 1",
    "task_routes": r'request usual\.routes\.name 0\.delivery_info\.routing_key: "io"',
    "task_store_eager_result": r'result usual\.eager\.1\.success status: "SUCCESS"',
    "task_store_errors_even_if_ignored": r'result rare\.unstored\.failure status: "FAILURE"',
    "task_track_started": r'result usual\.environment\.1 result\.state: "STARTED"',
    "timezone": r'request usual\.delays\.countdown 0\.eta: "TIME\+05:30"',
    "worker_agent": r'signals usual\.worker main: \["agent"\]',
    "worker_disable_rate_limits": r"runs usual\.rate\.2 count: 1",
    "worker_enable_soft_shutdown_on_idle": r"log rare\.worker Soft: .*Soft Shutdown",
    "worker_hijack_root_logger": r"result rare\.environment\.1 result\.handler: true",
    "worker_log_datefmt": r'log rare\.success\.1 succeeded: "\[day N: ',
    "worker_log_format": r'log usual\.success\.1 succeeded: "<N-N-N N:N:N,N INFO> ',
    "worker_redirect_stdouts": r'log rare\.environment\.1 printed: "printed by',
    "worker_redirect_stdouts_level": r'log usual\.environment\.1 printed: ".* ERROR> printed by',
    "worker_soft_shutdown_timeout": r"log rare\.worker Soft: .*Soft Shutdown",
    "worker_task_log_datefmt": r'log usual\.environment\.1 logged: "<day N ',
    "worker_task_log_format": r'log usual\.environment\.1 logged: ".* step> logged by',
}
_NO_EFFECT = {
    "beat_schedule_filename": "it only names the file of Celery's own scheduler class",
    "beat_remote_control_max_tick_age": "it needs beat_enable_remote_control, which is overridden",
    "broker_connection_timeout task_publish_retry": "it applies only while the broker is unreachable",
    "broker_heartbeat_checkrate": "Redis has no heartbeats",
    "result_chord_retry_interval": "Redis counts a chord's members, so nothing polls",
    "result_exchange result_exchange_type result_persistent": "only the backend rpc:// reads it",
    "security_cert_store security_certificate security_digest security_key security_key_password": (
        "only setup_security() reads it, and a deployment refuses such an app"
    ),
    "task_acks_on_timeout": "stock Celery reads it only with task_acks_late, which is overridden",
    "task_remote_tracebacks": "only the caller reads it, and only if tblib is installed",
    "worker_autoscaler": "it needs --autoscale, which no node has",
    "worker_enable_prefetch_count_reduction": "it applies only after a lost connection",
    "worker_eta_task_limit": "it limits the delayed tasks in a worker, and the broker holds those",
    "worker_log_color": "it applies only to a terminal",
    "worker_lost_wait worker_timer_precision": "it changes only a duration",
    "worker_timer": "Celery uses it only in pools without an event loop",
}
#: Setting -> why the workload cannot show an effect.
NO_EFFECT = {name: why for names, why in _NO_EFFECT.items() for name in names.split()}
