"""What a stock installation keeps outside its messages and results: revokes, and RedBeat's entries."""

import contextlib
import hashlib
from typing import Any, Final
lazy from collections.abc import Iterable, Iterator
lazy from pathlib import Path

from amqp.exceptions import AMQPError
from celery import Celery
from kombu.exceptions import KombuError
from redis import RedisError

from clusterkit.ops.operations import schedule
from clusterkit.ops.queues.sources import SCAN_COUNT
from clusterkit.runtime.core.store.replication import wait_for_replicas
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.queues.server_url import ServerUrl

#: RedBeat's default `redbeat_key_prefix`. Another prefix may belong to another app in the same database.
_REDBEAT: Final = "redbeat:"
#: Seconds for which the old workers may reply.
_REPLY_TIMEOUT: Final = 3.0


def state_file(cluster: Cluster, broker: ServerUrl, suffix: str) -> Path:
    """Return the path of a file that the imports from ``broker`` on this machine share."""
    name = hashlib.sha256(f"{broker} {broker.options.get('global_keyprefix')}".encode()).hexdigest()[:16]
    return cluster.state_dir / f"import-{name}.{suffix}"


def saved(file: Path) -> list[str]:
    """Return the lines that `save` has added to ``file``."""
    return file.read_text("utf-8").splitlines() if file.exists() else []


def save(file: Path, lines: Iterable[str]) -> None:
    """Add the ``lines`` that ``file`` lacks."""
    new = sorted(set(lines).difference(saved(file)))
    with file.open("a", encoding="utf-8") as output:
        output.writelines(f"{line}\n" for line in new)


def revoked(broker: ServerUrl) -> set[str] | None:
    """Return the task IDs that the running workers of ``broker`` have revoked, or None if none replies.

    Stock workers keep these only in their memory.
    """
    with (
        contextlib.suppress(OSError, KombuError, RedisError, AMQPError),
        Celery(set_as_current=False, config_source=broker.celery_settings()) as app,
        # The URL is an argument, because $CELERY_BROKER_URL would override the setting.
        app.connection_for_write(broker.kombu_url) as connection,
    ):
        connection.ensure_connection(max_retries=0)
        replies = app.control.inspect(timeout=_REPLY_TIMEOUT, connection=connection).revoked()
        return {task_id for ids in replies.values() for task_id in ids} if replies else None
    return None


def other_schedules(server: ServerUrl) -> Iterator[str]:
    """Yield the prefixes, besides the default one, under which ``server`` has entries added at run time."""
    with server.errors(), server.redis(decode_responses=True, encoding_errors="replace") as store:
        for key in store.scan_iter("*:schedule", SCAN_COUNT, _type="zset"):
            prefix = key.removesuffix(":schedule")
            if prefix != _REDBEAT and _added(store, prefix):
                yield prefix


def copy_schedule(server: ServerUrl, new: Any, copied: Path, *, replicas: int) -> list[str]:
    """Copy the entries that were added to RedBeat on ``server`` at run time, and return their names.

    ``copied`` records them, so that a later import does not bring back an entry that was deleted since.
    """
    with server.errors(), server.redis(decode_responses=True) as store:
        names = _added(store, _REDBEAT).difference(saved(copied))
        entries = [entry for entry in schedule.read(store, _REDBEAT) if entry.name in names] if names else []
    kept = schedule.write(new, entries)
    if entries:
        wait_for_replicas(new, replicas)
        save(copied, names)
    return [entry.name for entry in entries if entry.name not in kept]


def _added(store: Any, prefix: str) -> set[str]:
    """Return the names of the scheduled entries that do not come from the app's `beat_schedule`."""
    keys = [key for key in store.zrange(f"{prefix}:schedule", 0, -1) if key.startswith(prefix)]
    return {key.removeprefix(prefix) for key in keys} - set(store.smembers(f"{prefix}:statics"))
