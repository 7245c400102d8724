"""Read the catalogue's facts from the servers. The status, Flower and the exporter share these functions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.runtime.contract import counters, pauses
from clusterkit.runtime.monitor.catalogue.observations import Paused, Reports

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    import redis


def of_store(store: redis.Redis, queues: Collection[str]) -> Iterator[object]:
    """Yield the facts that the result ``store`` holds. Raise `RedisError` if it does not answer."""
    yield Reports({node: report for node, report in counters.read(store).items() if not report.final})
    yield Paused(tuple(pauses.read(store, queues)))
