"""Run one command of `clusterkit exec` in this release, and pass on signals and the exit code.

    python -I -m clusterkit.runtime.release.command TOKEN PROGRAM [ARGUMENT]...

The process starts with the user and the environment of a worker node, so no secret has to be sent. It stays
until the command exits: a release is not pruned while a process runs its interpreter. `clusterkit exec` finds
the process by TOKEN to signal it, because SSH's client cannot.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.release import environment, hook
from clusterkit.runtime.util.pipes import is_read

#: The exit code for a program that cannot be started, as in a shell.
_NOT_STARTED: Final = 127
_POLL_INTERVAL: Final = 0.1


def has_terminal() -> bool:
    """Return whether all three standard streams are a terminal. A remote terminal would merge them."""
    return all(map(os.isatty, range(3)))


def wait_for(command: list[str], forward: Callable[[int], bool] | None = None, **options: Any) -> int:
    """Run ``command`` with the `Popen` ``options``, and return its exit code as a shell reports it.

    Each signal reaches the command once. A closed standard error, as after a lost connection, is a SIGHUP.
    ``forward`` delivers a signal in place of kill(2); if it returns False, the command is terminated.
    """
    terminal, connected = has_terminal(), not forward  # only a host watches: macOS cannot poll a terminal
    pending: list[int] = []
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, lambda received, _: pending.append(received))
    child = subprocess.Popen(command, start_new_session=not terminal, **options)
    # If this process is killed, the pipe closes. Nothing else would tell a command in a session of its own.
    watch = ["/bin/sh", "-c", f"read _; kill -s HUP -- {child.pid if terminal else -child.pid}"]
    guard = subprocess.Popen(watch, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True)
    while child.poll() is None:
        if connected and not (connected := is_read(2)):
            pending.append(signal.SIGHUP)
        received = pending.pop(0) if pending else 0
        # A terminal sends the signals of its keys to the child itself.
        if received and not (terminal and received in {signal.SIGINT, signal.SIGQUIT}):
            if not forward:
                (os.kill if terminal else os.killpg)(child.pid, received)
            elif not forward(received):
                child.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(_POLL_INTERVAL)
    guard.kill()
    guard.communicate()
    return child.returncode if child.returncode >= 0 else 128 - child.returncode


def main() -> int:
    """Run the command on the command line as a hook would run, and return its exit code."""
    variables = environment.unpacked(os.environ.pop(environment.VARIABLE, ""))
    variables["CLUSTERKIT_SERVICE"] = "exec"  # names its connections, which are not the node's
    cluster_file = json.loads(Path(os.environ[CONFIG_VARIABLE]).read_bytes())
    with tempfile.TemporaryDirectory() as folder:
        prepared, directory = hook.prepare(variables, cluster_file, folder)
        try:
            return wait_for(sys.argv[2:], env=prepared, cwd=directory)
        except OSError as error:
            sys.stderr.write(f"cannot run {sys.argv[2]}: {error.strerror}\n")
            return _NOT_STARTED


if __name__ == "__main__":
    sys.exit(main())
