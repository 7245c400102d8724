"""Installs clusterkit's classes and settings in a Celery app that may be customized or already in use."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

from celery.app.utils import Settings
from kombu.utils.imports import symbol_by_name

if TYPE_CHECKING:
    from collections.abc import Container

    from celery import Celery


class _SettingsWithoutEnvironment(Settings):
    """Celery settings whose broker and backend URLs cannot be overridden by environment variables."""

    broker_url = property(lambda self: self["broker_url"])
    broker_read_url = property(lambda self: self["broker_read_url"] or self.broker_url)
    broker_write_url = property(lambda self: self["broker_write_url"] or self.broker_url)
    result_backend = property(lambda self: self["result_backend"])


def with_own(own: str | type, required: type) -> type:
    """Return a class that inherits from both the app's class ``own`` and clusterkit's class ``required``."""
    own_class: type = symbol_by_name(own)
    if issubclass(required, own_class):
        return required
    if issubclass(own_class, required):
        return own_class
    return type(own_class.__name__, (own_class, required), {})


def replace(app: Celery, part: str, required: type) -> None:
    """Make the attribute ``part`` of ``app``, such as ``amqp``, an instance of the class ``required``.

    This works even if Celery has already created the attribute.
    """
    name = f"{part}_cls"
    setattr(app, name, with_own(getattr(app, name), required))
    vars(app).pop(part, None)


def hold(app: Celery, **settings: Any) -> None:
    """Keep ``settings`` in force: apply them now, and again after Celery loads the app's configuration.

    This function reads no setting, because a read would make Celery load the configuration too early.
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
    return dict(app.conf.changes if app.configured else app._preconf)


def renew_tasks(app: Celery, settings: Container[str]) -> None:
    """Update the already registered tasks of ``app`` with the current values of the named ``settings``.

    Celery copies settings into a task's class only once. Values that the task defines itself are kept.
    """
    for task in app._tasks.values():  # `app.tasks` would finalize the app
        kind = type(task)
        # Attributes that the class defined itself come before `__bound__`.
        copied = set(itertools.dropwhile(lambda name: name != "__bound__", vars(kind)))
        for attribute, setting in task.from_config:
            if attribute in copied and setting in settings:
                setattr(kind, attribute, app.conf[setting])
