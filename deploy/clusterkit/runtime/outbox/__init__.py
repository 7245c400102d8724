"""A transactional outbox: send a task if, and only if, a database transaction commits.

```python
with transaction.atomic():  # Django
    order.save()
    outbox.add(charge.s(order.id))

with Session(engine) as session, session.begin():  # SQLAlchemy
    session.add(order)
    outbox.add(charge.s(order.id), session)
```

The message is stored as a row in the same transaction. A relay service publishes it after the commit.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from clusterkit.runtime._publish import frames
from clusterkit.runtime.contract import size_limits
from clusterkit.runtime.outbox import database

if TYPE_CHECKING:
    from celery.canvas import Signature
    from celery.result import AsyncResult

__all__ = ["add"]


def add(signature: Signature, using: Any = "default", *, key: str | None = None) -> AsyncResult:
    """Save a task in the current database transaction, to be sent after commit. Return its `AsyncResult`.

    Args:
        signature: The task with its options, such as `charge.s(5).set(countdown=60)`. A countdown starts
            now, not at the commit.
        using: A SQLAlchemy session or connection, or the alias of a Django database.
        key: Tasks with the same key and queue are published in the order in which they were added.

    Raises:
        MessageTooLargeError: The message exceeds the broker's size limit.
        BadInputError: `using` is an async session, or the task's app was not passed to `configure`.
    """
    with frames.captured(signature.app) as messages:
        result = signature.apply_async()
    for message in messages:
        headers = message.content.properties["application_headers"]
        if "task" not in headers:  # a task-sent event
            continue
        complete = message.to_message(0)
        size_limits.check(complete.body, headers["task"], size_limits.largest(signature.app))
        database.run(
            using,
            database.ADD,
            task_id=complete.id,
            task=headers["task"],
            ordering_key=key,
            exchange=message.exchange,
            routing_key=message.routing_key,
            priority=complete.priority,
            head=complete.head,
            body=complete.body,
            added_at=time.time(),
        )
    return result
