"""Collects the facts about an imported app that the rules of the compatibility report (`rules`) judge."""

from __future__ import annotations

import importlib.metadata
import os
import re
import sys
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from celery.app import trace
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.contract import priority_order
from clusterkit.runtime.core.config import app_setup, url_variables

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from celery import Celery

    from clusterkit.runtime.contract.manifest import Manifest, RedisOrder

#: The task attributes that `Manifest.options` has.
OPTIONS: Final = (
    "acks_late",
    "acks_on_failure_or_timeout",
    "acks_on_timeout",
    "heimdall",
    "priority",
    "reject_on_worker_lost",
    "soft_time_limit",
    "store_eager_result",
    "time_limit",
)
#: The settings that `Manifest.settings` has. None of them may contain a password.
SETTINGS: Final = (
    "result_compression",
    "task_acks_late",
    "task_default_priority",
    "task_queue_max_priority",
    "task_soft_time_limit",
    "task_store_eager_result",
    "task_time_limit",
)
#: The top-level modules that `Manifest.add_ons` lists.
ADD_ONS: Final = (
    "celery_once",
    "celery_singleton",
    "django_celery_beat",
    "django_celery_results",
    "django_tasks_celery",
)
#: A result backend in an SQLite file or a folder with a relative path.
_RELATIVE_BACKEND: Final = re.compile(r"(db\+sqlite\S*?:///|file://(?!localhost/))[\w.]")


def of(app: Celery, tasks: Iterable[str]) -> Manifest:
    """Return the facts about ``app`` and its ``tasks``. Call this before clusterkit imports an add-on."""
    own = apps.own(app)
    file = app.conf.get("clusterkit_cluster_file")
    cluster_url = file.broker_url if file else url_variables.NO_CLUSTER["broker_url"]
    return {
        "options": {name: _options(app.tasks[name]) for name in tasks},
        "settings": {name: _plain(value) for name, value in apps.given(app, SETTINGS).items()},
        "redis_order": _redis_order(own.broker_transport_options),
        "unmet_requirements": dict(_unmet_requirements()),
        "broker": _scheme(own.broker_write_url),
        "has_cluster_url": own.broker_write_url == cluster_url,
        "broker_variables": sorted(
            name for name, url in os.environ.items() if url and url == own.broker_write_url
        ),
        "relative_backend": bool(_RELATIVE_BACKEND.match(str(own.result_backend))),
        "has_own_loader": _has_own_loader(app),
        "tracer": str(getattr(trace.build_tracer, "__module__", "")),
        "migration": _migration(),
        "add_ons": [name for name in ADD_ONS if name in sys.modules],
    }


def _has_own_loader(app: Any) -> bool:
    """Return whether the app's loader takes precedence over the variable CELERY_LOADER."""
    # Not `type`: the app may be the proxy `current_app`.
    default = os.environ.get("CELERY_LOADER") or app.__class__.loader_cls or "celery.loaders.app:AppLoader"
    return bool(app.loader_cls != default)


def _migration() -> str:
    if not (settings := os.environ.get("DJANGO_SETTINGS_MODULE")):
        return ""
    folder = app_setup.working_directory(for_hook=True)
    if folder and (folder / "manage.py").exists():
        return "python manage.py migrate --noinput"
    # The app may set the variable itself, but a hook does not import the app.
    return f"python -m django migrate --noinput --settings {settings}"


def _options(task: Any) -> dict[str, Any]:
    return {name: _plain(value) for name in OPTIONS if (value := getattr(task, name, None)) is not None}


def _redis_order(options: Any) -> RedisOrder:
    found: RedisOrder = {}
    if isinstance(options, dict) and options.get("priority_steps"):
        found["priority_steps"] = priority_order.steps_of(options)
    if isinstance(options, dict) and options.get("queue_order_strategy"):
        found["queue_order_strategy"] = str(options["queue_order_strategy"])
    return found


def _unmet_requirements() -> Iterator[tuple[str, str]]:
    file = app_setup.installed(app_setup.IGNORED_REQUIREMENTS)
    for requirement in map(
        Requirement, file.read_text(encoding="utf-8").splitlines() if file.exists() else ()
    ):
        if requirement.marker and not requirement.marker.evaluate():
            continue
        try:
            version = importlib.metadata.version(requirement.name)
        except importlib.metadata.PackageNotFoundError:
            yield canonicalize_name(requirement.name), f"{requirement.name} is not installed"
        else:
            if not requirement.specifier.contains(version, prereleases=True):
                yield (
                    canonicalize_name(requirement.name),
                    f"{requirement.name} is {version}, not {requirement.specifier}",
                )


def _plain(value: Any) -> Any:
    if isinstance(value, timedelta):
        return value.total_seconds()
    return value if value is None or isinstance(value, bool | int | float | str) else type(value).__name__


def _scheme(url: Any) -> str:
    first = url[0] if url and isinstance(url, list | tuple) else url
    scheme, separator, _ = str(first or "").partition("://")
    return scheme if separator else ""
