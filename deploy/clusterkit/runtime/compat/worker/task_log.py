"""Speeds up Celery's "Task received" and "Task succeeded" log lines.

For a short task, writing these lines takes a third of a worker's time. This module therefore formats only one
line per second with ``logging``, and reuses that line's prefix for the others. A customized log format turns
this optimization off.

The module also logs who sent each task, and shortens logged results to 200 characters.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import re
import sys
import time
from typing import Any, Final

from celery.app import trace
from celery.utils.log import ColorFormatter
from celery.worker import strategy

from clusterkit.runtime.compat.app.call_path import is_library
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.contract.queues import named

#: Characters of a result in the log. Celery's own limit of 1,024 still applies to Flower.
MAX_RESULT_LENGTH: Final = 200
_FIELD: Final = re.compile(r"%\((\w+)\)")
#: Format fields that a template can fill: all but the message are constant per logger, process and second.
_TEMPLATE_FIELDS: Final = frozenset({"asctime", "levelname", "message", "name", "process", "processName"})
#: Placeholder for the milliseconds in a template.
_MILLISECONDS: Final = 987
_PIPE_BUF: Final = 4_096  # pipe(7)

#: The handler, and the text before and after the milliseconds.
_Template = tuple["logging.StreamHandler[Any]", str, str]


class _LineWriter:
    def __init__(self, logger: logging.Logger, line: str) -> None:
        self.logger, self._line = logger, line
        self._second_and_pid = (0, 0)
        self._template: _Template | None = None
        #: While this is a list, lines for standard error are added to it, to be passed to `write` later.
        self.held: list[str] | None = None
        #: If set, only this task's line is held, and not those of the eager tasks that it calls.
        self.held_id: str | None = None

    def _rewrite(self, fields: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        raise NotImplementedError

    def __call__(self, level: int, line: object, args: Any, **options: Any) -> None:
        if line == self._line:
            line, fields = self._rewrite(*args)
            if self._write(line % fields, may_hold=self.held_id in {None, fields["id"]}):
                return
            args = (fields,)
        options["stacklevel"] = options.get("stacklevel", 1) + 1  # skip this frame
        type(self.logger)._log(self.logger, level, line, args, **options)

    def _write(self, text: str, *, may_hold: bool) -> bool:
        """Log ``text`` without going through ``logging``. Return False if the caller must use ``logging``.

        If ``may_hold`` is true, the line may be buffered in ``self.held`` and written later.
        """
        now = time.time()
        key = int(now), os.getpid()
        if key != self._second_and_pid:
            self._second_and_pid, self._template = key, _template(self.logger, key[0])
        if not self._template:
            return False
        handler, before, after = self._template
        line = f"{before}{int(now % 1 * 1_000):03d}{after}{text}\n"
        if may_hold and self.held is not None and handler.stream is sys.__stderr__:
            self.held.append(line)
            return True
        try:
            with handler.lock:  # type: ignore[union-attr]  # a StreamHandler has one
                handler.stream.write(line)
                handler.stream.flush()
        except Exception:  # noqa: BLE001 - logging hits the same error and reports it
            return False
        return True


def write(lines: list[str]) -> None:
    """Write log ``lines`` to standard error, combining several lines in each system call."""
    if not lines:
        return
    stream: Any = sys.__stderr__
    with contextlib.suppress(OSError, ValueError):  # as in logging, an unwritable log fails no task
        data = "".join(lines).encode(stream.encoding, stream.errors)
        while data:
            # Whole lines of up to PIPE_BUF bytes, which the kernel does not mix with another process's.
            size = data.rfind(b"\n", 0, _PIPE_BUF) + 1 or len(data)
            data = data[os.write(stream.fileno(), data[:size]) :]


class _Received(_LineWriter):
    #: The message that the consumer is handling.
    message: Any = None

    def log(self, messages: list[Any]) -> None:
        """Log Celery's "Task received" line for each of ``messages``, combining the lines into few writes."""
        if not self.logger.isEnabledFor(logging.INFO):
            return
        lines: list[str] = []
        self.held = lines
        try:
            for message in messages:
                self.message, fields = message, _fields(message.headers)
                with contextlib.suppress(Exception):  # from the app's own format, filter or handler
                    self(logging.INFO, trace.LOG_RECEIVED, (fields,), extra={"data": fields})
        finally:
            self.held = None
        write(lines)

    def _rewrite(self, fields: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        if self.message is None or self.message.headers.get(SENT) is None:
            return self._line, fields
        headers, delivery = self.message.headers, self.message.delivery_info
        again = " again" if delivery.get("redelivered") else ""
        waited = max(time.time() - headers[SENT], 0.0)  # clocks differ
        queue = _queue_name(delivery.get("routing_key"), delivery.get("exchange"))
        arrival = f"{again}, {waited:.3f} s after {headers.get('origin')} sent it to {queue}"
        return f"{self._line}%(arrival)s", {**fields, "arrival": arrival}


class _Succeeded(_LineWriter):
    def _rewrite(self, fields: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        result = fields["return_value"]
        if isinstance(result, str) and len(result) > MAX_RESULT_LENGTH:
            fields = {**fields, "return_value": f"{result[:MAX_RESULT_LENGTH]}..."}
        return self._line, fields


received: Final = _Received(strategy.logger, trace.LOG_RECEIVED)
succeeded: Final = _Succeeded(trace.logger, trace.LOG_SUCCESS)


def patch_task_log() -> None:
    """Patch Celery's loggers to write the "received" and "succeeded" lines of tasks faster."""
    for writer in (received, succeeded):
        writer.logger._log = writer  # type: ignore[method-assign,assignment]


def _fields(headers: dict[str, Any]) -> dict[str, Any]:
    name, args, kwargs = headers.get("shadow"), headers.get("argsrepr", ""), headers.get("kwargsrepr", "")
    return {"id": headers["id"], "name": name or headers["task"], "args": args, "kwargs": kwargs, "eta": None}


@functools.lru_cache
def _queue_name(routing_key: str | None, exchange: str | None) -> str | None:
    return named({"routing_key": routing_key, "exchange": exchange})


def _template(logger: logging.Logger, second: int) -> _Template | None:
    """Precompute the prefix of the lines that ``logger`` writes during the Unix time ``second``.

    Return ``(handler, before, after)``. A complete line is ``before``, the timestamp's milliseconds,
    ``after``, and the message. Return None if the app has customized logging.
    """
    handlers: list[logging.Handler] = []
    current: logging.Logger | None = logger
    while current:
        handlers += [each for each in current.handlers if not isinstance(each, logging.NullHandler)]
        current = current.parent if current.propagate else None
    handler = handlers[0] if len(handlers) == 1 else None
    if type(handler) is not logging.StreamHandler or handler.level > logging.INFO:
        return None
    formatter: Any = handler.formatter
    is_plain = (
        type(formatter) is ColorFormatter
        and not formatter.use_color
        and formatter._fmt.endswith("%(message)s")
        and _TEMPLATE_FIELDS.issuperset(_FIELD.findall(formatter._fmt))
    )
    if not is_plain or logger.filters or handler.filters or _is_instrumented(logger, handler):
        return None
    record = logger.makeRecord(logger.name, logging.INFO, "", 0, "", (), None)
    record.created, record.msecs = second, _MILLISECONDS
    before, milliseconds, after = handler.format(record).partition(f",{_MILLISECONDS}")
    return (handler, f"{before},", after) if milliseconds else None


def _is_instrumented(logger: logging.Logger, handler: Any) -> bool:
    """Return whether the app has replaced any method that `logging` would call for a line."""
    formatter, format_record = handler.formatter, handler.format
    if type(format_record) is functools.partial and is_library(format_record.func):
        format_record = format_record.args[-1]  # `log_lines` wraps the method, but ignores these lines
    methods = (
        *(logger.makeRecord, logger.handle, logger.filter, logger.callHandlers, logging.LogRecord.getMessage),
        *(handler.handle, handler.filter, handler.emit, format_record, handler.flush),
        *(formatter.format, formatter.formatMessage, formatter.formatTime, logging.Formatter.format),
    )
    return not all(map(is_library, methods)) or logging.getLogRecordFactory() is not logging.LogRecord
