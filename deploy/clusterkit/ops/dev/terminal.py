"""Lend the terminal of `clusterkit dev` to a debugger in one of its processes (`runtime.worker.debugger`).

The command relays the debugger's text, and does nothing else meanwhile. So it prints no other task's output,
a save restarts nothing, and a second debugger waits for its turn. Giving the process the terminal itself
would let its other threads write there.
"""

import contextlib
import importlib
import socket
import sys
import tempfile
from pathlib import Path
from typing import Final

from clusterkit.ops.dev.launcher import READING

_CHUNK: Final = 65_536


class Terminal:
    """Listens for debuggers at ``address``, a socket that only this user can open."""

    def __init__(self) -> None:
        # Not in the state directory, whose path may be too long for a socket.
        self._folder = tempfile.TemporaryDirectory(prefix="clusterkit-dev-")
        self.address = str(Path(self._folder.name, "terminal"))
        self._listener = socket.create_server(self.address, family=socket.AF_UNIX)
        self._listener.settimeout(0)
        self._is_lent = False

    def waiting(self) -> socket.socket | None:
        """Return the connection of a debugger that waits for the terminal, if there is one."""
        try:
            return self._listener.accept()[0]
        except BlockingIOError:
            return None

    def lend(self, debugger: socket.socket) -> None:
        """Relay between the user and ``debugger`` until it continues. The end of input continues it too."""
        importlib.import_module("readline")  # gives `input` line editing and a history
        text = b""
        with debugger, contextlib.suppress(EOFError, ConnectionError):
            try:
                self._is_lent = True
                while received := debugger.recv(_CHUNK):
                    text += received
                    if text.endswith(READING):
                        shown, text = text.removesuffix(READING).decode(errors="replace"), b""
                        lines, newline, prompt = shown.rpartition("\n")
                        sys.stdout.write(lines + newline)
                        debugger.sendall(f"{input(prompt)}\n".encode(errors="replace"))
            except EOFError:
                sys.stdout.write("\n")
            finally:
                self._is_lent = False

    def take_back(self) -> None:
        """End `lend` from a signal handler."""
        if self._is_lent:
            self._is_lent = False
            raise EOFError

    def stop_listening(self) -> None:
        """Resume the tasks that wait at a breakpoint, and skip later breakpoints."""
        self._listener.close()

    def close(self) -> None:
        """Remove the socket, and the debuggers' files beside it."""
        self.stop_listening()
        self._folder.cleanup()
