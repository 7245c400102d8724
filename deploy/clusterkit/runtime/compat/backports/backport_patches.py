"""Patches that only Celery 5.5 and 5.6 need. `registry` describes the defect that each one fixes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from celery import schedules, states
from celery.app.task import Context
from celery.app.trace import TraceInfo
from celery.exceptions import Reject
from kombu.utils.url import maybe_sanitize_url

from clusterkit.runtime.compat import internals
from clusterkit.runtime.contract import x_death


def patch_retry_options() -> None:
    """Make a retry keep the call's ``ignore_result``, and drop RabbitMQ's dead-letter headers."""
    original = Context.as_execution_options

    def as_execution_options(request: Context) -> dict[str, Any]:
        options: dict[str, Any] = original(request)
        headers = options["headers"] or {}
        options["headers"] = {name: value for name, value in headers.items() if name not in x_death.HEADERS}
        if (ignored := vars(request).get("ignore_result")) is not None:
            options["ignore_result"] = ignored
        return options

    Context.as_execution_options = as_execution_options


def patch_error_storage() -> None:
    """Make Celery respect a per-call ``ignore_result`` when it stores a FAILURE or RETRY state."""
    original = TraceInfo.handle_error_state

    def handle_error_state(
        info: TraceInfo, task: Any, req: Any, *, eager: bool = False, **options: Any
    ) -> Any:
        if eager:
            return original(info, task, req, eager=eager, **options)
        if isinstance(info.retval, Reject):  # raised outside the task's body; the request handles it
            return None
        handle = info.handle_retry if info.state == states.RETRY else info.handle_failure
        store = task.store_errors_even_if_ignored or not internals.ignores_result(task, req)
        return handle(task, req, store_errors=store, **options)

    TraceInfo.handle_error_state = handle_error_state


def patch_stats_passwords() -> None:
    """Mask the passwords of the failover broker URLs in the reply to ``inspect stats``."""
    from celery.worker.consumer.connection import Connection  # noqa: PLC0415 - only workers import it

    original = Connection.info

    def info(step: Connection, consumer: object) -> Any:
        stats = original(step, consumer)
        if isinstance(broker := stats["broker"], dict):
            broker["alternates"] = [maybe_sanitize_url(url) for url in broker.get("alternates") or ()]
        return stats

    Connection.info = info


def patch_interval_dst() -> None:
    """Make interval schedules measure elapsed time instead of the difference between two local times."""
    original = schedules.remaining

    def remaining(start: datetime, ends_in: Any, now: datetime | None = None, relative: bool = False) -> Any:  # noqa: FBT001, FBT002
        if isinstance(ends_in, timedelta) and not relative:  # a relative interval is rounded in local time
            start, now = start.astimezone(UTC), now and now.astimezone(UTC)
        return original(start, ends_in, now, relative)

    schedules.remaining = remaining
