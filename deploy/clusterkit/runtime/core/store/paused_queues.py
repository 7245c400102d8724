"""Reads which queues are paused. `contract.pauses` has the records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from clusterkit.runtime.contract.pauses import PREFIX, Pause, of_host

if TYPE_CHECKING:
    from collections.abc import Iterable

    import redis


def read(store: redis.Redis, queues: Iterable[str], host: str = "") -> dict[str, Pause]:
    """Return queue name -> pause for those ``queues`` that are paused, for everyone or for ``host``.

    Raises:
        redis.exceptions.RedisError: the store does not answer, or denies access.
    """
    names = list(queues)
    keys = [PREFIX + name for name in (*names, *([of_host(host)] if host else []))]
    records: Any = store.mget(keys) if keys else []
    if host:
        records = [record or records[-1] for record in records[:-1]]
    return {name: Pause.parse(name, record) for name, record in zip(names, records, strict=True) if record}
