"""Validate the inventory's `serializers`, `result_backend` and `beat_scheduler`; warn about unsafe values."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.runtime._config import app_choices
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.runtime.contract.manifest import Manifest


def check(cluster: Cluster, manifest: Manifest) -> None:
    """Raise `ReleaseError` if the app conflicts with the inventory's `serializers` or `result_backend`.

    ``manifest`` describes the imported app. Hosts repeat this validation when they install a release.
    """
    try:
        app_choices.check(
            manifest["choices"], cluster.serializers, app_backend=cluster.result_backend == "app"
        )
    except BadInputError as error:
        raise ReleaseError(str(error), next_step=error.next_step) from None


def warnings(cluster: Cluster) -> list[str]:
    """Return a warning for each unsafe choice of `serializers`, `result_backend` or `beat_scheduler`."""
    found = []
    # By name, because the app registers its variants: dill, cloudpickle, jsonpickle.
    if unsafe := " or ".join(name for name in cluster.serializers if "pickle" in name or "dill" in name):
        found.append(
            f"serializers: with {unsafe}, anyone who can submit a task can run any code on the workers"
        )
    if cluster.result_backend == "app":
        found.append(
            "result_backend: app: results and chords are only as durable as the app's backend, and a"
            " redelivered task runs again even if it had succeeded, which can break its chord with a cache"
            " backend, or with Redis before Celery 5.7"
        )
    if cluster.app_scheduler:
        found.append(
            f"beat_scheduler: {cluster.app_scheduler}: a takeover can repeat or skip a run unless the"
            " scheduler keeps its state in a shared database, and the schedule is not monitored or"
            " backed up"
        )
    return [f"{warning} ({app_choices.GUIDE})" for warning in found]
