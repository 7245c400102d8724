"""Reads how many bytes this process has allocated and not freed.

The resident size cannot attribute a leak. The leak fills memory that another task has freed, and the process
then grows during that other task.
"""

from __future__ import annotations

import ctypes
import functools
import gc
import re
import sys
from typing import Any, Final

#: Bytes for pymalloc's statistics, which take about 4 KB.
_BUFFER: Final = 16_384
_SMALL_OBJECTS: Final = re.compile(rb"# bytes in allocated blocks *= *([\d,]+)")


class _Mallinfo(ctypes.Structure):
    """See mallinfo2(3)."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in (
            "arena", "ordblks", "smblks", "hblks", "hblkhd",
            "usmblks", "fsmblks", "uordblks", "fordblks", "keepcost",
        )
    )  # fmt: skip


@functools.cache
def _library() -> Any:
    library = ctypes.PyDLL(None)  # holds the GIL, so that Python's heap does not change during a call
    # The last is behind `sys._debugmallocstats`, which can only print. CPython exports it for profilers.
    needed = ("mallinfo2", "fmemopen", "_PyObject_DebugMallocStats")
    if "t" in sys.abiflags or not all(hasattr(library, name) for name in needed):
        return None
    library.mallinfo2.restype, library.fmemopen.restype = _Mallinfo, ctypes.c_void_p
    return library


def in_use() -> int | None:
    """Collect garbage, and return the bytes in use in Python's allocator and in the C library's.

    Return None without glibc 2.33, with another ``malloc``, and on free-threaded Python. The time that this
    takes grows with the heap.
    """
    if not (library := _library()):
        return None
    if gc.isenabled():  # otherwise garbage does accumulate
        gc.collect()
    text = ctypes.create_string_buffer(_BUFFER)
    if not (file := ctypes.c_void_p(library.fmemopen(text, ctypes.c_size_t(_BUFFER), b"w"))):
        return None
    library._PyObject_DebugMallocStats(file)
    library.fclose(file)
    small, large = _SMALL_OBJECTS.search(text.value), library.mallinfo2()
    if not (small and large.arena):
        return None
    return int(small[1].replace(b",", b"")) + int(large.uordblks + large.hblkhd)
