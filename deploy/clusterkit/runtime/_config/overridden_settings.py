"""What an app's settings say and a cluster does otherwise.

Whoever deploys an app is told once, for neither Celery nor the app says a word about it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery.app.defaults import DEFAULTS

if TYPE_CHECKING:
    from celery import Celery

#: What counts in place of a setting; of others it is the value that the kit gives them.
_INSTEAD: Final = {
    "beat_scheduler": "its own, which runs beat_schedule, and what django-celery-beat has in its database",
    "result_backend": "the cluster's result store",
    "task_default_queue": "default_queue of the inventory",
    "task_queue_max_priority": "those that the broker has, none with RabbitMQ 3 (docs/howto/scale.md)",
    "task_queues": "queues of the inventory",
    "task_time_limit": "time_limit of the worker node",
    "worker_concurrency": "concurrency of the worker node",
    "worker_pool": "pool of the worker node",
    "worker_prefetch_multiplier": "prefetch_multiplier of the worker node",
}
#: The kit's own scheduler reads the same database.
_DONE: Final = ("beat_scheduler", "django_celery_beat.schedulers:DatabaseScheduler")
#: How the broker is reached is the cluster's to say, and routes of the app count as they are.
_EXPECTED: Final = ("broker_", "task_routes")


def said(app: Celery) -> dict[str, str]:
    """Return the settings that are not Celery's defaults, name -> value as a text without passwords."""
    return {
        name: _text(app.conf.get(name))
        for name, default in DEFAULTS.items()
        if not name.startswith(_EXPECTED) and app.conf.get(name) != default
    }


def replaced(own: dict[str, str], app: Celery) -> dict[str, tuple[str, str]]:
    """Return what of ``own``, said without the kit, ``app`` has otherwise: name -> (said, what counts)."""
    now = {name: _text(app.conf.get(name)) for name in own}
    return {
        name: (value, _INSTEAD.get(name, now[name]))
        for name, value in own.items()
        if (name in _INSTEAD or now[name] != value) and (name, value) != _DONE
    }


def _text(value: Any) -> str:
    if isinstance(value, dict):
        return "{...}"  # it may hold passwords, as an URL does
    if isinstance(value, (list, tuple, set, frozenset)):
        return ", ".join(sorted(str(getattr(one, "name", one)) for one in value))
    scheme, separator, _ = str(value).partition("://")
    return f"{scheme}://..." if separator else scheme
