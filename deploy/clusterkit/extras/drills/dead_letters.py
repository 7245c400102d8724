"""Find a drill's messages among the dead letters or the failed tasks by their task ids."""

from clusterkit.extras.drills.publish_log import id_prefix
from clusterkit.ops.queues.dead_letters import sole_reader
from clusterkit.ops.queues.transport import connected
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor.queues.dead_message import DeadLetter
lazy from clusterkit.ops.inventory.model import Cluster


def take(cluster: Cluster, drill: str, *, keep: bool, queue: str = DEAD_LETTERS) -> set[str]:
    """Return the ids of the tasks in ``queue`` that were sent by the fault-injection test ``drill``.

    Also delete those tasks' messages, unless ``keep`` is true. Other messages keep their place in the queue.

    Raises:
        BadInputError: another command is reading the queue.
        ClusterUnreachableError: the broker does not respond.
    """
    task_ids: set[str] = set()
    prefix = id_prefix(drill)
    with connected(cluster) as connection, sole_reader(cluster, connection, queue) as reader:
        for message in reader.messages(reader.ready):
            task = DeadLetter.of(message).id
            if task.startswith(prefix):
                task_ids.add(task)
                if not keep:
                    reader.remove(message)
    return task_ids
