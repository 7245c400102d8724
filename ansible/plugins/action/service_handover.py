"""Ansible action: wait until newly started services are ready, using a command on the control machine.

The task fails with the command's stderr if the command fails, and fails early if a service exits on the host.
Unlike a task delegated to localhost, this action never uses `become`, so it needs no local root access.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
from typing import Any

from ansible.errors import AnsibleConnectionFailure

from ansible.plugins.action import ActionBase

# Seconds between checks that the playbook is still running.
_INTERVAL = 4.0
# The same for the services, at most. Each check is an SSH command, so the interval doubles up to this.
_MAX_INTERVAL = 16.0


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
        interval, checked = _INTERVAL, time.monotonic()
        with subprocess.Popen(
            [*options["command"], host, json.dumps(unverified), json.dumps(options["queues"])],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as command:
            while True:
                try:
                    output, errors = command.communicate(timeout=_INTERVAL)
                except subprocess.TimeoutExpired:
                    if os.getppid() != playbook:  # Ctrl-C kills the playbook, but not this fork
                        command.kill()
                        return "the playbook was stopped", [], []
                    if time.monotonic() - checked < interval:
                        continue
                    interval, checked = min(2 * interval, _MAX_INTERVAL), time.monotonic()
                    if not (exited := self._exited()):
                        continue
                    command.kill()
                else:
                    # A service that has exited since the last check must neither pass nor count as slow.
                    is_fresh = not command.returncode and time.monotonic() - checked < _INTERVAL
                    if is_fresh or not (exited := self._exited()):
                        failure = errors.strip() or f"exit status {command.returncode}"
                        return (failure, output.split(), []) if command.returncode else ("", [], [])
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
