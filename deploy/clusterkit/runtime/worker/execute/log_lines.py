"""Collects the last lines that each running task logs (docs/decisions/0061).

A filter at the end of each log handler's own filters sees what that handler is about to write, and lets it
pass. Celery turns printed text into log records. A context variable tells concurrent tasks apart.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections import deque
from contextvars import ContextVar
from typing import Any, Final

from clusterkit.runtime.contract import masking
from clusterkit.runtime.contract.attempts import LONGEST_LOG

#: Enough of the shortest lines to fill `LONGEST_LOG`.
_MAX_LINES: Final = 256
#: Characters kept until the main process has masked the text, so that the final cut splits no secret.
_LONGEST: Final = 2 * LONGEST_LOG
#: Each line is a list of one item: its record, and then that record's `_parts`.
Lines = deque[list[Any]]
current: Final[ContextVar[Lines | None]] = ContextVar("clusterkit_log_lines", default=None)
_attached_in: set[int] = set()


def begin() -> Lines:
    """Collect the lines of this thread or greenlet and its coroutines, until `current` is set to None."""
    if (pid := os.getpid()) not in _attached_in:  # this late, so that the app has set up its logging
        for logger in (logging.root, *logging.root.manager.loggerDict.copy().values()):
            for handler in getattr(logger, "handlers", ()):
                if not isinstance(handler, logging.NullHandler):
                    handler.addFilter(keep)
        _attached_in.add(pid)
    lines: Lines = deque(maxlen=_MAX_LINES)
    current.set(lines)
    return lines


def keep(record: logging.LogRecord) -> bool:
    """Add ``record`` to the running task's lines, unless it is Celery's own report of the task's outcome."""
    lines = current.get()
    if lines is None or record.name == "celery.app.trace":
        return True
    if lines:
        previous = lines[-1]
        if previous[0] is record:  # at a second handler
            return True
        # By now a handler has formatted the record. Keeping it would keep its arguments and frames alive.
        previous[0] = _parts(previous[0])
    lines.append([record])
    return True


keep.is_passive = True  # type: ignore[attr-defined]


def _parts(record: Any) -> Any:
    if type(record) is tuple:
        return record
    message = getattr(record, "message", None)
    if message is None:  # the app's formatter does not set it
        message = "(a message that cannot be formatted)"
        with contextlib.suppress(Exception):
            message = record.getMessage()
    message = f"{message}\n{record.exc_text}" if record.exc_text else str(message)
    return record.created, record.levelname, _end(message)


def _end(text: str) -> str:
    """Return the end of ``text``. Mask it before a cut, because a part of a secret is not recognized."""
    if len(text) > _LONGEST and (secrets := masking.running.get()):
        text = masking.masked(text, secrets)
    return text[-_LONGEST:]


def text(lines: Lines) -> str:
    """Return the end of ``lines``, each with its UTC time and its level."""
    texts, length = [], 0
    for (line,) in reversed(lines.copy()):
        created, level, message = _parts(line)
        texts.append(f"{time.strftime('%H:%M:%S', time.gmtime(created))} {level} {message}")
        length += len(texts[-1])
        if length > _LONGEST:
            break
    return _end("\n".join(reversed(texts)))
