"""Ansible action: wait until newly started services are ready, using a command on the control machine.

The task fails with the command's stderr if the command fails, and fails early if a service exits on the host.
Unlike a task delegated to localhost, this action never uses `become`, so it needs no local root access.
"""

from __future__ import annotations

import contextlib
import subprocess
from typing import Any

from ansible.errors import AnsibleConnectionFailure

from ansible.plugins.action import ActionBase

# Seconds between checks of the services. Each check runs a module, which competes with them for CPU.
_CHECK_INTERVAL = 10.0
# Seconds before the first check. By then most services are ready, or have exited if they cannot start.
_FIRST_CHECK_DELAY = 7.0


class ActionModule(ActionBase):
    """Waits for new services to become ready, by running the command `argv` on the control machine.

    `pids` maps each service to its process ID; the task fails early if one of those processes exits. The
    command must print the names of the services that are not ready. The first name is returned as `service`.
    """

    def run(self, tmp: Any = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return a failed result if the new services do not become ready. Changes nothing on the host."""
        result: dict[str, Any] = super().run(tmp, task_vars)
        failure, services = self._wait(task_vars)
        if failure:
            result.update(failed=True, msg=failure, service=next(iter(services), ""))
        return {**result, "changed": False}

    def _wait(self, task_vars: dict[str, Any] | None) -> tuple[str, list[str]]:
        """Return the failure message (empty on success) and the names of the failed services."""
        with subprocess.Popen(
            [str(word) for word in self._task.args["argv"]],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as command:
            pause = _FIRST_CHECK_DELAY
            while True:
                try:
                    output, errors = command.communicate(timeout=pause)
                except subprocess.TimeoutExpired:
                    pause = _CHECK_INTERVAL
                    if exited := self._exited(task_vars):
                        command.kill()
                        return (
                            f"{', '.join(exited)} exited during start-up; no running node was stopped",
                            exited,
                        )
                else:
                    failure = errors.strip() or f"exit status {command.returncode}"
                    return (failure if command.returncode else ""), output.split()

    def _exited(self, task_vars: dict[str, Any] | None) -> list[str]:
        """Return the services whose main process has exited or changed. Ignores connection failures."""
        found: dict[str, Any] = {}
        with contextlib.suppress(AnsibleConnectionFailure):
            arguments = {name: self._task.args[name] for name in ("backend", "home")}
            found = self._execute_module("service_control", module_args=arguments, task_vars=task_vars)
        current = {service["name"]: service["pid"] for service in found.get("services", ())}
        return [
            name for name, pid in self._task.args["pids"].items() if not pid or current.get(name, pid) != pid
        ]
