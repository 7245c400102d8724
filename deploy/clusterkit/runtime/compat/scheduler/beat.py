"""Helpers that access private attributes of Celery's and django-celery-beat's schedulers."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from types import CodeType
from typing import Any, Final

_LIBRARIES: Final = ("builtins", "celery.", "clusterkit.runtime.", "django_celery_beat.", "redbeat.")
#: The methods through which an entry of `beat_schedule` passes, in a scheduler and in its entry class.
_LOADERS: Final = {"setup_schedule", "merge_inplace", "update_from_dict", "add", "_maybe_entry"}
_ENTRY_LOADERS: Final = {"__init__", "from_entry", "_unpack_fields", "_unpack_options"}
_SETTING: Final = ("beat_schedule", "BEAT_SCHEDULE")


class EntryClock:
    """Mixin that makes a RedBeat schedule entry take the current time from its ``default_now`` method."""

    default_now: Any

    def _default_now(self) -> Any:
        return self.default_now()


class AllCrontabs:
    """Mixin that makes django-celery-beat load every crontab.

    Version 2.9 loads only those within two hours of the clock, so it overlooks a run that is more overdue.
    """

    def _get_crontab_exclude_query(self) -> Any:
        return sys.modules["django.db.models"].Q()


def has_django_tables() -> bool:
    """Return whether django-celery-beat is among the installed apps of this process's Django project."""
    django = sys.modules.get("django.apps")
    return bool(django and django.apps.ready and django.apps.is_installed("django_celery_beat"))


def entry_of(scheduler: Any, name: str, fields: Any) -> Any:
    """Return the entry of ``scheduler`` for an item of `beat_schedule`, without storing it."""
    return scheduler._maybe_entry(name, fields)


def own_names(kind: type) -> set[str]:
    """Return the attributes of ``kind`` that the app defines, as opposed to Celery or a known scheduler."""
    return {name for name, _ in _own(kind)}


def converts_entries(kind: Any) -> bool:
    """Return whether the app's code in the scheduler class ``kind`` sees entries before they are stored."""
    return bool(own_names(kind) & _LOADERS or own_names(kind.Entry) & _ENTRY_LOADERS or _reads_setting(kind))


def ignores_schedule(kind: type) -> bool:
    """Return whether the scheduler class ``kind`` replaces the method that loads `beat_schedule`.

    It does not if it calls the inherited method, or reads that setting itself. Only its code is read: to run
    it may need a database that the release has not migrated yet.
    """
    methods = [value for name, value in _own(kind) if name == "setup_schedule"]
    return any("setup_schedule" not in _used_names(method) for method in methods) and not _reads_setting(kind)


def _own(kind: type) -> Iterator[tuple[str, Any]]:
    for base in kind.__mro__:
        if not base.__module__.startswith(_LIBRARIES):
            yield from vars(base).items()


def _reads_setting(kind: type) -> bool:
    return any(name.endswith(_SETTING) for _, value in _own(kind) for name in _used_names(value))


def _used_names(method: Any) -> set[str]:
    """Return the names and one-word strings in the code of ``method``. Other attributes have none."""
    function = method.fget if isinstance(method, property) else method
    codes = [inspect.unwrap(function).__code__] if inspect.isfunction(function) else []
    names: set[str] = set()
    for code in codes:  # nested functions are appended during the loop
        codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
        names |= {
            *code.co_names,
            *(constant for constant in code.co_consts if isinstance(constant, str) and " " not in constant),
        }
    return names


def invalidate_heap(scheduler: Any) -> None:
    """Make ``scheduler`` recompute all due times at its next tick."""
    scheduler._heap = None


def reload_if_no_heap(scheduler: Any) -> None:
    """Make django-celery-beat's ``scheduler`` reread its database if its heap of due times is unset."""
    if scheduler._heap is None:
        scheduler._initial_read = True


def sync_if_due(scheduler: Any) -> None:
    """Save or reload the schedule of ``scheduler`` if that is due, as beat's loop does between ticks."""
    if scheduler.should_sync():
        scheduler._do_sync()
