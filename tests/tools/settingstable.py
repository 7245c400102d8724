"""Generates docs/reference/celery-settings.md: what a cluster does with each Celery setting of an app."""

from __future__ import annotations

import textwrap
from typing import Final

from clusterkit.runtime.core.config import celery_settings as rules

_PAGE = """\
# Celery settings

Your app's value of a Celery setting applies, unless it breaks a guarantee. `clusterkit check` lists each
overridden setting, with both values and the reason. The [guide](../howto/app-settings.md) explains
the effects. `make reference` generates this page from `runtime/core/config/celery_settings.py`.

## Mapped

The app's value is the default of an [inventory key](inventory.md). A value in the inventory has precedence.

| Setting | Inventory key | Why the app's value may not apply |
| --- | --- | --- |
{mapped}

## Overridden

| Setting | Value on a cluster | Reason |
| --- | --- | --- |
{overridden}

## Kept

{kept}
"""
#: The settings that a cluster leaves alone, besides those of `OTHER_BACKENDS`.
UNCHANGED: Final = """
    enable_utc timezone imports include beat_schedule beat_schedule_filename beat_cron_starting_deadline
    beat_remote_control_max_tick_age broker_connection_timeout broker_heartbeat_checkrate broker_pool_limit
    broker_pool_acquire_timeout control_queue_ttl result_cache_max result_compression result_exchange
    result_exchange_type result_chord_expires result_failure_expires result_persistent result_extended
    result_chord_retry_interval result_chord_join_timeout security_certificate security_cert_store
    security_key security_key_password security_digest task_annotations task_compression
    task_inherit_parent_priority task_default_delivery_mode task_default_routing_key task_default_rate_limit
    task_default_priority task_eager_propagates task_ignore_result task_store_eager_result task_protocol
    task_publish_retry task_retry_on_worker_lost task_remote_tracebacks task_repr_maxlevels task_routes
    task_track_started task_store_errors_even_if_ignored task_allow_error_cb_on_chord_header worker_agent
    worker_autoscaler worker_soft_shutdown_timeout worker_enable_soft_shutdown_on_idle
    worker_disable_rate_limits worker_hijack_root_logger worker_log_color worker_log_datefmt worker_log_format
    worker_lost_wait worker_eta_task_limit worker_enable_prefetch_count_reduction worker_redirect_stdouts
    worker_redirect_stdouts_level worker_task_log_datefmt worker_task_log_format worker_timer
    worker_timer_precision task_acks_on_timeout
"""
#: The prefixes of the settings of other result backends.
OTHER_BACKENDS: Final = (
    *("arangodb_", "azureblockblob_", "cache_", "cassandra_", "cosmosdbsql_", "couchbase_", "database_"),
    *("elasticsearch_", "gcs_", "mongodb_", "s3_"),
)


def document() -> str:
    """Return the Markdown text of the page."""
    overridden = {
        name: (f"`{override.value}`", override.reason) for name, override in rules.OVERRIDES.items()
    }
    kept = [*sorted(UNCHANGED.split()), *(f"{prefix}*" for prefix in OTHER_BACKENDS)]
    return _PAGE.format(
        mapped=_rows({name: (f"`{key}`", reason) for name, (key, reason) in rules.MAPPED.items()}),
        overridden=_rows(overridden | rules.REPLACED),
        kept=textwrap.fill(", ".join(f"`{name}`" for name in kept), 120),
    )


def _rows(rows: dict[str, tuple[str, str]]) -> str:
    """Return one row for all settings that have the same value and reason."""
    names: dict[tuple[str, str], list[str]] = {}
    for name, cells in sorted(rows.items()):
        names.setdefault(cells, []).append(f"`{name}`")
    return "\n".join(f"| {', '.join(same)} | {what} | {reason} |" for (what, reason), same in names.items())
