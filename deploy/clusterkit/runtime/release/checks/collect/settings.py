"""Describes an app's own Celery settings, so that a deployment can adopt them or report their overrides."""

from __future__ import annotations

import math
from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from celery.app.defaults import DEFAULTS
from kombu.serialization import registry

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.core.config.celery_settings import MAPPED, OVERRIDES, REPLACED, weakened

if TYPE_CHECKING:
    from collections.abc import Mapping

    from celery import Celery

    from clusterkit.runtime.contract.manifest import Manifest


def of(app: Celery, tasks: Mapping[str, str | None]) -> Manifest:
    """Return the manifest's keys for the settings of ``app``. ``tasks`` has their queues."""
    given = apps.given(app, [*OVERRIDES, *REPLACED, *MAPPED])
    batched: Counter[str] = Counter()
    for name, queue in tasks.items():
        if hasattr(app.tasks[name], "flush_interval"):  # celery-batches: each task fills its own buffer
            batched[queue or ""] += _whole(getattr(app.tasks[name], "flush_every", None)) or 0
    defaults = {MAPPED[name][0]: _default(name, value) for name, value in given.items() if name in MAPPED}
    changed = {name: text(own) for name, (own, _) in weakened(app).items() if name.split(".")[0] in given}
    changed.pop("task_default_queue", None)  # a placeholder of the manifest
    return {
        "own_settings": {
            name: "..." if name.endswith("password") else text(value)
            for name, value in given.items()
            if name not in changed and not _is_kept(app, name, value)
        },
        "defaults": {key: default for key, default in defaults.items() if default is not None}
        | {"batched": batched},
        "weakened": changed,
    }


def _is_kept(app: Celery, name: str, value: Any) -> bool:
    if name in REPLACED:
        return bool(value == DEFAULTS.get(name) or text(value) in {"", REPLACED[name][0]})
    return name in OVERRIDES and bool(value == app.conf[name] or OVERRIDES[name].keeps(value))


def _default(name: str, value: Any) -> Any:
    """Return the setting ``name`` as the value of its inventory key, or None if it cannot be one."""
    if name == "worker_pool":
        return value if value in ("prefork", "threads", "solo") else None
    if name == "worker_send_task_events":
        return value if isinstance(value, bool) else None
    if MAPPED[name][0] in {"serializers", "default_queue"}:  # other parts of the manifest have these
        return None
    number = _whole(value)
    return f"{number}K" if number and name == "worker_max_memory_per_child" else number


def _whole(value: Any) -> int | None:
    try:
        number = math.ceil(value.total_seconds() if isinstance(value, timedelta) else float(value))
    except (TypeError, ValueError, OverflowError):
        return None
    return number if number > 0 else None


def text(value: Any) -> str:
    """Return a setting's value as text, without the passwords that a URL or a dict may contain."""
    if isinstance(value, (dict, list, tuple, set, frozenset)):
        return ", ".join(sorted(text(getattr(item, "name", item)) for item in value))
    scheme, separator, _ = str(value).partition("://")
    return f"{scheme}://..." if separator else str(registry.type_to_name.get(scheme, scheme))
