"""Stop an ``ansible-playbook`` process that outlives the clusterkit command that started it.

ansible-runner starts the playbook in its own session, so the playbook would keep changing hosts after the
command has died and released the cluster's lock. A watchdog process therefore holds the lock too. If the
command dies, the watchdog runs this module to stop the playbook.
"""

import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Final
lazy from collections.abc import Iterator

from clusterkit.ops.state import lock

#: Environment variable with the directory in which each process of a run locks a file, `main-PID` or
#: `task-PID` (ansible/bin/ansible-playbook). Unlike /proc, such locks exist on every POSIX system.
RUN: Final = "CLUSTERKIT_RUN"
#: Seconds that running tasks get to finish. Killing one here would not stop it on its host.
_GRACE: Final = 60.0
_POLL_INTERVAL: Final = 0.2


@contextlib.contextmanager
def watched(artifacts: Path) -> Iterator[dict[str, str]]:
    """Stop the playbook that writes to ``artifacts`` if the ``with`` body raises or this process dies.

    Yield the environment variables that the playbook needs for this.
    """
    (artifacts / "running").mkdir()
    # Nobody writes to the pipe: `read` returns when this process is gone. A waiting shell costs no start-up.
    command = ["/bin/sh", "-c", 'read -r _; exec "$@"', "sh", sys.executable, "-P", "-m", __name__]
    with (
        lock.descriptors() as descriptors,
        subprocess.Popen(
            [*command, str(artifacts)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=descriptors,
            start_new_session=True,
        ) as watchdog,
    ):
        try:
            yield {RUN: str(artifacts / "running")}
        except BaseException:
            stop(artifacts)
            raise
        finally:
            watchdog.kill()
            shutil.rmtree(artifacts / "running", ignore_errors=True)


def stop(artifacts: Path, grace: float = _GRACE) -> None:
    """`kill` a playbook, and delete ``artifacts``.

    ``artifacts`` is ansible-runner's directory for the run, and is named after the run's id.
    """
    kill(artifacts, grace)
    shutil.rmtree(artifacts, ignore_errors=True)


def kill(artifacts: Path, grace: float = _GRACE) -> None:
    """Kill ansible-playbook, and give its running tasks ``grace`` seconds to finish."""
    deadline = time.monotonic() + grace
    with contextlib.suppress(FileNotFoundError):
        (artifacts / "running").rename(artifacts / "stopping")  # a process that starts from now on exits
    while processes := [path.name.split("-") for path in artifacts.glob("stopping/*") if _is_locked(path)]:
        expired = time.monotonic() >= deadline
        for kind, pid in processes:
            if expired or kind == "main":
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
        if expired:
            break
        time.sleep(_POLL_INTERVAL)


def _is_locked(path: Path) -> bool:
    with path.open() as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError, PermissionError:  # POSIX allows either
            return True
    return False


if __name__ == "__main__":
    stop(Path(sys.argv[1]))
