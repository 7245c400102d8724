"""Finds the queues that have stopped forwarding their delayed tasks or their dead letters.

RabbitMQ keeps an expired or rejected message in its queue until the target has confirmed it. A busy delay
queue always holds a few such messages, so only a number that never falls is evidence.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from clusterkit.runtime.contract.queues import DELAY_PREFIX, OTHER_DUE
from clusterkit.runtime.monitor.queues.backlog import STEP, series

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from clusterkit.runtime.monitor.queues.statistics import Queue

#: The samples in a row that make the evidence. Dead letters are rare, so fewer suffice for them.
_DELAYED, _DEAD = 8, 2


def stopped(queues: Iterable[Queue], query: Callable[[str], Any], vhost: str) -> dict[str, int]:
    """Return how many messages each of ``queues`` cannot forward. ``query`` gets a path of the HTTP API."""
    held = {}
    for queue in queues:
        if queue.held:
            needed = _DELAYED if queue.name.startswith(DELAY_PREFIX) and queue.name != OTHER_DUE else _DEAD
            path = f"queues/{quote(vhost, safe='')}/{quote(queue.name, safe='')}"
            counts = _held(query(f"{path}?lengths_age={needed * STEP}&lengths_incr={STEP}") or {})[-needed:]
            if len(counts) == needed and counts[0] > 0 and all(old <= new for old, new in pairwise(counts)):
                held[queue.name] = queue.held
    return held


def _held(item: dict[str, Any]) -> list[int]:
    columns = (series(item.get(f"messages{kind}_details")) for kind in ("", "_ready", "_unacknowledged"))
    return [total - ready - unacknowledged for total, ready, unacknowledged in zip(*columns, strict=False)]
