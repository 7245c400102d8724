"""Ansible action: run a command on the control machine that waits for new services, while these run.

Unlike a task delegated to localhost it becomes nobody else there: who deploys to hosts as root need not be
root at home. A command that fails fails the task, with what it said as the message; so does a service that
ends, which the command could only wait for.
"""

from __future__ import annotations

import contextlib
import subprocess
from typing import Any

from ansible.errors import AnsibleConnectionFailure

from ansible.plugins.action import ActionBase

# Seconds between two looks at the services. Each starts a module on the host, which then has less for them.
_PAUSE = 10.0
# Seconds until the first look: most services serve by then, and most that cannot start have exited.
_FIRST_PAUSE = 4.0


class ActionModule(ActionBase):
    """Runs the command `argv`, a list, for the services in `pids` as the module `services` returned it.

    `backend` and `home` are those of the module `service_control`. Nothing is changed on the host. The
    command prints the services that do not serve. Most fail for one reason: `service` is the first of them.
    """

    def run(self, tmp: Any = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Run it and return why the services do not take over, if they do not."""
        result: dict[str, Any] = super().run(tmp, task_vars)
        failure, services = self._wait(task_vars)
        if failure:
            result.update(failed=True, msg=failure, service=next(iter(services), ""))
        return {**result, "changed": False}

    def _wait(self, task_vars: dict[str, Any] | None) -> tuple[str, list[str]]:
        """Return what is wrong, and with which services."""
        with subprocess.Popen(
            [str(word) for word in self._task.args["argv"]],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as command:
            pause = _FIRST_PAUSE
            while True:
                try:
                    output, said = command.communicate(timeout=pause)
                except subprocess.TimeoutExpired:
                    pause = _PAUSE
                    if ended := self._ended(task_vars):
                        command.kill()
                        return (
                            f"{', '.join(ended)} exited during start-up; no running node was stopped",
                            ended,
                        )
                else:
                    failure = said.strip() or f"exit status {command.returncode}"
                    return (failure if command.returncode else ""), output.split()

    def _ended(self, task_vars: dict[str, Any] | None) -> list[str]:
        """Return the services whose process is another one by now, or none; those of a host that answers."""
        found: dict[str, Any] = {}
        with contextlib.suppress(AnsibleConnectionFailure):
            arguments = {name: self._task.args[name] for name in ("backend", "home")}
            found = self._execute_module("service_control", module_args=arguments, task_vars=task_vars)
        there = {service["name"]: service["pid"] for service in found.get("services", ())}
        return [
            name for name, pid in self._task.args["pids"].items() if not pid or there.get(name, pid) != pid
        ]
