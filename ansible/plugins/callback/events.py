"""Ansible callback: send plays, tasks and results to the clusterkit command, as JSON lines in a named pipe.

Ansible replaces every secret that a run has seen in all later results, also in keys and numbers.
That would damage the data that clusterkit reads, so this plugin alone takes the original result
(tests/upstream/ansible-blanks-out-in-all-results-what-was-once-a-password.sh). Ansible's output and all other
callbacks stay masked.

Turning the masking off would let modules' secrets reach the log. A task that saved registered results to a
file would miss failures, and the file could outlive a killed command. Allow a new minor version of
ansible-core only after `test_a_secret_damages_no_later_result` has passed on it.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from typing import Any

from ansible.module_utils.secrets import _secret_masker

from ansible.plugins.callback import CallbackBase


def _unmasked(result: Any) -> tuple[dict[str, Any], list[str]]:
    """Return a task's result, and the secrets that Ansible would have masked in it."""
    # Ansible has no public way to read either.
    original = result._CallbackTaskResult__utr  # noqa: SLF001
    values = original.as_result_dict(
        for_callback=True, censor_callback_result=result.task.no_log or original.no_log
    )
    return values, list(_secret_masker.secrets_in_json(json.dumps(values, default=str)))


def _send(kind: str, **fields: Any) -> None:
    line = json.dumps({"kind": kind, "time": time.time(), **fields}, default=str)
    # OSError: the command has died, and its watchdog stops this run.
    with (
        contextlib.suppress(OSError),
        os.fdopen(os.open(os.environ["CLUSTERKIT_EVENTS"], os.O_WRONLY | os.O_NONBLOCK), "w") as pipe,
    ):
        os.set_blocking(pipe.fileno(), True)
        pipe.write(line + "\n")


def _describe(host: Any, task: Any) -> dict[str, Any]:
    return {
        "host": host.name,
        "task": task.name or task.action,
        "action": task.action,
        "uuid": task._uuid,  # noqa: SLF001 - as in Ansible's own callbacks
        "variables": list(task.register or ()),
    }


def _send_result(kind: str, result: Any) -> None:
    try:
        values, secrets = _unmasked(result)
        _send(kind, **_describe(result.host, result.task), result=values, secrets=secrets)
    except Exception as error:  # noqa: BLE001 - Ansible would only warn, and continue without the result
        sys.exit(f"clusterkit cannot read the results of this version of Ansible: {error!r}")


class CallbackModule(CallbackBase):
    """Writes to the pipe in $CLUSTERKIT_EVENTS, which `clusterkit.ops.remote.playbook` reads."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "events"
    CALLBACK_NEEDS_ENABLED = "CLUSTERKIT_EVENTS" not in os.environ

    def v2_playbook_on_play_start(self, play: Any) -> None:
        """Send the play's name, once for each `serial` batch."""
        _send("play", name=play.get_name())

    def v2_runner_on_start(self, host: Any, task: Any) -> None:
        """Send the task that starts on a host."""
        _send("start", **_describe(host, task))

    def v2_runner_on_skipped(self, result: Any) -> None:
        """Send the task that a host has skipped."""
        _send("skipped", **_describe(result.host, result.task))

    def v2_runner_on_ok(self, result: Any) -> None:
        """Send the result of a successful task."""
        _send_result("ok", result)

    def v2_runner_on_failed(self, result: Any, *, ignore_errors: bool = False) -> None:
        """Send the result of a failed task."""
        _send_result("ignored" if ignore_errors else "failed", result)

    def v2_runner_on_unreachable(self, result: Any) -> None:
        """Send the error of a host that SSH cannot reach."""
        _send_result("unreachable", result)
