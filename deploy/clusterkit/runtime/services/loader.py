"""Connects the Celery apps of a program that has a producer's `celery.env`, as `configure` would.

The export's package `cluster_celery` calls this module, also if the program has installed a newer runtime
than the export's. Its names must therefore stay.

A broker URL alone could neither enable confirms nor name a Sentinel master. The producer would also need
permissions that let it delete queues and control workers.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from celery import Celery
from celery.loaders.app import AppLoader

from clusterkit.runtime.compat import registry
from clusterkit.runtime.compat.app import apps, early_calls
from clusterkit.runtime.configuration import join
from clusterkit.runtime.contract.cluster_file import ClusterFile

registry.apply(registry.Role.EXPORT)


def _connect(app: Celery, cluster: ClusterFile) -> None:
    """Do what `configure` does, but register no task: that would read the settings that are being loaded."""
    with early_calls.replacing_amqp(app):
        join(app, replace(cluster, drills=False))
    if app.set_as_current:  # type: ignore[attr-defined, unused-ignore]
        app.set_default()


class Loader(AppLoader):
    """The loader that ``$CELERY_LOADER`` selects. The export's subclass sets ``path``, the cluster file."""

    path: Path

    def __init__(self, app: Any, **options: Any) -> None:
        super().__init__(app, **options)
        self._cluster = cluster = ClusterFile.load(self.path)
        if app.on_after_configure is not None:
            _connect(app, cluster)
            return
        # Celery's Django fixup creates the loader before the app is complete.
        on_init = app.on_init

        def connect_on_init() -> None:
            _connect(app, cluster)
            on_init()

        app.on_init = connect_on_init

    @property
    def override_backends(self) -> dict[str, str]:  # type: ignore[override, unused-ignore]
        """The classes that replace Celery's result backends."""
        return {} if self._cluster.app_backend or self._cluster.stock else early_calls.BACKENDS


def settings(path: Path) -> dict[str, Any]:
    """Return Celery settings that connect each app that loads them with the cluster file at ``path``."""
    cluster = ClusterFile.load(path)

    def connect(sender: Celery, source: Any, **_: Any) -> None:
        if source.get("clusterkit_export") and not source.get("clusterkit_cluster_file"):
            _connect(sender, cluster)
            apps.pin(sender)

    def watch(app: Celery) -> None:
        app.on_after_configure.connect(connect, weak=False)

    for app in apps.existing():
        watch(app)
    apps.on_new_app.append(watch)
    registry.apply(registry.Role.APP_LAUNCHER)
    # Celery only logs an error of `connect`. The app must not use its default broker then.
    return {"clusterkit_export": True, "broker_url": cluster.broker_url}
