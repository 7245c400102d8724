"""Finds the serializers and the result backend that an app uses, so that a deployment can check them."""

from __future__ import annotations

import os
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final

from celery.app import backends
from kombu.serialization import registry

from clusterkit.runtime._compat import apps, internals
from clusterkit.runtime._config import app_choices
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from celery import Celery

    from clusterkit.runtime.contract.manifest import Choices

#: kombu registers these serializers even if the modules of the same names are missing.
_OPTIONAL: Final = ("msgpack", "yaml")


def of(app: Celery) -> Choices:
    """Return the serializers and the result backend of `app`.

    If `app` is configured to connect to a cluster, also check that the cluster's inventory allows these.

    Raises:
        BadInputError: The serializers or the result backend do not match the inventory.
        ImportError: The app's own result backend cannot be imported.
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
    for name, entry in app.conf.beat_schedule.items():
        used[f"schedule entry {name!r}"] = (dict(entry).get("options") or {}).get("serializer")
    found: Choices = {
        "serializers": {what: name for what, name in used.items() if name not in {None, "json"}},
        "unaccepted": unaccepted,
        "installed": sorted(
            name for name in registry.name_to_type if name not in _OPTIONAL or find_spec(name)
        ),
        "result_backend": str(own.result_backend or "").partition("://")[0],
        "own_json_decoder": internals.is_json_decoder_replaced(),
    }
    if cluster := app.conf.get("clusterkit_cluster_file"):
        app_choices.check(found, cluster.serializers, app_backend=cluster.app_backend)
        if "pickle" in cluster.serializers and os.geteuid() == 0 and not os.environ.get("C_FORCE_ROOT"):
            raise BadInputError(
                "serializers: Celery refuses to start a worker that accepts pickle as root",
                next_step='run this cluster as another user, or set `environment: {C_FORCE_ROOT: "1"}`',
            )
        if cluster.app_backend:
            backends.by_url(own.result_backend, app.loader)
    return found
