"""The read-only control commands of a producer, which may not use Celery's control exchanges.

The command goes through the task exchange. RabbitMQ checks its routing key, and the worker decides which
commands that key allows (`worker.node.inspection`). The replies go to a queue that only the caller's
connection can use, under a random key.

On Celery's control exchanges, RabbitMQ cannot tell `inspect` from other commands. Direct reply-to would let
workers write to the default exchange, and so to every queue.
"""

from typing import Final

#: The routing key of the commands. With a dot, the binding of a queue named `inspect` would match it.
ROUTING_KEY: Final = "clusterkit:inspect"
#: The exchange of the replies. It is a direct exchange, so no binding can match the keys of other callers.
REPLIES: Final = "clusterkit.replies"
#: The fix for a producer that the broker refuses.
ADVICE: Final = "set `inspect: true` for a producer in the inventory and run clusterkit up"
#: Command -> the arguments that it may have. Celery's own class of `inspect` commands is not safe: `conf` and
#: `report` show settings, `hello` revokes tasks, and `registered` can show any attribute of a task.
COMMANDS: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(("ping", "stats", "clock", "active_queues", "reserved", "scheduled", "revoked"), ()),
    "active": ("safe",),
    "query_task": ("ids",),
    "registered": ("builtins",),
}
