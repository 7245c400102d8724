"""Points Celery apps at another broker and result backend for one test, and restores the apps afterwards."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Any, Final

import kombu.pools
from celery import Celery

from clusterkit.runtime.compat import registry
from clusterkit.runtime.compat.app import apps

_CONNECTIONS: Final = ("_pool", "_backend_cache", "_local")
#: The other attributes of an app that joining a cluster sets.
_JOINED: Final = (
    *("amqp", "amqp_cls", "control", "control_cls", "clusterkit_store"),
    *("redbeat_redis", "redbeat_conf", "redbeat_sentinel"),
)


@contextlib.contextmanager
def every_app(change: Callable[[Celery], contextlib.AbstractContextManager[object]]) -> Iterator[None]:
    """Apply the context manager ``change(app)`` to every existing or new Celery app during the block."""
    registry.apply(registry.Role.APP_LAUNCHER)
    with contextlib.ExitStack() as stack:

        def enter(app: Celery) -> None:
            stack.enter_context(change(app))
            stack.enter_context(_not_eager(app))

        for app in apps.existing():
            enter(app)
        apps.on_new_app.append(enter)
        stack.callback(apps.on_new_app.remove, enter)
        yield


@contextlib.contextmanager
def _restored(values: dict[str, Any], names: Iterable[str] | None = None) -> Iterator[None]:
    """Restore the keys ``names`` of ``values`` (default: all keys) after the block."""
    before = dict(values)
    try:
        yield
    finally:
        for name in names or {*before, *values}:
            values.pop(name, None)
            if name in before:
                values[name] = before[name]


@contextlib.contextmanager
def _not_eager(app: Celery) -> Iterator[None]:
    with contextlib.ExitStack() as stack:

        def shadow(**_: Any) -> None:
            # An instance attribute also hides Django's CELERY_TASK_ALWAYS_EAGER, and later assignments.
            stack.enter_context(_restored(vars(app.conf), ["task_always_eager"]))
            vars(app.conf)["task_always_eager"] = False

        shadow()
        app.on_after_configure.connect(shadow)  # loading the configuration replaces `app.conf`
        stack.callback(app.on_after_configure.disconnect, shadow)
        yield


@contextlib.contextmanager
def connections(app: Celery, broker: kombu.Connection, backend: Callable[[], Any]) -> Iterator[None]:
    """Point ``app`` at another broker and result backend during the block, regardless of its settings.

    Each connection is a clone of ``broker``. Calling ``backend`` creates the result backend.
    """
    replacements = {
        "_connection": lambda *_, **__: broker.clone(),
        "_get_backend": backend,
        "clusterkit_recorded": True,
    }
    with _restored(vars(app), [*_CONNECTIONS, *replacements, "control"]):
        vars(app).update(replacements)
        vars(app).pop("control", None)  # it keeps a producer pool
        apps.forget_connections(app)
        _forget_producers(app)
        try:
            yield
        finally:
            _forget_producers(app)
            for pools in (kombu.pools.producers, kombu.pools.connections):
                with contextlib.suppress(KeyError):
                    del pools[broker.clone()]


def _forget_producers(app: Celery) -> None:
    if "amqp" in vars(app):
        app.amqp._producer_pool = None


@contextlib.contextmanager
def joined(app: Celery, join: Callable[[Celery], object], settings: Container[str]) -> Iterator[None]:
    """Connect ``app`` to a cluster for the duration of the block, then restore its configuration.

    ``join(app)`` makes the connection, and is called as soon as the app's configuration is loaded.
    ``settings`` names the Celery settings that ``join`` changes. Celery caches settings on task classes, so
    the cached values are restored as well.
    """
    with contextlib.ExitStack() as stack:

        def enter(**_: Any) -> None:
            app.on_after_configure.disconnect(enter)
            stack.callback(apps.renew_tasks, app, settings)
            stack.callback(object.__setattr__, app.conf, "__class__", type(app.conf))
            stack.enter_context(_restored(vars(app), [*_CONNECTIONS, *_JOINED]))
            stack.enter_context(_restored(app.conf.changes))
            stack.enter_context(_restored(app._preconf))
            for values in (vars(apps._Overrides.of(app)), app.steps):
                stack.enter_context(_restored(values))
                values.update({name: copy.copy(value) for name, value in values.items() if name != "_app"})
            join(app)

        if app.configured:
            enter()
        else:
            # With $CELERY_RESULT_BACKEND, Celery would choose a backend before it loads the configuration.
            stack.callback(object.__setattr__, app.conf, "__class__", type(app.conf))
            object.__setattr__(app.conf, "__class__", apps._SettingsWithoutEnvironment)
            apps.replace(app, "amqp", apps._ChosenAfterLoading)
            app.on_after_configure.connect(enter)
            stack.callback(app.on_after_configure.disconnect, enter)
        yield
