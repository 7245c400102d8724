"""Gives unit and component tests a `subprocess.Popen` that forks the programs that they start most often.

Those tests start the hosts' state agent, pip, Ansible's inventory reader and the import of an app a thousand
times, and each process spends most of its time on imports. A fork of `forkserver` has a real process ID,
signals and exit code. But it is not the test's child, and /proc shows the server's command line.
"""

from __future__ import annotations

import marshal
import os
import re
import socket
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.commands import forkserver

#: A program of the fork server -> the arguments of Python that it runs.
_ARGUMENTS = {
    "agent": r"(?s)-I -S -c .*exec\(json\.loads\(sys\.stdin",
    "pip": r"-P \S+/pip_lines\.py |-Pm pip ",
    "runtime": r"(-B )?-m clusterkit\.runtime\.release\.manifest |\S+/clients/\w+\.py",
    "inventory": r"\S+/ansible/bin/read-inventory ",
}
#: The variables of the interpreter that a fork follows, or that make no difference to these programs.
_FOLLOWED = {"PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "PYTHONUNBUFFERED"}
#: With TEST_VERSIONS and in `make mutants`, it has other libraries than those that a server would import.
_HAS_OWN_LIBRARIES = "PYTHONPATH" in os.environ
#: The original, for a test that measures its children.
UNFORKED = subprocess.Popen


def _program(command: Any, variables: dict[str, str], directory: Path) -> str:
    """Return the fork server's program for ``command``, or "" if that needs a new interpreter."""
    if _HAS_OWN_LIBRARIES or not isinstance(command, list) or not _is_this_python(command[0]):
        return ""
    arguments = " ".join(map(str, command[1:]))
    program = next((name for name, pattern in _ARGUMENTS.items() if re.match(pattern, arguments)), "")
    path = variables.get("PYTHONPATH", "").split(os.pathsep)
    # Both files are read before the server's imports. Ansible's is in the working directory.
    is_customized = any(Path(folder, "sitecustomize.py").exists() for folder in path)
    is_configured = "ANSIBLE_CONFIG" in variables or (directory / "ansible.cfg").exists()
    if is_customized or (program == "inventory" and is_configured):
        return ""
    return program if {name for name in variables if name.startswith("PYTHON")} <= _FOLLOWED else ""


def _is_this_python(executable: Any) -> bool:
    path = Path(os.fsdecode(executable))
    return path.parent == Path(sys.executable).parent and path.name.startswith("python")


class Popen(UNFORKED):
    """Replaces the three methods with which `subprocess.Popen` starts a process and waits for it."""

    _server: socket.socket | None = None

    def _execute_child(self, command: Any, *options: Any) -> None:
        _, preexec, _, passed, directory, variables, _, _, _, *pipes = options[:15]
        variables = {
            name: os.fspath(value) for name, value in (os.environ if variables is None else variables).items()
        }
        directory = Path(directory or ".").absolute()
        if preexec or passed or not (program := _program(command, variables, directory)):
            super()._execute_child(command, *options)
            return
        settings = [
            item for item in variables.items() if program == "inventory" and item[0].startswith("ANSIBLE_")
        ]
        # The child's ends of the pipes. Without a pipe, it inherits the stream.
        streams = [number if end == -1 else end for number, end in enumerate((pipes[0], pipes[3], pipes[5]))]
        self._server = socket.socket(socket.AF_UNIX)
        self._server.connect(forkserver.address(program, *sorted(settings)))
        socket.send_fds(self._server, [b"."], streams)
        has_session = options[-2]
        arguments = [*map(os.fspath, command[1:])]
        self._server.sendall(marshal.dumps((None, arguments, variables, str(directory), has_session)))
        self.pid, self._child_created = self._receive(), True
        self._close_pipe_fds(*pipes)

    def _receive(self, flags: int = socket.MSG_WAITALL) -> int:
        return int(struct.unpack("i", self._server.recv(4, flags))[0])

    def _try_wait(self, flags: int) -> tuple[int, int]:
        if not self._server:
            return super()._try_wait(flags)
        try:
            status = self._receive(socket.MSG_DONTWAIT if flags else socket.MSG_WAITALL)
        except BlockingIOError:
            return 0, 0
        self._server.close()
        return self.pid, status

    def _internal_poll(self, **options: Any) -> int | None:
        if not self._server:
            return super()._internal_poll(**options)
        if self._waitpid_lock.acquire(blocking=False):
            try:
                if self.returncode is None and (ended := self._try_wait(os.WNOHANG))[0]:
                    self._handle_exitstatus(ended[1])
            finally:
                self._waitpid_lock.release()
        return self.returncode
