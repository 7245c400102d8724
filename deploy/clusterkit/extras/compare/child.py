"""Start a helper subprocess for the benchmark, and exchange lines of text with it through pipes."""

import contextlib
import json
import queue
import subprocess
import sys
import threading
from typing import Any, Self

import psutil

from clusterkit.extras.compare import usage


class ChildError(Exception):
    """The subprocess failed, exited or timed out."""


class Child:
    """A subprocess that runs a module of this package. Leaving the `with` block kills its process tree."""

    def __init__(self, module: str, *arguments: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", f"clusterkit.extras.compare.{module}", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.pid = self._process.pid
        self._lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._last_error = ""
        threading.Thread(target=self._read_stdout, daemon=True).start()
        self._stderr_reader = threading.Thread(target=self._read_stderr, daemon=True)
        self._stderr_reader.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.returncode is not None:
            return  # its process id may have been reused
        for process in usage.tree(self.pid):
            with contextlib.suppress(psutil.Error):
                process.kill()
        self._process.wait()

    def send(self, line: str) -> None:
        """Write `line` to the process."""
        stream = self._process.stdin
        try:
            if stream:
                stream.write(f"{line}\n")
                stream.flush()
        except BrokenPipeError:
            pass  # the next read reports why the process exited

    def read_line(self, timeout: float) -> str:
        """Return the next output line. Raise `ChildError` on process exit, or after `timeout` seconds."""
        try:
            line = self._lines.get(timeout=timeout)
        except queue.Empty:
            self.__exit__()  # a late reply would be taken for the answer to the next request
            raise ChildError(f"the benchmark process timed out after {timeout:.0f} s") from None
        if not line:
            self._stderr_reader.join(1)  # with a timeout, because a grandchild may keep the pipe open
            raise ChildError(f"the benchmark process died: {self._last_error or 'no error output'}")
        return line.strip()

    def request(self, line: str, timeout: float) -> dict[str, Any]:
        """Send `line` and return the JSON reply. Raise `ChildError` if the process fails or times out."""
        self.send(line)
        return self.reply(timeout)

    def reply(self, timeout: float) -> dict[str, Any]:
        """Return the next JSON reply. Raise `ChildError` if the process fails or times out."""
        response: dict[str, Any] = json.loads(self.read_line(timeout))
        if "error" in response:
            raise ChildError(response["error"])
        return response

    def _read_stdout(self) -> None:
        for line in self._process.stdout or ():
            self._lines.put(line)
        self._lines.put("")

    def _read_stderr(self) -> None:
        for line in self._process.stderr or ():
            self._last_error = line.strip()
