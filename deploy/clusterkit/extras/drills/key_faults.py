"""Fault-injection tests of clusterkit's task options `concurrency_limit` and `unique` (deduplication)."""

import contextlib
import itertools
from typing import Final
lazy from collections.abc import Iterable, Iterator

from clusterkit.extras.drills.context import FaultContext, loaded_queues
from clusterkit.extras.drills.fault_actions import pool_child
from clusterkit.extras.drills.publish_log import SPECIAL, task_id
from clusterkit.ops.build.images import until
from clusterkit.ops.common.errors import DeployError
from clusterkit.runtime.core.builtin import drill

_LIMITED_TASKS: Final = 40
_UNIQUE_CALLS, _UNIQUE_KEYS = 200, 5
#: Seconds that the tasks may take.
_TIMEOUT: Final = 300.0


def most_at_once(runs: Iterable[tuple[float, float]]) -> int:
    """Return the largest number of ``runs``, each given as (start, end), that overlap."""
    changes = sorted(change for start, end in runs for change in ((start, 1), (end, -1)))
    return max(itertools.accumulate(change for _, change in changes), default=0)


def _kill_and_wait(context: FaultContext, ids: list[str]) -> None:
    """Kill pool processes, then wait until the tasks ``ids`` have results. A timeout is not an error."""
    store = context.open_store()
    with pool_child(context):
        until(lambda: len(store.results(ids)) == len(ids), _TIMEOUT, pause=0.5)
    context.mark_end()


@contextlib.contextmanager
def limit(context: FaultContext) -> Iterator[None]:
    """Check that tasks in different queues obey one `concurrency_limit` while pool processes are killed.

    Raises:
        DeployError: more tasks ran at once than the limit allows.
    """
    numbers = range(SPECIAL, SPECIAL + _LIMITED_TASKS)
    context.log(f"{_LIMITED_TASKS} tasks with one key and clusterkit_concurrency_limit={drill.LIMIT}")
    context.mark_start()
    for number, queue in zip(numbers, itertools.cycle(loaded_queues(context.cluster))):
        context.sender.send(number, queue, name=drill.LIMITED)
    _kill_and_wait(context, [task_id(context.drill, number) for number in numbers])
    runs = context.open_store().executions()
    most = most_at_once((run.start, run.end) for run in runs if run.number in numbers and run.end)
    context.log(f"at most {most} of them ran at once")
    if most > drill.LIMIT:
        raise DeployError(
            f"the drill failed: according to the hosts' timestamps, {most} tasks ran at once although they"
            f" share a concurrency limit of {drill.LIMIT}",
            next_step="check the hosts' clocks, because clock skew can make tasks appear to overlap; if they"
            " agree, check that your Celery version is supported (docs/support.md)",
        )
    yield


@contextlib.contextmanager
def unique(context: FaultContext) -> Iterator[None]:
    """Check that deduplicated (`unique`) tasks return no stale result while pool processes are killed.

    The task returns a counter, which this function increases before each call. A result is stale if it is
    lower than the counter was at the time of the call.

    Raises:
        DeployError: a call got no result, or the result of a run that started before the call.
    """
    context.log(f"{_UNIQUE_CALLS} calls of a unique task with {_UNIQUE_KEYS} keys")
    context.mark_start()
    expected: dict[str, int] = {}
    for number, queue in zip(range(_UNIQUE_CALLS), itertools.cycle(loaded_queues(context.cluster))):
        name = f"{context.drill}:{number % _UNIQUE_KEYS}"
        context.app.backend.client.set(drill.key(name), number, ex=round(2 * _TIMEOUT))
        expected[context.app.send_task(drill.UNIQUE, [name], queue=queue).id] = number
    _kill_and_wait(context, list(expected))
    metas = context.open_store().results(list(expected)).items()
    results = {call: meta["result"] for call, meta in metas if meta["status"] == "SUCCESS"}
    context.log(f"{len(results)} calls succeeded, with {len(set(results.values()))} different results")
    if wrong := [call for call, number in expected.items() if results.get(call, -1) < number]:
        raise DeployError(
            f"the drill failed: {len(wrong)} calls of a deduplicated (`unique`) task got no result, or the"
            " stale result of a run that started before the call",
            next_step=f"run {context.cluster.command('logs')} and look for {wrong[0]},"
            " the task id of the first such call",
        )
    yield
