"""Installs clusterkit's classes and settings in a Celery app that may be customized or already in use."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import sys
import threading
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from celery import Celery, _state
from celery.app.amqp import AMQP
from celery.app.annotations import resolve_all
from celery.app.base import PendingConfiguration
from celery.app.defaults import _TO_NEW_KEY, _TO_OLD_KEY, DEFAULTS
from celery.app.utils import Settings
from celery.fixups.django import DjangoFixup
from celery.loaders.app import AppLoader
from celery.utils.imports import load_extension_class_names
from celery.utils.text import match_case
from kombu import Connection
from kombu.utils.imports import symbol_by_name

#: `$CELERY_LOADER` in a producer's `celery.env`.
_EXPORTED_LOADER = "cluster_celery.loader:Loader"
#: The callbacks of `patch_creation`.
on_new_app: list[Callable[[Celery], object]] = []


def _rarely_set(name: str) -> property:
    """Return a property that reads the setting ``name`` faster than Celery does, without caching its value.

    Celery is slow for a setting that has its default: it raises and catches a KeyError for each spelling of
    the name in each source of settings.
    """

    @functools.cache
    def spellings(prefix: str | None) -> set[str]:
        return {name, _TO_OLD_KEY.get(name, name), match_case(prefix + name, prefix) if prefix else name}

    def read(conf: Settings) -> Any:
        keys = spellings(conf.prefix)
        if type(conf.maps[-1]) is dict:  # otherwise this read must load the configuration
            values = [source[key] for source in conf.maps for key in keys if key in source]
            # The precedence of different values depends on Celery's version.
            if values and (len(values) == 1 or (len(values) == 2 and values[0] is values[1])):  # noqa: PLR2004
                return values[0]
        return conf.__getattr__(name)

    return property(read)


class _SettingsWithoutEnvironment(Settings):
    """Celery settings whose broker and backend URLs cannot be overridden by environment variables."""

    broker_url = property(lambda self: self["broker_url"])
    broker_read_url = property(lambda self: self["broker_read_url"] or self.broker_url)
    broker_write_url = property(lambda self: self["broker_write_url"] or self.broker_url)
    result_backend = property(lambda self: self["result_backend"])
    # Celery reads these for every task that it sends.
    task_always_eager = _rarely_set("task_always_eager")
    task_send_sent_event = _rarely_set("task_send_sent_event")
    broker_pool_acquire_timeout = _rarely_set("broker_pool_acquire_timeout")
    task_repr_maxlevels = _rarely_set("task_repr_maxlevels")

    def __getitem__(self, key: str) -> Any:
        """Read an assigned setting without first deriving its other spellings, which it precedes."""
        if type(self.changes) is dict and key in self.changes and not (self.prefix or self.key_t):
            return self.changes[key]
        return super().__getitem__(key)

    def without_defaults(self) -> Settings:
        """Return the settings that `inspect conf` shows, without the URLs that clusterkit has cleared.

        Celery 5.7 shows None as amqp://localhost, and logs a warning. Assigning the cluster's URL instead
        would reveal its password, which Celery 5.5 masks only in `broker_url`.
        """
        cleared = [("broker_read_url", None), ("broker_write_url", None)]
        return Settings(
            dict(default for default in super().without_defaults().items() if default not in cleared)
        )


class _PinnedSettings(_SettingsWithoutEnvironment):
    """Celery settings in which clusterkit's values also outlast a later assignment (`pin`)."""

    def _restore(self) -> None:
        """Do nothing in a copy. The app's own object has `_Overrides.restore` under this name."""

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value)
        self._restore()

    def update(self, *args: Any, **settings: Any) -> None:
        super().update(*args, **settings)
        self._restore()


def with_own(own: str | type, required: type) -> type:
    """Return a class that combines an app's custom Celery class with the class that clusterkit needs.

    ``own`` is the custom class or its import path. Its methods take precedence over those of ``required``,
    unless ``required`` already inherits from it.
    """
    own_class: type = symbol_by_name(own)
    if issubclass(required, own_class):
        return required
    if issubclass(own_class, required):
        return own_class
    return type(own_class.__name__, (own_class, required), {})


def replace(app: Celery, part: str, required: type) -> None:
    """Make ``app.<part>``, such as ``app.amqp``, an instance of ``required``, even if it already exists."""
    name = f"{part}_cls"
    setattr(app, name, with_own(getattr(app, name), required))
    vars(app).pop(part, None)


class _Overrides:
    """The settings that clusterkit has assigned to one app, and the app's values that they replaced.

    This object reapplies overrides whenever Celery loads the app's configuration, as in `config_from_object`.
    """

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._written: dict[str, Any] = {}
        self.replaced: dict[str, Any] = {}
        self.held: dict[str, Any] = {}
        self.derive: Callable[[], Mapping[str, Any]] = dict
        self.ignores_environment = self.is_pinned = False
        app.on_after_configure.connect(self.after_load, weak=False)

    @classmethod
    def of(cls, app: Celery) -> _Overrides:
        if not hasattr(app, "clusterkit_overrides"):
            app.clusterkit_overrides = cls(app)
        found: _Overrides = app.clusterkit_overrides
        return found

    def assigned_by_app(self) -> dict[str, Any]:
        def is_written(name: str, value: Any) -> bool:
            return name in self._written and self._written[name] is value

        return {
            _TO_NEW_KEY.get(key, key): value
            for key, value in assigned(self._app).items()
            if not (is_written(key, value) or is_written(_TO_NEW_KEY.get(key, key), value))
        }

    def write(self, settings: Mapping[str, Any]) -> None:
        app = self._app
        self.replaced |= self.assigned_by_app()
        self._written |= settings
        app._preconf.update(settings)  # each load starts from these
        app._preconf_set_by_auto.update(settings)  # or Celery refuses to mix them with old-style names
        Settings.update(app.conf, settings)  # not that of `_PinnedSettings`
        if _is_loaded(app) and app.conf.prefix:
            self._override_namespaced()

    def _override_namespaced(self) -> None:
        """Set clusterkit's settings under their namespaced names too, such as CELERY_BROKER_URL.

        Celery before 5.7 reads the namespaced name first, so it would otherwise use the app's value.
        """
        conf = self._app.conf
        for name in self._written.keys() & conf.changes.keys():
            if conf[name] is not conf.changes[name]:
                key = match_case(conf.prefix + name, conf.prefix)
                conf.changes[key] = self._written[key] = conf.changes[name]

    def restore(self) -> None:
        self.write(dict(self._written))
        if _is_loaded(self._app):
            self.write(self.derive())

    def after_load(self, **_: Any) -> None:
        if self.ignores_environment:
            ignore_environment(self._app)
        self.write(self.held)
        self.write(self.derive())
        renew_tasks(self._app, self._written)  # an earlier receiver may have used tasks


def _is_loaded(app: Celery) -> bool:
    """Return whether reading a setting is safe. Celery sets ``configured`` before it creates the loader."""
    return bool(app.configured) and not isinstance(app.conf.changes, PendingConfiguration)


def assign(app: Celery, **settings: Any) -> None:
    """Override the app's configuration with ``settings``. A later assignment to ``app.conf`` still applies.

    This function reads no setting, because a read would make Celery load the configuration too early.
    """
    _Overrides.of(app).write(settings)


def hold(app: Celery, **settings: Any) -> None:
    """Keep ``settings`` in force: `assign` them now, and again after Celery loads the app's configuration."""
    _Overrides.of(app).held |= settings
    assign(app, **settings)


def derive(app: Celery, settings: Callable[[], Mapping[str, Any]]) -> None:
    """Register a function that computes setting overrides from the app's own configuration.

    Each time Celery loads the configuration, ``settings()`` is called and its result is assigned to
    ``app.conf``. If a setting also has a fixed override (see `hold`), the computed value is used.
    """
    overrides = _Overrides.of(app)
    overrides.derive = settings
    if _is_loaded(app):
        overrides.after_load()


def load_configuration(app: Celery) -> None:
    """Load the configuration of ``app`` unless it is loaded, and raise whatever its modules raise.

    Celery 5.7 loads it during the first read of a setting. It then mistakes a KeyError, such as that of
    `os.environ["SECRET_KEY"]`, for a missing setting. `Settings.finalize` discards that error too
    (tests/upstream/celery-ignores-a-configuration-that-raises-keyerror.sh).
    """
    if isinstance(app.conf.changes, PendingConfiguration):
        app._finalize_pending_conf()


def own(app: Celery) -> Settings:
    """Load the configuration of ``app``, and return a copy without clusterkit's overrides."""
    return Settings(DEFAULTS | given(app, DEFAULTS))


def given(app: Celery, names: Iterable[str]) -> dict[str, Any]:
    """Return those of the settings ``names`` that ``app`` itself sets, even if to Celery's default."""
    conf, overrides = app.conf.finalize(), _Overrides.of(app)
    # Before Celery 5.7, the last mapping has the assigned values as well as the defaults.
    merged = Settings(
        overrides.replaced | overrides.assigned_by_app(), conf.defaults[:-1], conf._keys, conf.prefix
    )
    return {name: value for name in names if (value := merged.get(name, ...)) is not ...}


def own_scheduler(app: Celery, name: str) -> Any:
    """Import and return the scheduler class ``name``, as `celery beat` does. "app" is the app's own."""
    name = own(app).beat_scheduler if name == "app" else name
    return symbol_by_name(name, dict(load_extension_class_names("celery.beat_schedulers")))


def ignore_environment(app: Celery) -> None:
    """Make ``app`` ignore ``$CELERY_BROKER_URL``, its read and write variants and ``$CELERY_RESULT_BACKEND``.

    The variables stay set: the app's settings module, its tasks and their child processes may read them.
    """
    overrides = _Overrides.of(app)
    overrides.ignores_environment = True
    kind = _PinnedSettings if overrides.is_pinned else _SettingsWithoutEnvironment
    # A normal assignment would create a setting named `__class__`.
    object.__setattr__(app.conf, "__class__", kind)
    if overrides.is_pinned:
        vars(app.conf)["_restore"] = overrides.restore


def pin(app: Celery) -> None:
    """Keep clusterkit's settings in force, whatever ``app`` assigns later.

    An app that `celery.env` connects does not choose the moment, so its own configuration may still follow.
    """
    _Overrides.of(app).is_pinned = True
    ignore_environment(app)


def has_exported_loader(app: Celery) -> bool:
    """Return whether a producer's `celery.env` connects ``app``."""
    return bool(app.loader_cls == _EXPORTED_LOADER)


def exported_file() -> Path | None:
    """Return the cluster file of the export whose `celery.env` this process has, if there is one."""
    package = os.environ.get("CELERY_LOADER") == _EXPORTED_LOADER and find_spec("cluster_celery")
    return Path(package.origin).parents[1] / "cluster.json" if package and package.origin else None


def dismiss_exported_loader(app: Celery) -> None:
    """Keep the loader in `celery.env` from connecting ``app``, possibly to another cluster."""
    app.loader_cls = AppLoader
    if loader := vars(app).get("loader"):
        if hasattr(loader, "_override"):  # an export of 1.0.0rc4 or earlier has its own settings
            app.on_after_configure.disconnect(loader._override)
            if app.configured:
                maps = app.conf.maps
                del maps[: next(index for index, layer in enumerate(maps) if layer is app.conf.changes)]
        loader.__class__ = AppLoader  # a new loader would forget `config_from_object`


def forget_connections(app: Celery) -> None:
    """Discard the app's cached broker pool and result backend, so that Celery recreates them on next use."""
    app._pool = app._backend_cache = None
    app._local = threading.local()


@contextlib.contextmanager
def broker_in_memory(app: Celery) -> Iterator[None]:
    """Make the new connections of ``app`` use kombu's in-memory transport, with the cluster's queues."""

    def connection(*_: Any, **__: Any) -> Connection:
        stand_in = Connection("memory://")
        for queue in app.conf.get("clusterkit_queues") or ():
            stand_in.default_channel.queue_declare(queue.name)
        return stand_in

    app._connection = connection
    try:
        yield
    finally:
        del app._connection
        forget_connections(app)


def awaits_django(app: Celery) -> bool:
    """Return whether Celery has yet to set up Django, which it does before it imports the task modules."""
    registry = sys.modules.get("django.apps")
    is_ready = registry and registry.apps.ready
    return not is_ready and any(isinstance(fixup, DjangoFixup) for fixup in app._fixups)


def patch_creation() -> None:
    """Pass each Celery app that this process creates from now on to the callbacks in `on_new_app`."""
    create = Celery.__init__

    @functools.wraps(create)
    def create_and_notify(app: Celery, *args: Any, **options: Any) -> None:
        create(app, *args, **options)
        for callback in on_new_app:
            callback(app)

    Celery.__init__ = create_and_notify


def existing() -> list[Celery]:
    """Return the Celery apps of this process."""
    return list(_state._get_active_apps())


class _ChosenAfterLoading(AMQP):
    """A temporary ``app.amqp_cls`` that delays the choice of the real class until the app is configured.

    Instantiating it loads the app's configuration, which lets an ``on_after_configure`` handler set
    ``app.amqp_cls``. It then returns an instance of that class.
    """

    def __new__(cls, app: Celery) -> Any:
        app.conf.finalize()
        return object.__new__(app.amqp_cls)


def when_loaded(app: Celery, callback: Callable[[Celery], object]) -> None:
    """Call ``callback`` with ``app`` once it has loaded its configuration, before it sends another task."""
    if app.configured:
        callback(app)
    else:
        replace(app, "amqp", _ChosenAfterLoading)
        app.on_after_configure.connect(lambda **_: callback(app), weak=False)


def assigned(app: Celery) -> dict[str, Any]:
    """Return the settings that were assigned to ``app.conf``, without loading the app's configuration."""
    return dict(app.conf.changes if _is_loaded(app) else app._preconf)


def registered_tasks(app: Celery) -> Any:
    """Return the tasks that ``app`` has so far, by name. ``app.tasks`` would finalize the app."""
    return app._tasks


def renew_tasks(app: Celery, settings: Container[str]) -> None:
    """Update the already registered tasks of ``app`` with the current values of the named ``settings``.

    Celery copies settings into a task's class only once. Values that the task defines itself are kept.
    """
    if not _is_loaded(app):  # `_Overrides.after_load` will do it
        return
    tasks = list(registered_tasks(app).values())
    # Tasks inherit the values that Celery copied into a base class.
    leaves: list[Any] = [*map(type, tasks), vars(app).get("Task", object)]
    for kind in {base for leaf in leaves for base in leaf.__mro__ if vars(base).get("__bound__")}:
        # Attributes that the class defined itself come before `__bound__`.
        copied = set(itertools.dropwhile(lambda name: name != "__bound__", vars(kind)))
        copied = copied.difference(*resolve_all(app.annotations, kind))
        for attribute, setting in kind.from_config:
            if attribute in copied and setting in settings:
                setattr(kind, attribute, app.conf[setting])
    for task in tasks:
        task._exec_options = None  # caches the serializer
