"""Tasks that are sent if, and only if, the caller's database transaction is committed.

    with transaction.atomic():                      # Django
        order.save()
        outbox.add(charge.s(order.id))

    with Session(engine) as session, session.begin():     # SQLAlchemy
        session.add(order)
        outbox.add(charge.s(order.id), session)

The message becomes a row of a table, in the same transaction. A relay sends it from there
(`clusterkit.runtime.outbox.relay`).
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from clusterkit.runtime._config import size_limits
from clusterkit.runtime._publish import frames
from clusterkit.runtime.outbox import database

if TYPE_CHECKING:
    from celery.canvas import Signature
    from celery.result import AsyncResult

__all__ = ["add"]


def add(signature: Signature, using: Any = "default", *, key: str | None = None) -> AsyncResult:
    """Write what ``signature.apply_async()`` would send into the transaction of ``using``; return its result.

    ``using`` is a session or connection of SQLAlchemy, or the name of a database in Django's settings.
    Tasks with the same ``key`` that go to the same queue are sent in the order in which they were added.
    Options are the signature's: ``charge.s(5).set(countdown=60)``. A delay begins now, not when the
    transaction ends.

    Raises:
        MessageTooLargeError: the broker would not take it.
        BadInputError: ``using`` is an asynchronous session, or the task's app was not given to `configure`.
    """
    with frames.captured(signature.app) as messages:
        result = signature.apply_async()
    for message in messages:
        headers = message.content.properties["application_headers"]
        if "task" not in headers:  # the event task-sent
            continue
        complete = message.to_message(0)
        size_limits.check(complete.body, headers["task"])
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
