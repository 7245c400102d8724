"""Shorten the logs of `clusterkit dev` to one line for each task. The log files keep everything.

Lines are matched as text, so that the workers keep the app's own logging. Whatever does not match is shown.
"""

import re
from typing import Final
lazy from collections.abc import Iterable, Iterator

#: Celery's default prefix, such as `[2026-01-31 12:00:00,123: INFO/MainProcess] `.
_PREFIX: Final = re.compile(r"\[[\d-]{10} (?P<time>[\d:]{8})[,.]\d+\S*: (?P<level>[A-Z]+)/[^\]]+\] ?")
_ROUTINE: Final = re.compile(
    r"Task \S+\[\S+\] received\b|Connected to amqps?://|beat: (Starting|Acquir)|Scheduler: Sending due task"
    r"|stopping: 0 messages requeued, 0 tasks running|worker: Warm shutdown|pidbox: Connected to"
    r"|Global QoS is disabled|beat: (Shutting down|Releasing lock)"
)
#: Commands accept the start of a task's id.
_TASK: Final = re.compile(r"(?:Task )?([\w.:-]+\[[0-9a-f]{8})(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\]")
_RUNTIME: Final = re.compile(r"\] succeeded in ([\d.e-]+)s")
_WORKER_FRAME: Final = re.compile(r'  File ".*/(celery/app/|clusterkit/runtime/)')
_BLOCKED: Final = re.compile(r"Task \S+ blocks the event loop")


def shortened(lines: Iterable[str], *, after_debugger: bool = False) -> Iterator[str]:
    """Yield ``lines`` without routine entries, dates, and the worker's own frames in a traceback.

    ``after_debugger`` also hides the warning of a blocked event loop, which a breakpoint causes.
    """
    hidden: str | None = None  # the indentation of the lines that continue a hidden line
    for line in lines:
        if after_debugger and _BLOCKED.search(line):
            hidden = "  "
        elif not (hidden and line.startswith(hidden)):
            hidden = "    " if _WORKER_FRAME.match(line) else None
        prefix = _PREFIX.match(line)
        text = line[prefix.end() :] if prefix else line
        is_info = not prefix or prefix["level"] == "INFO"
        if hidden or not text or (is_info and _ROUTINE.search(text)):
            continue
        text = _RUNTIME.sub(
            lambda match: f"] succeeded in {float(match[1]):.3f} s", _TASK.sub(r"\1]", text, 1), 1
        )
        if prefix:
            text = f"{prefix['time']} {'' if is_info else prefix['level'] + ' '}{text}"
        yield text
