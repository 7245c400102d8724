"""A log of JSON lines, for those who collect logs: each line knows its task."""

from __future__ import annotations

import json
import logging
import os
import socket
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from celery import current_task, signals

from clusterkit.runtime._config.node_name import logical

if TYPE_CHECKING:
    from celery import Celery


def attach(app: Celery) -> None:
    """Have the processes of ``app`` log JSON lines, where Celery sets up their log."""

    def use(logger: logging.Logger, **_: Any) -> None:
        for handler in logger.handlers:
            handler.setFormatter(JsonLines(app.main))

    for signal in (signals.after_setup_logger, signals.after_setup_task_logger):
        signal.connect(use, weak=False, dispatch_uid=__name__)


class JsonLines(logging.Formatter):
    """Makes one JSON object of each entry; keys without a value are left out.

    ``time`` is in UTC. ``task``, ``task_id`` and ``root_id`` (the first task of a workflow) are there when a
    task logs, and the first two also when the worker logs about one.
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
        """Return ``record`` as a line."""
        time = datetime.fromtimestamp(record.created, UTC)
        fields = {
            "time": time.isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "message": record.getMessage(),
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
    """Return which task an entry is about: the one that runs here, or the one that Celery tells of."""
    task = current_task
    if task and task.request.id:
        return {"task": task.name, "task_id": task.request.id, "root_id": task.request.root_id}
    told = record.args if isinstance(record.args, dict) and record.name.startswith("celery") else {}
    return {"task": told.get("name"), "task_id": told.get("id")}
