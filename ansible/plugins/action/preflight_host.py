"""Ansible action: measure the host's clock skew and pass it to the `preflight_host` module.

The local clock is read before and after querying the host, so that the round trip, which can take many
seconds on a busy machine, does not count as skew.
"""

from __future__ import annotations

import time
from typing import Any

from ansible.errors import AnsibleActionFail

from ansible.plugins.action import ActionBase


def clock_skew(clock: float, before: float, after: float) -> float:
    """Return how many seconds the host's `clock` is ahead (positive) or behind (negative).

    `before` and `after` are the local times around the reading of `clock`. Between them, the skew is 0.
    """
    return max(clock - after, 0.0) + min(clock - before, 0.0)


class ActionModule(ActionBase):
    """Measures the host's clock skew (unless `clock_tolerance` is 0), then runs `preflight_host`."""

    def run(self, tmp: Any = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        """Run the `preflight_host` module with the measured clock skew, and return its result."""
        result: dict[str, Any] = super().run(tmp, task_vars)
        arguments = dict(self._task.args)
        if int(arguments.get("clock_tolerance") or 0):
            arguments["clock_ahead"] = self._measure_skew()
        result.update(self._execute_module(module_args=arguments, task_vars=task_vars))
        return result

    def _measure_skew(self) -> float:
        before = time.time()
        output = self._low_level_execute_command("date +%s.%N", sudoable=False)
        after = time.time()
        try:
            return clock_skew(float(output["stdout"].split()[-1]), before, after)
        except (IndexError, ValueError):
            raise AnsibleActionFail(
                f"cannot read the host's clock; `date` printed: {output['stdout']}{output['stderr']}"
            ) from None
