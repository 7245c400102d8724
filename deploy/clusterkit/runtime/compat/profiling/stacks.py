"""Reads the stack of a task that runs in this process, from another thread.

The reader holds the GIL, so it needs no signal. A task is found by the frame of its tracer, and therefore
costs nothing until somebody asks.

`faulthandler` needs no GIL, but can crash the task (cpython #116008). py-spy needs permission to trace
processes, and sees neither waiting greenlets nor coroutines.
"""

from __future__ import annotations

import _thread
import contextlib
import gc
import linecache
import sys
import traceback
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from types import CodeType, FrameType

    from clusterkit.runtime.contract.replies import Frame

#: A file, a line number and a function. A stack lists them from the outermost call to the innermost.
Line = tuple[str, int, str]
#: The innermost frames kept of a stack, as in `faulthandler`, and the characters compared of a task's id.
DEPTH, LONGEST_ID = 100, 250
_LONGEST_SOURCE: Final = 200
#: The code of the functions that have `marks_task`.
_markers: Final[set[CodeType]] = set()


def marks_task(function: Callable[..., Any]) -> Callable[..., Any]:
    """Declare that a call of ``function`` is the run of a task, and return ``function`` unchanged.

    `Reader` identifies the run by the parameters ``uuid`` and ``request``. A task's stack starts after the
    last call in the module of ``function``.
    """
    _markers.add(function.__code__)
    return function


def native(module: Any, name: str) -> Any:
    """Return the function ``name`` of ``module`` as it was before gevent or eventlet patched it."""
    if (patcher := sys.modules.get("eventlet.patcher")) and patcher.already_patched:
        return getattr(patcher.original(module.__name__), name)
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original(module.__name__, name) if monkey else getattr(module, name)


def new_lock() -> _thread.LockType:
    """Return a lock for threads of the operating system, even on gevent and eventlet."""
    lock: _thread.LockType = native(_thread, "allocate_lock")()
    return lock


def thread_id() -> int:
    """Return the caller's key in ``sys._current_frames()``, even on gevent and eventlet."""
    return int(native(_thread, "get_ident")())


def start_thread(function: Callable[..., object], *args: Any) -> None:
    """Call ``function`` in a thread of the operating system, which the module `threading` does not list."""
    native(_thread, "start_new_thread")(function, args)


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """Pause Python 3.11's garbage collector, which can deadlock a reader of frames (cpython #106883)."""
    pauses = gc.isenabled() and sys.version_info[:2] == (3, 11)
    if pauses:
        gc.disable()
    try:
        yield
    finally:
        if pauses:
            gc.enable()


def has_gil() -> bool:
    """Return False on free-threaded Python, where reading a running thread's frames can crash the process."""
    return sys.version_info < (3, 13) or sys._is_gil_enabled()


def walk(innermost: FrameType | None) -> list[FrameType]:
    """Return ``innermost`` and its callers, outermost first."""
    frames = []
    while innermost is not None:
        frames.append(innermost)
        innermost = innermost.f_back
    return frames[::-1]


def lines_of(frames: Iterable[FrameType]) -> list[Line]:
    """Return the current lines of ``frames``, as `trimmed` does."""
    return trimmed(
        [(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name) for frame in frames]
    )


def of_error(error: BaseException) -> list[Line]:
    """Return the stack of the task that ``error`` has interrupted."""
    frames = traceback.walk_tb(error.__traceback__)
    return trimmed([(frame.f_code.co_filename, line or 0, frame.f_code.co_name) for frame, line in frames])


def trimmed(lines: list[Line]) -> list[Line]:
    """Return at most `DEPTH` innermost ``lines``, without the worker's calls that lead to the task."""
    wrappers = {code.co_filename for code in _markers}
    last = max((at for at, (file, _, _) in enumerate(lines[:-1]) if file in wrappers), default=-1)
    own = lines[last + 1 :]
    if len(own) > 1 and own[0][2] == "__protected_call__":  # Celery's `Task.__call__`
        del own[0]
    return own[-DEPTH:]


def described(line: Line) -> Frame:
    """Return ``line`` with its source code, as a traceback shows it."""
    file, number, name = line
    source = linecache.getline(file, number).strip()[:_LONGEST_SOURCE]
    return {"file": file, "line": number, "name": name, "source": source}


class Reader:
    """Reads the stack of the task ``task_id``. On gevent and eventlet, pass the task's ``greenlet``.

    If the process runs several tasks, two may have the same id. Pass the run's ``request_dict`` then.
    """

    def __init__(self, task_id: str, greenlet: Any = None, request_dict: object = None) -> None:
        self._id, self._greenlet, self._request = task_id[:LONGEST_ID], greenlet, request_dict
        self._thread = 0

    def read(self) -> list[Line]:
        """Return the task's stack, or [] if the task is not running."""
        if not has_gil():
            return []
        with without_collections():
            threads = sys._current_frames()
            del threads[thread_id()]  # a cycle through this frame would keep the tasks' variables alive
            if suspended := getattr(self._greenlet, "gr_frame", None):
                threads = {0: suspended}
            for thread in [self._thread] if self._thread in threads else threads:
                frames = walk(threads[thread])
                if any(map(self._is_tracer, frames)):
                    self._thread = thread
                    waits = [frame for frame in frames if frame.f_code.co_qualname == "Waiter.wait"]
                    if waits and waits[-1].f_code.co_filename.endswith("/core/asyncio/event_loop.py"):
                        return list(waits[-1].f_locals["self"].stack())
                    return lines_of(frames)
        return []

    def _is_tracer(self, frame: FrameType) -> bool:
        if frame.f_code not in _markers:
            return False
        if self._request is not None:
            return frame.f_locals.get("request") is self._request
        return str(frame.f_locals.get("uuid"))[:LONGEST_ID] == self._id
