"""Speeds up the traceback of a failure or a retry, by doing once what never changes.

For each frame, billiard's ``ExceptionInfo`` lists the source position of every instruction of the frame's
function: over a thousand tuples for Celery's tracer alone. Python then parses each frame's source line to
place its carets, once for the ``einfo`` and once for the log.
"""

from __future__ import annotations

import traceback
from typing import TYPE_CHECKING, Any, Final

from billiard import einfo

if TYPE_CHECKING:
    from types import CodeType

#: Functions that a process remembers. The positions of a function of 50 lines take about 30 KB.
MAX_FUNCTIONS: Final = 256
#: Formatted frames that a process remembers.
_MAX_FRAMES: Final = 1_024


def patch_code_copies() -> None:
    """Patch billiard to read each code object once, instead of once for every traceback that contains it."""
    code_class = einfo._Code  # type: ignore[attr-defined, unused-ignore]
    read_code = code_class.__init__
    # By identity, because code objects of different files can be equal. An entry keeps its id in use.
    known: dict[int, tuple[CodeType, dict[str, Any]]] = {}

    def copy_code(self: Any, code: CodeType) -> None:
        if entry := known.get(id(code)):
            vars(self).update(entry[1])
            return
        read_code(self, code)
        if len(known) >= MAX_FUNCTIONS:
            known.clear()
        known[id(code)] = code, dict(vars(self))

    code_class.__init__ = copy_code


def patch_frame_texts() -> None:
    """Patch `traceback` to format each place in the source once, unless it shows colours or variables."""
    format_frame: Any = traceback.StackSummary.format_frame_summary
    known: dict[tuple[Any, ...], str] = {}

    def format_frame_summary(self: Any, frame_summary: Any, **options: Any) -> Any:
        frame = frame_summary
        if frame.locals or any(options.values()) or type(frame) is not traceback.FrameSummary:
            return format_frame(self, frame, **options)
        key = (
            frame.filename,
            frame.name,
            frame.line,
            frame.lineno,
            frame.end_lineno,
            frame.colno,
            frame.end_colno,
        )
        if (text := known.get(key)) is None:
            if len(known) >= _MAX_FRAMES:
                known.clear()
            text = known[key] = format_frame(self, frame, **options)
        return text

    traceback.StackSummary.format_frame_summary = format_frame_summary  # type: ignore[method-assign]
