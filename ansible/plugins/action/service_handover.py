"""Ansible action: wait until newly started services are ready, using a command on the control machine.

The task fails with the command's stderr if the command fails, and fails early if a service exits on the host.
Unlike a task delegated to localhost, this action never uses `become`, so it needs no local root access.
"""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

from ansible.errors import AnsibleConnectionFailure

from ansible.plugins.action import ActionBase

# Seconds between checks that the services are still running.
_CHECK_INTERVAL = 4.0


class ActionModule(ActionBase):
    """Waits for new services to become ready, by running `command` on the control machine.

    `services` is the result of the module `services`, and `queues` has the queues of each worker node. The
    command must print the names of the services that are not ready. The first name is returned as `service`.
    `exited` lists the services whose process has exited.
    """

    def run(self, tmp: Any = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return a failed result if the new services do not become ready. Changes nothing on the host."""
        result: dict[str, Any] = super().run(tmp, task_vars)
        failure, services, exited = self._wait((task_vars or {})["inventory_hostname"])
        if failure:
            result.update(failed=True, msg=failure, service=next(iter(services), ""), exited=exited)
        return {**result, "changed": False}

    def _wait(self, host: str) -> tuple[str, list[str], list[str]]:
        """Return the failure message (empty on success), the failed services, and those that exited."""
        options, playbook = self._task.args, os.getppid()
        # A node that was down may also take over a queue.
        started = [{"name": name, "replaces": ""} for name in options["services"]["started"]]
        unverified = [*options["services"]["joining"], *started]
        with subprocess.Popen(
            [*options["command"], host, json.dumps(unverified), json.dumps(options["queues"])],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as command:
            while True:
                try:
                    output, errors = command.communicate(timeout=_CHECK_INTERVAL)
                except subprocess.TimeoutExpired:
                    if os.getppid() != playbook:  # Ctrl-C kills the playbook, but not this fork
                        command.kill()
                        return "the playbook was stopped", [], []
                    if not (exited := self._exited()):
                        continue
                    command.kill()
                else:
                    if not command.returncode:
                        return "", [], []
                    # A service that has exited since the last check must not be reported as slow.
                    if not (exited := self._exited()):
                        return errors.strip() or f"exit status {command.returncode}", output.split(), []
                return f"{', '.join(exited)} exited during start-up", exited, exited

    def _exited(self) -> list[str]:
        """Return the services whose main process has exited. Ignores connection failures."""
        applied = self._task.args["services"]
        new = {*applied["started"], *(slot["name"] for slot in applied["joining"])}
        pids = {name: str(int(pid)) for name, pid in applied["pids"].items() if name in new}
        # Not a module, which would compete with the starting services for CPU.
        script = f"for pid in {' '.join(pids.values())}; do test -d /proc/$pid || echo $pid; done"
        try:
            gone = self._low_level_execute_command(script)["stdout"].split()
        except AnsibleConnectionFailure:
            return []
        return [name for name, pid in pids.items() if pid in gone]
