"""Ansible action: run the `services` module, then wait until the clusterkit command accepts the new services.

The task fails with the reasons in the command's reply, and fails early if a service exits on the host.
A task of its own for the wait would cost the control machine another process for each host.
"""

from __future__ import annotations

import json
import os
import select
import socket
import time
from typing import Any

from ansible.errors import AnsibleConnectionFailure

from ansible.plugins.action import ActionBase

# Seconds between checks that the playbook is still running.
_INTERVAL = 4.0
# The same for the services, at most. Each check is an SSH command, so the interval doubles up to this.
_MAX_INTERVAL = 16.0
_STOPPED = "the playbook was stopped"
_NO_REPLY = "the clusterkit command did not answer the readiness check"


def _reply(server: socket.socket) -> tuple[list[str], str]:
    """Return the services that are not ready, and the failure message. A missing reply is a failure."""
    try:
        with server.makefile("rb") as reply:
            services, reasons = json.load(reply)
    except (OSError, ValueError):
        return [], _NO_REPLY
    return services.split(), reasons.strip()


class ActionModule(ActionBase):
    """Runs the module. With `socket`, also asks `clusterkit.ops.remote.handover_server` at that path.

    `queues` has the queues of each worker node. The reply names the services that are not ready. The first
    name is returned as `service`. `exited` lists the services whose process has exited.
    """

    def run(self, tmp: Any = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return the module's result, marked as failed if the new services do not become ready."""
        result: dict[str, Any] = super().run(tmp, task_vars)
        arguments, playbook = dict(self._task.args), os.getppid()
        path, queues = arguments.pop("socket", ""), arguments.pop("queues", {})
        result |= self._execute_module(module_args=arguments, task_vars=task_vars)
        self._remove_tmp_path(self._connection._shell.tmpdir)  # noqa: SLF001 - as Ansible's do
        if path and not result.get("failed") and (result["joining"] or result["started"]):
            host = (task_vars or {})["inventory_hostname"]
            failure, services, exited = self._wait(path, host, queues, result, playbook)
            if failure:
                result.update(failed=True, msg=failure, service=next(iter(services), ""), exited=exited)
        return result

    def _wait(
        self, path: str, host: str, queues: dict[str, list[str]], applied: dict[str, Any], playbook: int
    ) -> tuple[str, list[str], list[str]]:
        """Return the failure message (empty on success), the failed services, and those that exited."""
        if os.getppid() != playbook:  # Ctrl-C kills the playbook, but not this fork
            return _STOPPED, [], []
        # A node that was down may also take over a queue.
        started = [{"name": name, "replaces": ""} for name in applied["started"]]
        unverified = [*applied["joining"], *started]
        interval, checked = _INTERVAL, time.monotonic()
        request = [host, json.dumps(unverified), json.dumps(queues)]
        with socket.socket(socket.AF_UNIX) as server:  # closing it cancels the check
            try:
                server.connect(path)
                server.sendall(json.dumps(request).encode() + b"\n")
            except OSError as error:
                return f"{_NO_REPLY}: {error}", [], []
            while True:
                if select.select([server], [], [], _INTERVAL)[0]:
                    services, failure = _reply(server)
                    # A service that has exited since the last check must neither pass nor count as slow.
                    is_fresh = not failure and time.monotonic() - checked < _INTERVAL
                    if is_fresh or not (exited := self._exited(applied)):
                        return failure, services, []
                else:
                    if os.getppid() != playbook:
                        return _STOPPED, [], []
                    if time.monotonic() - checked < interval:
                        continue
                    interval, checked = min(2 * interval, _MAX_INTERVAL), time.monotonic()
                    if not (exited := self._exited(applied)):
                        continue
                return f"{', '.join(exited)} exited during start-up", exited, exited

    def _exited(self, applied: dict[str, Any]) -> list[str]:
        """Return the services whose main process has exited. Ignores connection failures."""
        new = {*applied["started"], *(slot["name"] for slot in applied["joining"])}
        pids = {name: str(int(pid)) for name, pid in applied["pids"].items() if name in new}
        # Not a module, which would compete with the starting services for CPU.
        script = f"for pid in {' '.join(pids.values())}; do test -d /proc/$pid || echo $pid; done"
        try:
            gone = self._low_level_execute_command(script)["stdout"].split()
        except AnsibleConnectionFailure:
            return []
        return [name for name, pid in pids.items() if pid in gone]
