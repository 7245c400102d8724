"""Speeds up the traceback of a failure or a retry, by doing once what never changes.

For each frame, billiard's ``ExceptionInfo`` lists the source position of every instruction of the frame's
function: over a thousand tuples for Celery's tracer alone. Python then parses each frame's source line to
place its carets, once for the ``einfo`` and once for the log.
"""

from __future__ import annotations

import functools
import traceback
from types import CodeType
from typing import Any, Final

from billiard import einfo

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
    """Patch `traceback` to find and format each place in the source once, except with colours or locals."""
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
    if find := getattr(traceback, "_get_code_position", None):
        traceback._get_code_position = functools.partial(_position, find, {})  # type: ignore[attr-defined]


def _position(find: Any, known: dict[tuple[int, int], Any], code: Any, instruction_index: int) -> Any:
    """Return the source position of an instruction. Python passes all earlier instructions to ``find`` it."""
    if type(code) is not CodeType:  # billiard's copy
        return find(code, instruction_index)
    key = id(code), instruction_index
    if (entry := known.get(key)) is None:
        if len(known) >= _MAX_FRAMES:
            known.clear()
        entry = known[key] = code, find(code, instruction_index)  # the entry keeps its id in use
    return entry[1]
