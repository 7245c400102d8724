"""Ansible callback: abort the run when a host is unreachable in a play with `any_errors_fatal`.

Ansible aborts only that play's current batch, then continues with the next batch and the next play
(findings/ansible-goes-on-after-an-unreachable-host-despite-any-errors-fatal.sh). A rolling release would
switch the schedulers to a release that one worker host does not have.
"""

from __future__ import annotations

import sys
from typing import Any

from ansible.errors import ExitCode

from ansible.plugins.callback import CallbackBase


class CallbackModule(CallbackBase):
    """Exits before the next batch or play, so that the other hosts of this one still run their rescue."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "fatal_unreachable"

    _fatal = False

    def v2_runner_on_unreachable(self, result: Any) -> None:
        """Record whether the error is fatal."""
        self._fatal |= bool(result.task.any_errors_fatal and not result.task.ignore_unreachable)

    def v2_playbook_on_play_start(self, _play: Any) -> None:
        """Exit after a fatal error. Ansible would turn any other exception into a warning."""
        if self._fatal:
            sys.exit(ExitCode.HOST_UNREACHABLE)
