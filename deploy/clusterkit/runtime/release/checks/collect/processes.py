"""Finds what an app does when a worker node starts or stops."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from clusterkit.runtime.worker.node import start_up

if TYPE_CHECKING:
    from celery import Celery

_STOP_SIGNALS: Final = (
    "worker_shutting_down",
    "eventlet_pool_preshutdown",
    "eventlet_pool_postshutdown",
    "worker_shutdown",
)
#: Code that sets up only its own process. Any other library may bind a port or clear a lock, as the app may.
_SHARES_NOTHING: Final = (
    "celery.fixups.",
    "clusterkit.runtime.",
    "ddtrace.",
    "django_structlog.",
    "elasticapm.",
    "newrelic.",
    "opentelemetry.",
    "sentry_sdk.",
)


def node_hooks(app: Celery) -> list[str]:
    """Describe the receivers and bootsteps of ``app`` that may fail or do harm beside another node."""
    receivers = start_up.receivers((*start_up.NODE_SIGNALS, *_STOP_SIGNALS))
    steps = (step for steps in app.steps.values() for step in steps)
    hooks = {
        *(description for _, description in receivers),
        *(f"{start_up.name_of(step)}, a bootstep" for step in steps),
    }
    return sorted(hook for hook in hooks if not hook.startswith(_SHARES_NOTHING))
