"""Makes `breakpoint()` use the terminal of `clusterkit dev`. Only the processes of that command import this.

The debugger blocks its thread, and on gevent or eventlet every greenlet. If it yielded, it would step into
other tasks. The guards against a hung task are turned off for a task that has stopped here.
"""

from __future__ import annotations

import _socket  # gevent and eventlet patch only `socket`
import contextlib
import functools
import gc
import inspect
import math
import os
import pdb  # noqa: T100 - this is the debugger
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from billiard.pool import TimeoutHandler

from clusterkit.runtime.compat.worker import prefork
from clusterkit.runtime.util.watchdog import watchdog
from clusterkit.runtime.worker.execute import coroutines
from clusterkit.runtime.worker.settle.failures import HardTimeLimit

#: Seconds. Half of it still fits the 16 bits of AMQP's heartbeat timeout.
_DAY: Final = 86_400


class _Clock:
    """The module `time` for the limits of async tasks. It stands still while a debugger has the terminal."""

    def __init__(self) -> None:
        self._holders: set[object] = set()
        self._stopped_at = self._skipped = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)

    def monotonic(self) -> float:
        return (self._stopped_at or time.monotonic()) - self._skipped

    def stop(self, holder: object) -> None:
        self._holders.add(holder)
        self._stopped_at = self._stopped_at or time.monotonic()

    def resume(self, holder: object) -> None:
        self._holders.remove(holder)
        if not self._holders:
            self._skipped += time.monotonic() - self._stopped_at
            self._stopped_at = 0.0


_clock: Final = _Clock()


class _Terminal:
    """A text file that borrows the terminal at the socket ``address`` from its first read until `release`."""

    encoding = "utf-8"

    def __init__(self, address: str, reading: bytes) -> None:
        self._address, self._reading = address, reading
        self._socket: _socket.socket | None = None
        self._unsent = ""

    def write(self, text: str) -> int:
        self._unsent += text
        return len(text)

    def flush(self) -> None:
        """Do nothing. The text goes with the next request for a line."""

    def readline(self) -> str:
        """Return the user's next line. If the command has taken its terminal back, the task continues."""
        text, self._unsent = self._unsent.encode(errors="replace").replace(self._reading, b""), ""
        line = b""
        with contextlib.suppress(OSError):
            if not self._socket:
                self._socket = _socket.socket(_socket.AF_UNIX)
                self._socket.settimeout(None)  # the app may have set a default
                _clock.stop(self)
                _lift_time_limits(self._address)
                self._socket.connect(self._address)
            self._socket.sendall(text + self._reading)
            while not line.endswith(b"\n") and (received := self._socket.recv(4_096)):
                line += received
        return line.decode(errors="replace") or "continue\n"

    def release(self) -> None:
        if self._socket:
            self._socket.close()
            self._socket = None
            _clock.resume(self)


class _Debugger(pdb.Pdb):
    def __init__(self, terminal: _Terminal) -> None:
        super().__init__(stdin=terminal, stdout=terminal, nosigint=True)  # type: ignore[arg-type]
        self._terminal = terminal

    def set_continue(self) -> None:
        super().set_continue()
        self._terminal.release()

    def set_quit(self) -> None:
        super().set_quit()
        self._terminal.release()


def _lift_time_limits(address: str) -> None:
    """Lift the limits that the prefork or gevent pool has set for the tasks that run in this process now."""
    _mark(address, os.getpid()).write_text(repr(time.monotonic()), encoding="ascii")
    if gevent := sys.modules.get("gevent"):
        for timeout in gc.get_objects():
            if type(timeout) is gevent.Timeout and isinstance(timeout.exception, HardTimeLimit):
                timeout.cancel()


def _mark(address: str, pid: int) -> Path:
    """Return the file that tells the main process when the pool process ``pid`` last stopped."""
    return Path(f"{address}.{pid}")


def _unless_debugged(address: str, enforce: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
    @functools.wraps(enforce)
    def on_timeout(handler: Any, job: Any) -> None:
        pid, started = prefork.acceptance(job)
        stopped = -math.inf
        with contextlib.suppress(FileNotFoundError):
            stopped = float(_mark(address, pid).read_text(encoding="ascii") or "inf")  # empty while written
        if stopped < started:
            enforce(handler, job)

    return on_timeout


def install(address: str, reading: bytes) -> None:
    """Connect `breakpoint()` to the socket ``address``, where the bytes ``reading`` request a line.

    Call this after importing the worker, whose leases keep the lifetime of the inventory's watchdog.
    """
    # Greenlets and coroutines share their thread's debugger, or one would wait forever for another.
    debuggers: dict[int, _Debugger] = {}

    def set_trace(*, header: str | None = None, **options: Any) -> None:
        thread = threading.get_native_id()
        if thread not in debuggers:
            debuggers[thread] = _Debugger(_Terminal(address, reading))
        if header is not None:
            debuggers[thread].message(header)
        debuggers[thread].set_trace(inspect.currentframe().f_back, **options)  # type: ignore[union-attr]

    pdb.set_trace = set_trace  # `breakpoint()` calls it, unless $PYTHONBREAKPOINT is set
    TimeoutHandler.on_soft_timeout = _unless_debugged(address, TimeoutHandler.on_soft_timeout)
    TimeoutHandler.on_hard_timeout = _unless_debugged(address, TimeoutHandler.on_hard_timeout)
    coroutines.time = _clock  # type: ignore[assignment, attr-defined]
    if watchdog.seconds:  # an editor's debugger also suspends the threads that send keep-alives
        watchdog.seconds, watchdog.heartbeat = _DAY, _DAY // 2
