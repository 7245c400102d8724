"""What the log says of each task: Celery's own words, who sent it, and the beginning of its result.

``logging`` takes 25 microseconds for a line, and each task has two: a third of what a short one costs. So it
makes one of them a second, and the others of that second are made of that one.
"""

from __future__ import annotations

import logging
import os
import re
import time
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final

from celery.app import trace
from celery.utils.log import ColorFormatter
from celery.worker import strategy

from clusterkit.runtime._config.counters import SENT
from clusterkit.runtime._config.queues import named

if TYPE_CHECKING:
    from kombu import Message

#: Characters of a result in the log, so that a line stays one; Flower shows more of it. Celery's own limit is
#: 1,024, and stands for Flower, too.
LONGEST_RESULT: Final = 200
#: The fields of a format, and those that are the same for all lines of a logger, a process and a second.
_FIELD: Final = re.compile(r"%\((\w+)\)")
_SAME: Final = frozenset({"asctime", "levelname", "message", "name", "process", "processName"})
#: What a line has in the place of its milliseconds while it is a pattern.
_MILLISECONDS: Final = 987


class Lines:
    """Stands between a ``logger`` of Celery's and `logging`, and sees to the ``line`` that each task has."""

    def __init__(self, logger: logging.Logger, line: str) -> None:
        self._logger, self._line = logger, line
        #: What the pattern is good for: a second, and a process.
        self._when = (0, 0)
        self._pattern: tuple[logging.StreamHandler[Any], str, str] | None = None
        logger._log = self  # type: ignore[method-assign,assignment]  # noqa: SLF001 - a record costs most

    def complete(self, about: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        """Return the line, and what it tells ``about`` a task."""
        raise NotImplementedError

    def __call__(self, level: int, line: object, args: Any, **options: Any) -> None:
        """Log it; called in the place of the logger's own method."""
        if line == self._line:
            line, about = self.complete(*args)
            if self._write(line % about):
                return
            args = (about,)
        # One caller more is between the logger and who logs.
        options["stacklevel"] = options.get("stacklevel", 1) + 1
        type(self._logger)._log(self._logger, level, line, args, **options)  # noqa: SLF001

    def _write(self, text: str) -> bool:
        """Write what `logging` would; False if it has to do so itself."""
        now = time.time()
        when = int(now), os.getpid()
        if when != self._when:
            self._when, self._pattern = when, _pattern(self._logger, when[0])
        if not self._pattern:
            return False
        handler, before, after = self._pattern
        try:
            with handler.lock:  # type: ignore[union-attr]  # each that writes has one
                handler.stream.write(f"{before}{int(now % 1 * 1_000):03d}{after}{text}\n")
                handler.stream.flush()
        except Exception:  # noqa: BLE001 - logging meets it as well, and knows what to do
            return False
        return True


class Arrivals(Lines):
    """Has the line of a task that arrives tell who sent it, to which queue, and how long ago.

    Celery logs it while the consumer handles the ``message``.
    """

    message: Message

    def __init__(self) -> None:
        super().__init__(strategy.logger, trace.LOG_RECEIVED)

    def complete(self, about: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        """Add to the line."""
        headers, delivery = self.message.headers, self.message.delivery_info
        if headers.get(SENT) is None:
            return self._line, about
        again = " again" if delivery.get("redelivered") else ""
        waited = max(time.time() - headers[SENT], 0.0)  # clocks differ
        arrival = f"{again}, {waited:.3f} s after {headers.get('origin')} sent it to {named(delivery)}"
        return f"{self._line}%(arrival)s", {**about, "arrival": arrival}


class Successes(Lines):
    """Has the line of a task that succeeded tell no more than the beginning of a long result."""

    def __init__(self) -> None:
        super().__init__(trace.logger, trace.LOG_SUCCESS)

    def complete(self, about: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        """Shorten the result."""
        result = about["return_value"]
        if isinstance(result, str) and len(result) > LONGEST_RESULT:
            about = {**about, "return_value": f"{result[:LONGEST_RESULT]}..."}
        return self._line, about


def _pattern(logger: logging.Logger, second: int) -> tuple[logging.StreamHandler[Any], str, str] | None:
    """Return who writes what ``logger`` logs, and a line before and after its milliseconds.

    None where anybody else wants to see each record, or the lines are not as Celery makes them.
    """
    handlers: list[logging.Handler] = []
    asked: logging.Logger | None = logger
    while asked:
        handlers += [each for each in asked.handlers if not isinstance(each, logging.NullHandler)]
        asked = asked.parent if asked.propagate else None
    handler = handlers[0] if len(handlers) == 1 else None
    if type(handler) is not logging.StreamHandler or handler.level > logging.INFO:
        return None
    form: Any = handler.formatter
    is_plain = (
        type(form) is ColorFormatter
        and not form.use_color
        and form._fmt.endswith("%(message)s")  # noqa: SLF001 - it has no other name
        and _SAME.issuperset(_FIELD.findall(form._fmt))  # noqa: SLF001
    )
    if not is_plain or logger.filters or handler.filters or _is_watched(type(logger)):
        return None
    record = logger.makeRecord(logger.name, logging.INFO, "", 0, "", (), None)
    record.created, record.msecs = second, _MILLISECONDS
    before, milliseconds, after = handler.format(record).partition(f",{_MILLISECONDS}")
    return (handler, f"{before},", after) if milliseconds else None


def _is_watched(kind: type[logging.Logger]) -> bool:
    """Whether something has put itself into `logging`, as Sentry does."""
    steps = [getattr(kind, name) for name in ("makeRecord", "handle", "callHandlers")]
    own = all(type(step) is FunctionType and step.__globals__ is vars(logging) for step in steps)
    return not own or logging.getLogRecordFactory() is not logging.LogRecord
