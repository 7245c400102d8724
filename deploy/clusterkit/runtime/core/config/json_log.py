"""Formats logs as JSON lines that include the task name and id."""

from __future__ import annotations

import json
import logging
import os
import socket
from datetime import UTC, datetime
from typing import Any

from celery import Celery, current_app, signals

from clusterkit.runtime.contract.node_name import logical


def attach(app: Celery) -> None:
    """Use `JsonLines` for the log handlers that Celery sets up for ``app``."""

    def use(logger: logging.Logger, **_: Any) -> None:
        for handler in logger.handlers:
            handler.setFormatter(JsonLines(app.main))

    for signal in (signals.after_setup_logger, signals.after_setup_task_logger):
        signal.connect(use, weak=False, dispatch_uid=__name__)


class JsonLines(logging.Formatter):
    """Formats each record as one JSON object, omitting empty values.

    ``time`` is in UTC. A record logged by a task has ``task``, ``task_id`` and ``root_id``. A record that the
    worker logs about a task has only ``task`` and ``task_id``.
    """

    def __init__(self, app: str | None) -> None:
        super().__init__()
        self._constant = {
            "service": logical(os.environ.get("CLUSTERKIT_SERVICE", "")),
            "host": socket.gethostname(),
            "app": app,
            "release": os.environ.get("CLUSTERKIT_RELEASE"),
        }

    def format(self, record: logging.LogRecord) -> str:
        """Return ``record`` as one line of JSON."""
        time = datetime.fromtimestamp(record.created, UTC)
        record.message = record.getMessage()  # as `logging.Formatter` does
        fields = {
            "time": time.isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "message": record.message,
            **_task(record),
            "traceback": self.formatException(record.exc_info) if record.exc_info else record.exc_text,
            "stack": record.stack_info,
            "logger": record.name,
            "process": record.processName,
            **self._constant,
        }
        return json.dumps(
            {key: value for key, value in fields.items() if value}, ensure_ascii=False, default=str
        )


def _task(record: logging.LogRecord) -> dict[str, str | None]:
    task = current_app.current_worker_task  # not a task that it calls as a function
    if task and task.request.id:
        return {"task": task.name, "task_id": task.request.id, "root_id": task.request.root_id}
    arguments = record.args if isinstance(record.args, dict) and record.name.startswith("celery") else {}
    return {"task": arguments.get("name"), "task_id": arguments.get("id")}
