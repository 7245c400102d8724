"""Selects and validates an app's own serializer and result backend settings.

An app keeps these settings only if the inventory's `serializers` and `result_backend` keys allow that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Collection

    from clusterkit.runtime.contract.cluster_file import ClusterFile
    from clusterkit.runtime.contract.manifest import Choices

GUIDE: Final = "docs/howto/app-settings.md"
SERIALIZER_SETTINGS: Final = ("task_serializer", "result_serializer")
#: The setting that lists the settings for which the app's value replaces clusterkit's.
KEPT: Final = "clusterkit_kept"
#: Has `ClusterFile.app_scheduler` where there is no cluster file, as in an image.
SCHEDULER_VARIABLE: Final = "CLUSTERKIT_APP_SCHEDULER"
_BACKEND_SETTINGS: Final = ("result_expires", "redis_backend_use_ssl")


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


def check(choices: Choices, serializers: Collection[str], *, app_backend: bool) -> None:
    """Check that the inventory permits the serializers and the result backend that an app uses.

    ``serializers`` is the inventory's list, and ``app_backend`` whether it has `result_backend: app`.

    Raises:
        BadInputError: the app needs a serializer that is not enabled, an enabled serializer is not
            installed, or ``app_backend`` is true and the app has no usable result backend.
    """
    used = choices["serializers"]
    if "auth" in used.values():
        raise BadInputError(
            "the app signs its messages (serializer auth), which clusterkit does not support",
            next_step="remove setup_security() from the app; the broker already authenticates every producer",
        )
    if lines := [f"{what}: {name}" for what, name in used.items() if name not in serializers]:
        names = ", ".join(sorted({*serializers, *used.values()}))
        raise BadInputError(
            "\n  ".join(["the app uses serializers that the inventory does not enable:", *lines]),
            next_step=f"set `serializers: [{names}]` in the inventory, or use JSON; see {GUIDE}",
        )
    if missing := sorted(set(serializers) - set(choices["installed"])):
        raise BadInputError(
            f"the inventory's `serializers` lists {', '.join(missing)}, which the app has not installed;"
            f" the installed serializers are {', '.join(choices['installed'])}",
            next_step="correct the name, or add the serializer's package to the app's dependencies",
        )
    if app_backend and choices["result_backend"] in {"", "disabled", "rpc"}:
        found = "rpc, which is not supported" if choices["result_backend"] == "rpc" else "not set"
        raise BadInputError(
            f"the inventory has `result_backend: app`, but the app's result_backend is {found}",
            next_step="remove `result_backend: app` from the inventory, or give the app a result_backend"
            " such as Redis or a database",
        )
