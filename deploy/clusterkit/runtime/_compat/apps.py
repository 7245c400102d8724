"""The kit's classes and settings in an app that has its own, and was perhaps used before."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

from celery.app.utils import Settings
from kombu.utils.imports import symbol_by_name

if TYPE_CHECKING:
    from collections.abc import Container

    from celery import Celery


class _SettingsWithoutEnvironment(Settings):
    """Settings that ignore the four environment variables that Celery 5.7 prefers to them."""

    broker_url = property(lambda self: self["broker_url"])
    broker_read_url = property(lambda self: self["broker_read_url"] or self.broker_url)
    broker_write_url = property(lambda self: self["broker_write_url"] or self.broker_url)
    result_backend = property(lambda self: self["result_backend"])


def with_own(own: str | type, kits: type) -> type:
    """Return the class ``kits`` in place of Celery's; an app's ``own`` class becomes a subclass of it.

    ``own`` may be a class's name, as Celery takes it: ``module:Class``.
    """
    own_class: type = symbol_by_name(own)
    if issubclass(kits, own_class):
        return kits
    if issubclass(own_class, kits):
        return own_class
    return type(own_class.__name__, (own_class, kits), {})


def replace(app: Celery, part: str, kits: type) -> None:
    """Have a ``part`` of ``app``, such as ``amqp``, be of the class ``kits``, also if it was used before."""
    name = f"{part}_cls"
    setattr(app, name, with_own(getattr(app, name), kits))
    vars(app).pop(part, None)


def hold(app: Celery, **settings: Any) -> None:
    """Give ``app`` these settings, whatever it says itself until Celery reads its configuration.

    Celery does so when a setting is first asked for. Nothing may ask here: the app may not be ready.
    """

    def update(**_: Any) -> None:
        app.conf.update(settings)

    update()
    app.on_after_configure.connect(update, weak=False)


def ignore_environment(app: Celery) -> None:
    """Make ``app`` ignore ``$CELERY_BROKER_URL``, its read and write variants and ``$CELERY_RESULT_BACKEND``.

    The variables stay set: the app's settings module, its tasks and their child processes may read them.
    """
    # A normal assignment would create a setting named `__class__`.
    object.__setattr__(app.conf, "__class__", _SettingsWithoutEnvironment)


def assigned(app: Celery) -> dict[str, Any]:
    """Return the settings that were assigned to ``app.conf``, without loading the app's configuration."""
    return dict(app.conf.changes if app.configured else app._preconf)  # no public way is lazy


def renew_tasks(app: Celery, settings: Container[str]) -> None:
    """Copy the current values of the named ``settings`` into the tasks that ``app`` already has.

    When Celery makes a task, it copies settings into the task's class, where that says nothing itself.
    """
    for task in app._tasks.values():  # `tasks` would have Celery make all others now
        kind = type(task)
        # What the class said as it was written comes before.
        copied = set(itertools.dropwhile(lambda name: name != "__bound__", vars(kind)))
        for attribute, setting in task.from_config:
            if attribute in copied and setting in settings:
                setattr(kind, attribute, app.conf[setting])
