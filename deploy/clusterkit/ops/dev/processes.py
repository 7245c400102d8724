"""The child processes of `clusterkit dev`, and the log files that they write."""

import contextlib
import os
import signal
import subprocess
import time
from typing import IO
lazy from pathlib import Path

from clusterkit.ops.dev import launcher
lazy from clusterkit.ops.dev.services import Service


class Process:
    """A subprocess that preloads Celery, and imports the app only when `start` is called.

    Output is appended to the service's log file. If ``stdout`` is given, standard output goes to ``stdout``.
    The process waits for ``delay`` seconds before it imports anything.
    """

    def __init__(self, service: Service, stdout: IO[bytes] | None = None, delay: float = 0) -> None:
        self.service = service
        self.name = service.name
        #: Unix time of `start`.
        self.started = 0.0
        self._kill_at: float | None = None
        with service.log.open("ab") as log:
            self._child = subprocess.Popen(
                [service.python, "-P", "-u", launcher.__file__, *service.arguments],
                env={**service.environment, launcher.DELAY_VARIABLE: str(delay)},
                cwd=service.directory,
                stdin=subprocess.PIPE,
                stdout=stdout or log,
                stderr=log,
                umask=0o077,  # as under the supervisor
                # Ctrl-C must not reach pool processes: it would interrupt their tasks.
                start_new_session=True,
            )
        self.pid = self._child.pid

    @property
    def stopping(self) -> bool:
        """Whether `stop` was called."""
        return self._kill_at is not None

    def start(self, slot: str = "") -> None:
        """Tell the waiting subprocess to import the app and run its service.

        ``slot`` is a suffix such as ``.b``, which gives a new worker a different name from the one it
        replaces.
        """
        self.name += slot
        self.started = time.time()
        self._close_stdin(f"{slot}\n")

    def stop(self) -> None:
        """Start a warm shutdown. `poll` kills the process after the service's stop timeout."""
        if not self.stopping:
            self._kill_at = time.monotonic() + self.service.stop_timeout
            self._child.terminate()

    def kill(self) -> None:
        """Kill the process and its pool processes, and wait for the process to exit."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._close_stdin()
        self._child.wait()

    def poll(self) -> int | None:
        """Return the exit status (negative for a signal), or None while the process runs."""
        overdue = self._kill_at is not None and time.monotonic() > self._kill_at
        if self._child.returncode is None and (self._child.poll() is not None or overdue):
            self.kill()  # a main process that crashed leaves its pool behind
        return self._child.returncode

    def _close_stdin(self, text: str = "") -> None:
        stdin = self._child.stdin
        if stdin and not stdin.closed:
            with contextlib.suppress(BrokenPipeError), stdin:
                stdin.write(text.encode())


class Tail:
    """Follows the file ``path`` from its current end, like `tail -F`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.touch(mode=0o600)
        self._position = path.stat().st_size

    def lines(self) -> list[str]:
        """Return the complete lines that were appended since the last call."""
        try:
            with self._path.open("rb") as file:
                if os.fstat(file.fileno()).st_size < self._position:  # rotated or truncated
                    self._position = 0
                file.seek(self._position)
                complete, newline, _ = file.read().rpartition(b"\n")
        except FileNotFoundError:
            return []
        self._position += len(complete + newline)
        return (complete + newline).decode(errors="replace").splitlines()
