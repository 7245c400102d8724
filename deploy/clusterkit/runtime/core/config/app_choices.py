"""Selects an app's own serializer and result backend settings.

An app keeps these settings only if the inventory's `serializers` and `result_backend` keys allow that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from clusterkit.runtime.contract.cluster_file import ClusterFile

GUIDE: Final = "docs/howto/app-settings.md"
SERIALIZER_SETTINGS: Final = ("task_serializer", "result_serializer")
#: The setting that lists the settings for which the app's value replaces clusterkit's.
KEPT: Final = "clusterkit_kept"
#: Has `ClusterFile.app_scheduler` where there is no cluster file, as in an image.
SCHEDULER_VARIABLE: Final = "CLUSTERKIT_APP_SCHEDULER"
_BACKEND_SETTINGS: Final = ("result_expires", "redis_backend_use_ssl")


def schedulers(choice: str) -> list[str]:
    """Return each scheduler in ``choice``, which is `ClusterFile.app_scheduler`. "" is clusterkit's."""
    return ["" if name == "cluster" else name for name in choice.split(", ")]


def kept(own: Any, cluster: ClusterFile) -> dict[str, Any]:
    """Return the serializer and result backend settings to apply to an app that runs on ``cluster``.

    ``own`` is the Celery configuration that the app itself set. The result includes the app's serializers if
    the inventory enables them, and the app's backend if the inventory has `result_backend: app`.
    """
    enabled = ["json", *cluster.serializers]
    settings: dict[str, Any] = {name: own[name] for name in SERIALIZER_SETTINGS if own[name] in enabled}
    settings["accept_content"] = enabled
    settings["result_accept_content"] = sorted({"json", settings.get("result_serializer", "json")})
    if cluster.app_backend and own.result_backend:
        settings |= {name: own[name] for name in _BACKEND_SETTINGS}
        settings["result_backend"] = own.result_backend  # the attribute also reads $CELERY_RESULT_BACKEND
    return settings
