"""Finds what an app uses on its broker and its Redis server besides tasks, for `rules.access`."""

from __future__ import annotations

import contextlib
import gc
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from celery.utils.nodenames import WORKER_DIRECT_EXCHANGE
from kombu import Exchange, Queue
from kombu.common import Broadcast

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.contract import app_queues

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from celery import Celery

    from clusterkit.runtime.contract.manifest import Locks, Manifest


def of(app: Celery, task_queues: Iterable[str | None]) -> Manifest:
    """Return the manifest's keys for these facts. ``task_queues`` are the queues in the app's routing."""
    own = apps.own(app)
    defaults = (own.task_default_queue, own.task_default_exchange, WORKER_DIRECT_EXCHANGE.name)
    taken = {name for name in (*task_queues, *app.amqp.queues, *defaults) if name}
    if any(entities := _entities(taken)):
        gc.collect()  # only now, because it is slow
        entities = _entities(taken)
    # A process that has joined a cluster has a client in any case.
    early = "clusterkit_early_redbeat" if app.conf.get("clusterkit_cluster_file") else "redbeat_redis"
    return {
        "own_queues": entities[0],
        "own_exchanges": entities[1],
        "locks": list(_locks(app)),
        "early_redbeat": bool(vars(app).get(early)),
    }


def _entities(taken: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the names of this process's kombu queues and exchanges, except those of the queues ``taken``."""
    # Not `isinstance`, which would evaluate lazy objects.
    instances = [instance for instance in gc.get_objects() if issubclass(type(instance), (Queue, Exchange))]
    queues: list[Any] = [instance for instance in instances if isinstance(instance, Queue)]
    for_tasks: list[Any] = [queue for queue in queues if queue.name in taken or isinstance(queue, Broadcast)]
    exchanges = [part.exchange for task in for_tasks for part in (task, *task.bindings)]
    skipped = {*taken, *(getattr(entity, "name", entity) for entity in (*for_tasks, *exchanges))}

    def names(kind: type[Queue | Exchange]) -> list[str]:
        given = {
            str(instance.name) for instance in instances if isinstance(instance, kind) and instance.name
        } - skipped
        return sorted(name for name in given if app_queues.grants(["*"], name))

    return names(Queue), names(Exchange)


def _locks(app: Celery) -> Iterator[Locks]:
    own, once = apps.own(app), app.conf.get("ONCE") or {}
    urls = {}
    if not app.conf.get("singleton_backend_class"):
        urls["celery_singleton"] = app.conf.get("singleton_backend_url")
    if isinstance(once, dict) and (url := (once.get("settings") or {}).get("url")):
        urls["celery_once"] = url
    servers = {_server(own.broker_write_url): "broker", _server(own.result_backend): "result backend"}
    for module, url in urls.items():
        tasks = [
            name
            for name, task in sorted(app.tasks.items())
            if any(base.__module__.partition(".")[0] == module for base in type(task).__mro__)
        ]
        if tasks:
            server = servers.get(_server(url), "other") if url else ""
            yield {"library": module.replace("_", "-"), "tasks": tasks, "server": server}


def _server(url: Any) -> object:
    """Return the host and port of a Redis URL. For any other value, return an object that equals no other."""
    with contextlib.suppress(ValueError):
        parts = urlsplit(str(url))
        if parts.scheme.startswith("redis") and parts.hostname:
            return parts.hostname, parts.port or 6379
    return object()
