"""Names the running task in each line of Celery's default log formats, so that `logs --task` finds it."""

from __future__ import annotations

import logging

from celery._state import get_current_worker_task
from celery.app.defaults import DEFAULT_PROCESS_LOG_FMT, DEFAULT_TASK_LOG_FMT
from celery.utils.log import ColorFormatter


def patch_log_formats() -> None:
    """Patch Celery's formatters to name the running task. A format that the app has chosen is unchanged."""
    ColorFormatter.formatMessage = _format_message


def _format_message(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    # A task that is called as a function has no ID of its own.
    lacks_id = getattr(record, "task_id", "") is None and formatter._fmt == DEFAULT_TASK_LOG_FMT
    # The tracer's messages name their task.
    lacks_task = formatter._fmt == DEFAULT_PROCESS_LOG_FMT and record.name != "celery.app.trace"
    task = get_current_worker_task() if lacks_id or lacks_task else None  # takes a tenth of a line's time
    if task and lacks_id:
        record.task_id = task.request.id
    line = logging.Formatter.formatMessage(formatter, record)
    if task and lacks_task:
        prefix, _, message = line.partition("] ")
        return f"{prefix}] {task.name}[{task.request.id}]: {message}"
    return line
