"""What the exporter has seen the queues do over time (`monitor.queue_watch`), as JSON in the result store."""

from __future__ import annotations

from typing import Final, TypedDict

from clusterkit.runtime.contract import store_keys

PREFIX: Final = f"{store_keys.COUNTS}:watch:"
#: The keys of `Overdue` by delay queue, and of `Retained` by task queue. Neither exists while all is well.
OVERDUE, RETAINED = f"{PREFIX}overdue", f"{PREFIX}retained"
#: Seconds until the keys expire.
KEPT: Final = 30


class Overdue(TypedDict):
    """A delay queue with ``messages``, of which the first should have left at least ``seconds`` ago."""

    messages: int
    seconds: int


class Retained(TypedDict):
    """A queue that keeps ``size`` bytes of finished tasks on disk, behind its oldest running ``task``."""

    task: str
    id: str
    node: str
    seconds: int  # for which that task has run
    size: int
    room: int  # the bytes that are left until a broker's disk alarm
    requeue_after: int | None  # if set, the nodes requeue the queue's tasks that have run for longer
