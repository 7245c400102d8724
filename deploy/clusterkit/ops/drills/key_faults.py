"""Drills of the task options that group calls by a key. Each fault is a context manager."""

from __future__ import annotations

import contextlib
import itertools
import time
from typing import TYPE_CHECKING, Final

from clusterkit.ops.common.errors import DeployError
from clusterkit.ops.drills.executions import Store
from clusterkit.ops.drills.fault_actions import pool_child
from clusterkit.ops.drills.publish_log import SPECIAL, task_id
from clusterkit.runtime._builtin import drill

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from clusterkit.ops.drills.context import FaultContext

_LIMITED_TASKS: Final = 40
#: Seconds that the tasks may take.
_TIMEOUT: Final = 300.0


def most_at_once(runs: Iterable[tuple[float, float]]) -> int:
    """Return the largest number of ``runs``, each given as (start, end), that overlap."""
    changes = sorted(change for start, end in runs for change in ((start, 1), (end, -1)))
    return max(itertools.accumulate(change for _, change in changes), default=0)


def _wait_for(store: Store, ids: list[str]) -> None:
    give_up_at = time.monotonic() + _TIMEOUT
    while len(store.results(ids)) < len(ids) and time.monotonic() < give_up_at:
        time.sleep(0.5)


@contextlib.contextmanager
def limit(context: FaultContext) -> Iterator[None]:
    """Send tasks with one concurrency key to all queues, and kill pool processes while the tasks run.

    Raises:
        DeployError: more tasks ran at once than the limit allows.
    """
    numbers = range(SPECIAL, SPECIAL + _LIMITED_TASKS)
    context.log(f"{_LIMITED_TASKS} tasks with one key and concurrency_limit={drill.LIMIT}")
    context.mark_start()
    for number, queue in zip(numbers, itertools.cycle(context.cluster.queues)):
        context.sender.send(number, queue, name=drill.LIMITED)
    store = Store(context.cluster.state_dir / "operator.json", context.drill)
    with pool_child(context):
        _wait_for(store, [task_id(context.drill, number) for number in numbers])
    context.mark_end()
    most = most_at_once(
        (run.start, run.end) for run in store.executions() if run.number in numbers and run.end
    )
    context.log(f"at most {most} of them ran at once")
    if most > drill.LIMIT:
        raise DeployError(
            f"{most} tasks of one key ran at once, but their concurrency_limit is {drill.LIMIT}",
            next_step="check that the worker hosts' clocks agree, and that no node is in degraded mode",
        )
    yield
