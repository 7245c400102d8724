"""Adopt the app's Celery settings where the inventory has no value."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from clusterkit.ops.inventory.model.app_settings import AppSettings

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.runtime.contract.manifest import Manifest

#: The number of different `AppSettings` that the timeouts cover, so that a rollback needs no `cluster up`.
_REMEMBERED: Final = 5


def adopted(cluster: Cluster, manifest: Manifest) -> Cluster:
    """Return ``cluster`` with the settings of the app that ``manifest`` describes as its defaults."""
    own = AppSettings.model_validate(manifest.get("defaults", {}))
    if own == AppSettings() and not cluster.app_settings:
        return cluster
    return cluster.with_app_settings(
        (*(setting for setting in cluster.app_settings if setting != own), own)[-_REMEMBERED:]
    )
