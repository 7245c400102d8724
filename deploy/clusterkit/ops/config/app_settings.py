"""Adopt the app's Celery settings where the inventory has no value, and report those that are overridden."""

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
        (*(one for one in cluster.app_settings if one != own), own)[-_REMEMBERED:]
    )


def differences(cluster: Cluster, manifests: dict[str, Manifest]) -> list[str]:
    """Return a warning if the app gives an omitted key different values, as `os.cpu_count()` would.

    ``manifests`` maps each host to its manifest. `adopted` gets the first.
    """
    lines = []
    for key in sorted({key for keys in cluster.omitted.values() for key in keys}):
        values = {host: manifest.get("defaults", {}).get(key) for host, manifest in manifests.items()}
        if len(set(values.values())) > 1:
            lines.append(f"{key}: {', '.join(f'{value} on {host}' for host, value in values.items())}")
    title = (
        "the app's settings differ between hosts, but every host gets the first value; set these keys in the"
        " inventory (docs/howto/app-settings.md):"
    )
    return ["\n  ".join([title, *lines])] if lines else []
