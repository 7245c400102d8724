"""The drill that pauses every queue under load, and checks that no task starts until they are resumed."""

import contextlib
import time
from typing import Final
lazy from collections.abc import Iterator

from clusterkit.extras.drills.fault_actions import rolling_release
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.operations import pause
lazy from clusterkit.extras.drills.context import FaultContext

#: Seconds that the running tasks may take to finish.
_FINISH: Final = 120.0


@contextlib.contextmanager
def paused(context: FaultContext) -> Iterator[None]:
    """Test that paused queues stay paused during a rolling update and its rollback. Then resume them.

    Raises:
        ClusterUnhealthyError: a worker node did not confirm the pause, or a task started during the pause.
    """
    cluster = context.cluster
    store = context.open_store()
    context.mark_start()
    with contextlib.ExitStack() as undo:
        undo.callback(context.mark_end)
        for queue in cluster.queues:
            undo.callback(pause.resume, cluster, queue, lambda _: None)
            _pause(context, queue)
        before = len(store.executions())
        with rolling_release(context):
            yield
        if started := len(store.executions()) - before:
            raise ClusterUnhealthyError(
                f"the drill failed: {started} tasks started while all queues were paused",
                next_step=f"run {cluster.command('logs')} to see which worker nodes ignored the pause",
            )
        context.log("no task started during the pause; resuming all queues")


def _pause(context: FaultContext, queue: str) -> None:
    """Pause ``queue`` and wait for its running tasks to finish.

    The wait prevents a task that started just before the pause from being counted as started during it.
    """
    give_up_at = time.monotonic() + _FINISH
    while True:
        outcome = pause.pause(context.cluster, queue, f"drill {context.drill}", lambda _: None)
        outcome.raise_if_unconfirmed(context.cluster)
        if not any(node.running for node in outcome.nodes) or time.monotonic() > give_up_at:
            break
        time.sleep(0.5)
    context.log(f"queue {queue} paused")
