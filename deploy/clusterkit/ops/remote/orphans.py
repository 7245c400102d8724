"""Stop an ``ansible-playbook`` process that outlives the clusterkit command that started it.

ansible-runner starts the playbook in its own session, so the playbook would keep changing hosts after the
command has died and released the cluster's lock. A watchdog process therefore holds the lock too. If the
command dies, the watchdog runs this module to stop the playbook.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from clusterkit.ops.state import lock

if TYPE_CHECKING:
    from collections.abc import Iterator

#: Environment variable that marks the processes of one run with the run's id.
RUN: Final = "CLUSTERKIT_RUN"
#: Seconds that running tasks get to finish. Killing one here would not stop it on its host.
_GRACE: Final = 60.0
_POLL_INTERVAL: Final = 0.2


@contextlib.contextmanager
def watched(artifacts: Path) -> Iterator[None]:
    """Stop the playbook that writes to ``artifacts`` if the ``with`` body raises or this process dies."""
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
            yield
        except BaseException:
            stop(artifacts)
            raise
        finally:
            watchdog.kill()


def stop(artifacts: Path, grace: float = _GRACE) -> None:
    """Kill ansible-playbook, give its running tasks ``grace`` seconds to finish, and delete ``artifacts``.

    ``artifacts`` is ansible-runner's directory for the run, and is named after the run's id. The directory
    is deleted because its unread Ansible events may contain secrets.
    """
    deadline = time.monotonic() + grace
    while found := _processes(artifacts.name):
        expired = time.monotonic() >= deadline
        for process in found:
            with contextlib.suppress(OSError):  # it has exited
                # Ansible forks for each task, and the fork redirects its output to /dev/null.
                if expired or (process / "fd" / "1").readlink() != Path(os.devnull):
                    os.kill(int(process.name), signal.SIGKILL)
        if expired:
            break
        time.sleep(_POLL_INTERVAL)
    shutil.rmtree(artifacts, ignore_errors=True)


def _processes(run: str) -> list[Path]:
    """Return the /proc directories of the ansible-playbook processes that have the run id ``run``."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has exited, or is another user's
            command = (process / "cmdline").read_bytes().split(b"\0")
            if any(Path(os.fsdecode(word)).name == "ansible-playbook" for word in command[:2]):
                environment = (process / "environ").read_bytes().split(b"\0")
                if f"{RUN}={run}".encode() in environment:
                    found.append(process)
    return found


if __name__ == "__main__":
    stop(Path(sys.argv[1]))
