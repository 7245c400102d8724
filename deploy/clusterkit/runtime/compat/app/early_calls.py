"""Connects a call that is already running when Celery creates the app's loader.

Celery creates the loader when it first reads a setting. By then, `send_task` has taken the app's stock
``amqp`` and is creating a stock router, and ``app.control`` is about to cache a stock object. Each of these
passes its calls on to the object that has replaced it.

A `sitecustomize` module would run early enough, but tools such as OpenTelemetry's launcher replace it.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

from celery import Celery
from celery.app import backends, control, routes
from kombu.utils.imports import symbol_by_name

from clusterkit.runtime.compat.app.apps import _ChosenAfterLoading

#: For a loader's ``override_backends``. Celery may have taken a URL from ``$CELERY_RESULT_BACKEND`` already.
BACKENDS = dict.fromkeys(backends.BACKEND_ALIASES, f"{__name__}:current_backend")


def current_backend(app: Celery, **_: Any) -> Any:
    """Return the result backend that the present settings of ``app`` select."""
    return app._get_backend()


class _ReplacedAMQP:
    app: Celery

    def __getattr__(self, name: str) -> Any:
        return getattr(self.app.amqp, name)


@contextlib.contextmanager
def replacing_amqp(app: Celery) -> Iterator[None]:
    """Make the present ``app.amqp`` stand for the one that the block installs."""
    # Created now, or another thread could create one during the block. This class would load the settings.
    is_delayed = issubclass(symbol_by_name(app.amqp_cls), _ChosenAfterLoading)
    early = None if is_delayed else app.amqp
    yield
    if early:
        early.__class__, early.__dict__ = _ReplacedAMQP, {"app": app}


def _pass_on(kind: type, name: str, successor: Callable[[Any], Any]) -> None:
    stock = getattr(kind, name)

    @functools.wraps(stock)
    def method(early: Any, *args: Any, **options: Any) -> Any:
        is_joined = early.app is not None and early.app.conf.get("clusterkit_cluster_file")
        if is_joined and (current := successor(early)):
            return getattr(current, name)(*args, **options)
        return stock(early, *args, **options)

    setattr(kind, name, method)


def _router(early: Any) -> Any:
    current = early.app.amqp.router
    return current if type(early) is routes.Router and type(current) is not routes.Router else None


def _control(early: Any) -> Any:
    app = early.app
    if isinstance(early, app.control_cls):
        return None
    if not isinstance(app.control, app.control_cls):
        del app.control
    return app.control


def patch_early_calls() -> None:
    """Make a stock router or ``control`` of an app that has joined a cluster use the app's current one."""
    _pass_on(routes.Router, "route", _router)
    for name in ("broadcast", "revoke", "revoke_by_stamped_headers"):
        _pass_on(control.Control, name, _control)
