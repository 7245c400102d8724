"""Finds the app's own settings that a cluster overrides, so that a deployment can warn about them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery.app.defaults import DEFAULTS

if TYPE_CHECKING:
    from celery import Celery
    from celery.app.utils import Settings

#: Describes what replaces a setting. For other settings the effective value is shown.
_INSTEAD: Final = {
    "beat_scheduler": "its own scheduler (to keep yours, set `beat_scheduler: app` in the inventory)",
    "result_backend": "its result store (to keep yours, set `result_backend: app` in the inventory)",
    "task_default_queue": "default_queue of the inventory",
    "task_queue_max_priority": "the broker's priorities; RabbitMQ 3 has none (docs/howto/scale.md)",
    "task_queues": "the cluster's quorum queues; bindings apply, queue arguments and Broadcast do not",
    "task_time_limit": "time_limit of the worker node",
    "worker_concurrency": "concurrency of the worker node",
    "worker_pool": "pool of the worker node",
    "worker_prefetch_multiplier": "prefetch_multiplier of the worker node",
}
#: Not an override: clusterkit's scheduler reads the same database.
_EQUIVALENT: Final = ("beat_scheduler", "django_celery_beat.schedulers:DatabaseScheduler")
#: Not reported: broker settings always come from the cluster, and the app's routes are kept.
_IGNORED: Final = ("broker_", "task_routes", "task_default_exchange", "task_default_routing_key")


def non_default(settings: Settings) -> dict[str, str]:
    """Return the settings that differ from Celery's defaults, as text without passwords."""
    return {
        name: _text(settings[name])
        for name, default in DEFAULTS.items()
        if not name.startswith(_IGNORED) and settings[name] != default
    }


def replaced(own: dict[str, str], app: Celery) -> dict[str, tuple[str, str]]:
    """Return the settings that the cluster overrides in ``app``, as name -> (user's value, effective value).

    ``own`` holds the user's settings, as returned by `non_default`.
    """
    now = {name: _text(app.conf.get(name)) for name in own}
    return {
        name: (value, _INSTEAD.get(name, now[name]))
        for name, value in own.items()
        if (name in _INSTEAD or now[name] != value) and (name, value) != _EQUIVALENT
    }


def _text(value: Any) -> str:
    if isinstance(value, dict):
        return "{...}"  # may contain passwords
    if isinstance(value, (list, tuple, set, frozenset)):
        return ", ".join(sorted(str(getattr(one, "name", one)) for one in value))
    scheme, separator, _ = str(value).partition("://")
    return f"{scheme}://..." if separator else scheme
