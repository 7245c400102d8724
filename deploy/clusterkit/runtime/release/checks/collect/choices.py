"""Finds the serializers and the result backend that an app uses, so that a deployment can check them."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final

from celery.app import backends
from kombu.serialization import registry

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.core.config import app_choices

if TYPE_CHECKING:
    from collections.abc import Mapping

    from celery import Celery

    from clusterkit.runtime.contract.manifest import Choices

#: kombu registers these serializers even if the modules of the same names are missing.
_OPTIONAL: Final = ("msgpack", "yaml")


def of(app: Celery, entries: Mapping[str, Mapping[str, Any]]) -> Choices:
    """Return the serializers and the result backend of `app`, whose schedule has ``entries``.

    Raises:
        ImportError: The inventory keeps the app's own result backend, which cannot be imported.
    """
    own = apps.own(app)
    used = {f"setting {name}": own[name] for name in app_choices.SERIALIZER_SETTINGS}
    accepted, unaccepted = {"json", *(own.accept_content or ())}, {}
    for name, task in sorted(app.tasks.items()):
        if task.serializer in {own.task_serializer, None}:
            continue
        if accepted & {task.serializer, registry.name_to_type.get(task.serializer)}:
            used[f"task {name}"] = task.serializer
        else:
            unaccepted[name] = task.serializer
    for name, entry in entries.items():
        used[f"schedule entry {name!r}"] = (entry.get("options") or {}).get("serializer")
    found: Choices = {
        "serializers": {what: name for what, name in used.items() if name not in {None, "json"}},
        "unaccepted": unaccepted,
        "installed": sorted(
            name for name in registry.name_to_type if name not in _OPTIONAL or find_spec(name)
        ),
        "result_backend": str(own.result_backend or "").partition("://")[0],
        "own_json_decoder": internals.is_json_decoder_replaced(),
    }
    if (
        (cluster := app.conf.get("clusterkit_cluster_file"))
        and cluster.app_backend
        and found["result_backend"]
    ):
        backends.by_url(own.result_backend, app.loader)
    return found
