"""Ansible callback: abort the run when a host is unreachable in a play with `any_errors_fatal`.

By default, Ansible aborts only the current batch, then continues with the next batch and the next play
(tests/upstream/ansible-goes-on-after-an-unreachable-host-despite-any-errors-fatal.sh). A rolling
deployment would then switch the schedulers to an app version that the unreachable worker host does not have.
"""

from __future__ import annotations

import sys
from typing import Any

from ansible.errors import ExitCode

from ansible.plugins.callback import CallbackBase


class CallbackModule(CallbackBase):
    """Exits Ansible after an unreachable host, once the current batch has run its `rescue` tasks."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "fatal_unreachable"

    _fatal = False

    def v2_runner_on_unreachable(self, result: Any) -> None:
        """Record that the run must be aborted, if the failed task has `any_errors_fatal`."""
        self._fatal |= bool(result.task.any_errors_fatal and not result.task.ignore_unreachable)

    def v2_playbook_on_play_start(self, _play: Any) -> None:
        """Call sys.exit if a host was unreachable. Ansible would only warn about an ordinary exception."""
        if self._fatal:
            sys.exit(ExitCode.HOST_UNREACHABLE)
