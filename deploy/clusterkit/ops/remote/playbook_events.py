"""Turn the events of a running playbook into its `Outcome`, and into progress."""

import json
import os
from typing import Any

from clusterkit.ops.common import host_keys, ssh_errors
from clusterkit.ops.remote import stopping
from clusterkit.ops.remote.outcomes import Failure, Outcome, Step
from clusterkit.ops.remote.timings import TaskRun
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster

#: Control-flow actions, which the progress display leaves out.
_CONTROL_ACTIONS = {"include_role", "include_tasks", "set_fact", "assert"}
#: Marks the result of a host whose SSH key was refused.
HOST_KEY_REFUSED = "host_key_refused"


class Listener:
    """Reads the events of one run."""

    def __init__(self, cluster: Cluster, outcome: Outcome, progress: Progress | None) -> None:
        self._cluster = cluster
        self._outcome = outcome
        self._progress = progress
        self._play = ""
        self._started: dict[str, float] = {}
        """Host -> Unix time at which its current task started."""
        self._stop_hints: dict[str, str] = {}
        """Host -> progress hint for its next task that stops services."""

    def read(self, descriptor: int) -> None:
        """Handle the events of the callback `events` until the pipe ends, and close the pipe."""
        os.set_blocking(descriptor, True)
        with os.fdopen(descriptor, "rb") as lines:
            for line in lines:
                if line.endswith(b"\n"):  # a killed Ansible may leave part of a line
                    self.handle(json.loads(line))

    def handle(self, event: dict[str, Any]) -> None:
        """Add ``event`` to the outcome, and show it."""
        kind, host, result = event["kind"], event.get("host", ""), event.get("result", {})
        if kind == "play":
            self._play = event["name"]
            if not self._outcome.failures:
                self._outcome.plays += 1
            return
        if self._progress:
            self._show(self._progress, event)
        if kind == "start":
            self._started[host] = event["time"]
        elif kind == "ok":
            for variable in event["variables"]:
                self._outcome.results.setdefault(variable, {})[host] = result
            self._outcome.steps.append(Step(event["task"], event["action"], host, result))
            times = self._started.get(host, event["time"]), event["time"]
            self._outcome.ran.append(TaskRun(self._play, event["task"], host, *times, event["uuid"]))
        elif kind in {"failed", "unreachable"}:
            explained = _explained(result, is_unreachable=kind == "unreachable")
            self._outcome.failures.append(Failure(event["task"], host, explained, tuple(event["secrets"])))

    def _show(self, progress: Progress, event: dict[str, Any]) -> None:
        kind, task, host = event["kind"], event["task"], event["host"]
        action = event["action"].rpartition(".")[2]
        if kind == "start":
            progress.start(self._play)  # not at the play's start, because a play may have no hosts
            progress.start_step(
                host, task, self._stop_hints.get(host, "") if action in stopping.ACTIONS else ""
            )
        else:
            progress.finish_step(host)
            if action in stopping.ACTIONS and kind != "skipped":
                self._stop_hints.pop(host, None)  # a hint applies to one task only
        if kind == "ok":
            facts = event["result"].get("ansible_facts") or {}
            if stopping.FACT in facts:
                self._stop_hints[host] = stopping.hint(self._cluster, facts[stopping.FACT])
            if action not in _CONTROL_ACTIONS:
                progress.done(f"{host}: {task}", changed=bool(event["result"].get("changed")))


def _explained(result: dict[str, Any], *, is_unreachable: bool) -> dict[str, Any]:
    """Return a failed task's result, with a known error of SSH replaced by its explanation."""
    if not is_unreachable:
        cause = ssh_errors.explain(str(result.get("module_stderr")))
        return {"msg": cause} if cause else result
    if refusal := host_keys.explain(str(result.get("msg"))):
        return {**result, "msg": refusal, HOST_KEY_REFUSED: True}
    return {**result, "msg": ssh_errors.explain(str(result.get("msg"))) or result.get("msg")}
