"""Ansible callback: in each playbook run, fail the first step that has not failed in an earlier run.

The file in $FAILED_STEPS lists the steps that have failed, one on each line.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from ansible.template import trust_as_template

from ansible.plugins.callback import CallbackBase

#: These change nothing on a host, so their failure equals that of the next step.
_CONTROL = ("include_role", "include_tasks", "set_fact", "meta")
_FAILURE = "undef('injected failure')"


class CallbackModule(CallbackBase):
    """Adds a condition that raises. Ansible evaluates it only if the step's own conditions hold."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NEEDS_ENABLED = True

    _play = _step = ""
    _has_failed = False

    def v2_playbook_on_play_start(self, play: Any) -> None:
        self._play = play.name

    def v2_playbook_on_task_start(self, task: Any, is_conditional: bool) -> None:
        self._step = f"{self._play}: {task.name}"
        failed = Path(os.environ["FAILED_STEPS"]).read_text().splitlines()
        if not (self._has_failed or self._step in failed or task.action.endswith(_CONTROL)):
            task.when = [*task.when, trust_as_template(_FAILURE)]

    def v2_runner_on_failed(self, result: Any, ignore_errors: bool = False) -> None:
        if not self._has_failed:  # later failures are those of `rescue` tasks
            self._has_failed = True
            with Path(os.environ["FAILED_STEPS"]).open("a") as file:
                file.write(self._step + "\n")
