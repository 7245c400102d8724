"""The drill that takes one long task with checkpoints through releases and a crash."""

from __future__ import annotations

import contextlib
import itertools
import json
from typing import TYPE_CHECKING, Any, Final

from clusterkit.extras.drills.context import prefork_queue
from clusterkit.extras.drills.fault_actions import rolling_release
from clusterkit.ops.build.images import until
from clusterkit.ops.common.errors import DeployError
from clusterkit.runtime._builtin import drill

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery import Celery

    from clusterkit.extras.drills.context import FaultContext

ITEMS: Final = 10_000
#: Seconds that the task may take to resume, and to finish.
_TIMEOUT: Final = 300.0


class LongTask:
    """One call of `drill.LONG`, which is slow until `hurry` is called. ``app`` is the operator's."""

    def __init__(self, app: Celery, name: str, queue: str | None, items: int = ITEMS) -> None:
        self._store, self._key, self._items = app.backend.client, drill.key(name), items
        self.signature = app.signature(drill.LONG, [name, items], queue=queue)

    def next_item(self) -> dict[str, Any]:
        """Wait until the task does another item, and return its record, or raise `DeployError`."""
        before = self._store.llen(self._key)
        if not until(lambda: self._store.llen(self._key) > before, _TIMEOUT, pause=0.2):
            raise DeployError(f"the drill failed: the long task made no progress for {_TIMEOUT:g} s")
        return dict(json.loads(self._store.lindex(self._key, -1)))

    def hurry(self) -> None:
        """Signal the task to process its remaining items without delay."""
        self._store.set(f"{self._key}:hurry", 1, ex=round(_TIMEOUT))

    def repeats(self) -> dict[str, int]:
        """Return, for each run but the last, how many of its items the next run repeated.

        Raises:
            DeployError: an item was skipped.
        """
        runs: dict[str, set[int]] = {}
        for record in map(json.loads, self._store.lrange(self._key, 0, -1)):
            runs.setdefault(record["run"], set()).add(record["number"])
        if missing := set(range(self._items)).difference(*runs.values()):
            raise DeployError(f"the drill failed: the long task skipped {len(missing)} items")
        return {run: len(runs[run] & runs[later]) for run, later in itertools.pairwise(runs)}


@contextlib.contextmanager
def resumed(context: FaultContext) -> Iterator[None]:
    """Check that a long task resumes after a release, a rollback and the death of its process.

    Raises:
        DeployError: the task skipped an item, or repeated one although it was not killed.
    """
    task = LongTask(context.app, f"{context.drill}:long", prefork_queue(context.cluster))
    result = task.signature.delay()
    try:
        task.next_item()
        with rolling_release(context):
            killed = task.next_item()
        context.log(f"kill -9 of the long task's process on {killed['node']}, at item {killed['number']}")
        context.inject(f"kill -s KILL {killed['pid']}", killed["node"].partition("@")[2])
        task.next_item()
    finally:
        task.hurry()
    until(result.ready, _TIMEOUT, pause=0.5)
    context.mark_end()
    repeats = task.repeats()
    context.log(f"{ITEMS:,} items in {len(repeats) + 1} runs; repeated: {sum(repeats.values())}")
    if any(count for run, count in repeats.items() if run != killed["run"]):
        raise DeployError(
            "the drill failed: the long task repeated items after a graceful stop",
            next_step=f"look for {result.id} in the output of {context.cluster.command('cluster logs')}",
        )
    yield
