"""Stands in for the `Dispatcher` under the `task_queue` fixture, where no worker runs.

Each call runs before `submit` or `map` returns, through the same encoding and checks as on a cluster. Waiting
for `drain()` would block the code under test, which usually asks for the result at once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compute import attachments, call_values, calls, outcomes

if TYPE_CHECKING:
    from celery import Celery

    from clusterkit.runtime.compute.chunks import Chunk, Outcomes, Work


class InlineDispatcher:
    """Runs an executor's calls in the thread that submits them."""

    def __init__(self, app: Celery, work: Work) -> None:
        # Without `app=`, the current app may not be the one that workers run.
        self._app = next((known for known in (app, *apps.existing()) if calls.allowed(known)), app)
        self._work, self.encoding = work, call_values.of_sender(self._app)
        self._outcomes = outcomes.Reader(work, self.encoding)

    def wake(self) -> None:
        """Run all waiting calls."""
        while chunk := self._work.next_chunk(0, 1, 0.0):
            chunk.start()
            chunk.settle(*self._run(chunk))

    def _run(self, chunk: Chunk) -> Outcomes:
        values = {value.name: value.data for value in chunk.stored}
        attached = b"".join(chunk.common.attached + chunk.calls.attached)
        outcome = calls.run(
            self._app,
            chunk.function,
            chunk.calls.text,
            stop=chunk.stop,
            flat=chunk.flat,
            common=chunk.common.text,
            reader=attachments.Reader(attached, lambda name, _: memoryview(bytearray(values[name]))),
            encoding=self.encoding.name,
            references=True,
        )
        return self._outcomes.read(chunk, outcomes.parsed(attachments.packed(calls.as_json(outcome))))

    def check_room(self, size: int) -> None:
        """Accept any size: the limit depends on the cluster."""

    def cancel_scope(self, scope: str) -> None:
        """Do nothing: no call waits."""

    def cancel_all(self) -> None:
        """Do nothing: no call waits."""

    def close(self) -> None:
        """Do nothing: there is no thread."""

    join = close
