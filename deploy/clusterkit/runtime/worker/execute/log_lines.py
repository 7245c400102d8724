"""Collects the last lines that each running task logs.

Each log handler's `format` is wrapped, to see what the handler is about to write. Celery turns printed text
into log records. A context variable tells concurrent tasks apart.

Text that the app's filters or formatters drop or redact thus stays out of the history. A record factory or a
filter would see it too early. A handler of our own would make `logging.basicConfig` do nothing, and miss
loggers that do not propagate. A killed process loses its lines, because writing each one to shared memory
would slow every successful task.
"""

from __future__ import annotations

import functools
import logging
import logging.handlers
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, NamedTuple

from celery.app.log import TaskFormatter
from celery.utils.log import ColorFormatter, LoggingProxy

from clusterkit.runtime.contract.attempts import LONGEST_LOG
from clusterkit.runtime.core.config.json_log import JsonLines
from clusterkit.runtime.masking import masker

#: Enough of the shortest lines to fill `LONGEST_LOG`.
_MAX_LINES: Final = 256
#: Characters kept of a line until it is masked, so that the final cut splits no secret.
_LONGEST: Final = LONGEST_LOG + masker.LOOKBEHIND
#: The formatters that write a record's message unchanged. Any other may redact it.
_STOCK: Final = frozenset({type(None), logging.Formatter, ColorFormatter, TaskFormatter, JsonLines})


class _Line(NamedTuple):
    created: float
    level: str
    """Empty if ``text`` is a whole line from the app's own formatter."""
    text: str
    is_open: bool = False
    """The line is printed text whose newline has not been written yet."""


#: Skips the constructor of a named tuple, which is Python code.
_new: Final = tuple.__new__
Lines = deque[_Line]
current: Final[ContextVar[Lines | None]] = ContextVar("clusterkit_log_lines", default=None)
_attached_in: set[int] = set()


def begin() -> Lines:
    """Collect the lines of this thread or greenlet and its coroutines, until `current` is set to None."""
    if (pid := os.getpid()) not in _attached_in:  # this late, so that the app has set up its logging
        for logger in (logging.root, *logging.root.manager.loggerDict.copy().values()):
            for handler in getattr(logger, "handlers", ()):
                if _writes_its_format(handler) and getattr(handler.format, "func", None) is not _format:
                    handler.format = functools.partial(_format, handler, handler.format)
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, LoggingProxy) and getattr(stream.write, "func", None) is not _write:
                stream.write = functools.partial(_write, stream.write)
        _attached_in.add(pid)
    lines: Lines = deque(maxlen=_MAX_LINES)
    current.set(lines)
    return lines


def _writes_its_format(handler: logging.Handler) -> bool:
    """Return whether the output of ``handler`` is what it formats. Another `emit` may still redact that."""
    is_standard = getattr(handler.emit, "__module__", "") in {"logging", "logging.handlers"}
    return is_standard and not isinstance(handler, logging.handlers.QueueHandler)


def _format(
    handler: logging.Handler, original: Callable[[logging.LogRecord], str], record: logging.LogRecord
) -> str:
    """Format ``record``, and add it to the running task's lines unless Celery reports the task's outcome."""
    written = original(record)
    lines = current.get()
    if lines is None or record.name == "celery.app.trace" or not isinstance(written, str):
        return written
    is_stock = type(handler.formatter) in _STOCK and type(handler).format is logging.Handler.format
    if lines and lines[-1].created is record.created:  # the record, or a copy of it, at a second handler
        if is_stock or not lines[-1].level:
            return written
        lines.pop()
    if is_stock:
        message = f"{record.message}\n{record.exc_text}" if record.exc_text else record.message
        lines.append(_new(_Line, (record.created, record.levelname, message[-_LONGEST:], False)))
    else:
        lines.append(_Line(record.created, "", written[-_LONGEST:]))
    return written


def _write(original: Callable[[str | bytes], int], data: str | bytes) -> int:
    """Write ``data``, and join the pieces of a printed line. Celery logs each argument of `print` apart."""
    lines = current.get()
    before = lines[-1] if lines else None
    written = original(data)
    if not lines or not lines[-1].level:
        return written
    if before and before.is_open and lines[-1] is not before:
        piece = lines.pop().text
        lines[-1] = before._replace(text=(before.text + piece)[-_LONGEST:])
    if lines[-1] is not before or before.is_open:
        lines[-1] = lines[-1]._replace(is_open=data[-1:] not in ("\n", b"\n"))
    return written


def text(lines: Lines) -> str:
    """Return the masked end of ``lines``. A line in a stock format has only its UTC time and its level."""
    texts: list[str] = []
    left, secrets = LONGEST_LOG, masker.running.get()
    for created, level, line, _ in reversed(lines.copy()):
        label = f"{time.strftime('%H:%M:%S', time.gmtime(created))} {level} " if level else ""
        texts.append(label + masker.masked(line, secrets, last=left))
        left -= len(label) + len(line) + 1
        if left <= 0:
            break
    return "\n".join(reversed(texts))[-LONGEST_LOG:]
