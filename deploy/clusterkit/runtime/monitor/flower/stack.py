"""The Stack page, to which the Task page of a running task leads an administrator."""

from __future__ import annotations

import asyncio
import base64
from typing import Any

from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.contract.replies import stack_text
from clusterkit.runtime.monitor.flower.page import Page
from clusterkit.runtime.monitor.queues import running


class StackPage(Page):
    """Shows `running.stack`. With the query `sample`, it first samples the task for ``seconds``."""

    name, path, tab, seconds = "stack", "/stack/(.+)", "Tasks", 10
    is_restricted = True  # a viewer may not give workers any work
    stack_text = staticmethod(stack_text)

    async def contents(self, *path: str) -> dict[str, Any]:
        """Return the task with its stack, and its samples as a file for speedscope."""
        if self.get_query_argument("sample", ""):
            # This is audited because it gives the worker work, unlike other views.
            command = ("task", "stack", *path, f"--seconds={self.seconds}")
            entry = self.site.journal.begin(self.who, command, "sample")
            await asyncio.to_thread(self.site.journal.run, entry, lambda: self._sample(path[0]))
            task = self._sampled
        else:
            task = await asyncio.to_thread(running.stack, self.capp, self.site.store, path[0], 0)
        return {"task": task, "speedscope": base64.b64encode(running.speedscope(task).encode()).decode()}

    def _sample(self, task_id: str) -> Result:
        self._sampled = running.stack(self.capp, self.site.store, task_id, self.seconds)
        return Result(Outcome.DONE, f"Sampled {self._sampled['name']} for {self.seconds} s.")
