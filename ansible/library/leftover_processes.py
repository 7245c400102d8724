#!/usr/bin/python
"""Ansible module: terminate a cluster's processes that are still running after the cluster was stopped.

Finds the processes whose `CLUSTERKIT_HOME` is `home`, even if their supervisor has died, and returns them as
`processes` (`pid`, `command`). Sends SIGTERM to the top-level processes, and SIGKILL to
all that remain after `timeout` seconds.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_processes import Process, belongs_to, cluster_processes, describe

DOCUMENTATION = """
module: leftover_processes
short_description: Terminate the processes that a stopped cluster has left
description:
  - Finds the processes by their CLUSTERKIT_HOME. Sends SIGTERM, and SIGKILL after a timeout.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

# Long command lines, such as Erlang's, are truncated to this many characters.
_MAX_COMMAND_LENGTH = 200

# Seconds the kernel may need after SIGKILL.
_KILL_TIMEOUT = 5.0


def send_signal(processes: Iterable[Process], home: str, number: signal.Signals) -> None:
    """Send signal `number` to `processes`. Skip a PID that has been reused outside the cluster."""
    for process in processes:
        if belongs_to(process.pid, home):
            try:
                os.kill(process.pid, number)
            except ProcessLookupError:
                continue


def wait_for_exit(processes: Iterable[Process], timeout: float) -> list[Process]:
    """Wait up to `timeout` seconds for the processes to exit, and return those still running."""
    deadline = time.monotonic() + timeout
    left = list(processes)
    while left and time.monotonic() < deadline:
        time.sleep(0.05)
        left = [process for process in left if describe(process.pid)]
    return left


def terminate(home: str, timeout: float) -> tuple[list[Process], list[Process]]:
    """Terminate the cluster's processes. Return the processes found and the processes still running."""
    leftovers = cluster_processes(home)
    pids = {process.pid for process in leftovers}
    # Signal only top-level processes: a worker shuts down its own children gracefully.
    send_signal((process for process in leftovers if process.parent not in pids), home, signal.SIGTERM)
    if wait_for_exit(leftovers, timeout):
        # List them again: an exiting process may have started another.
        send_signal(cluster_processes(home), home, signal.SIGKILL)
        wait_for_exit(cluster_processes(home), _KILL_TIMEOUT)
    return leftovers, cluster_processes(home)


def as_result(processes: Iterable[Process]) -> list[dict[str, Any]]:
    """Format processes for the module's result."""
    return [{"pid": process.pid, "command": process.command[:_MAX_COMMAND_LENGTH]} for process in processes]


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "home": {"type": "path", "required": True},
            "timeout": {"type": "int", "default": 10},
        },
        supports_check_mode=True,
    )
    home = os.path.realpath(module.params["home"])
    if module.check_mode:
        leftovers = cluster_processes(home)
        module.exit_json(changed=bool(leftovers), processes=as_result(leftovers))
    leftovers, left = terminate(home, module.params["timeout"])
    if left:
        names = ", ".join(f"{process.pid} ({process.command[:60]})" for process in left)
        module.fail_json(msg=f"these processes of the cluster in {home} survived SIGKILL: {names}")
    module.exit_json(changed=bool(leftovers), processes=as_result(leftovers))


if __name__ == "__main__":
    main()
