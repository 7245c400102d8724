"""Adopt the app's Celery settings where the inventory has no value.

The settings enter the inventory's model, so that the broker's consumer timeout follows them. If only the
worker knew them, the broker would redeliver a long task while it runs. Timeouts cover the last five sets of
values, because old nodes may still run, and a rollback does not change the broker.
"""

from typing import Final
lazy from collections.abc import Callable

from clusterkit.ops.config import app_report, routes
from clusterkit.ops.inventory.model.app_settings import CHOICES, AppSettings
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime.release.checks.rules.delivery import has_priorities
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.contract.manifest import Manifest

#: The number of different `AppSettings` that the timeouts cover, so that a rollback needs no `cluster up`.
_REMEMBERED: Final = 5


def adopted(cluster: Cluster, manifest: Manifest) -> Cluster:
    """Return ``cluster`` with the settings of the app that ``manifest`` describes as its defaults."""
    priorities = {"has_priorities": has_priorities(cluster, manifest)}
    own = AppSettings.model_validate(manifest.get("defaults", {}) | _choices(cluster, manifest) | priorities)
    if own == AppSettings() and not cluster.app_settings:
        return cluster
    return cluster.with_app_settings(
        (*(setting for setting in cluster.app_settings if setting != own), own)[-_REMEMBERED:]
    )


def _choices(cluster: Cluster, manifest: Manifest) -> dict[str, str | None]:
    """Return the values of `CHOICES` that the cluster has taken from its app, or takes now if it is new."""
    last = cluster.app_settings[-1] if cluster.app_settings else AppSettings()
    choices: dict[str, str | None] = {
        key: getattr(last, key) for key in CHOICES if key in cluster.omitted.get("", {})
    }
    record = Record.load(cluster)
    if app_report.is_deployed(cluster, record):
        return choices
    errors = app_report.of(cluster, {"": manifest}, record).errors
    return choices | {error.harm.key: error.harm.value for error in errors if error.harm and error.harm.key}


def imported(
    cluster: Cluster, describe: Callable[[Cluster], Manifest], notify: Callable[[str], None]
) -> tuple[Cluster, Manifest]:
    """Import the app with ``describe``. Return ``cluster`` with its queues and settings, and the manifest.

    The import checks the cluster's result backend and scheduler, so it is repeated if the app changes those.
    """
    manifest = describe(cluster)
    own = adopted(routes.derived(cluster, manifest, notify), manifest)
    if (own.result_backend, own.beat_scheduler) != (cluster.result_backend, cluster.beat_scheduler):
        manifest = describe(own)
    return own, manifest
