"""Deletes the host's copies of the executor's large arguments once no call uses them."""

from __future__ import annotations

from typing import Any

from celery import signals

from clusterkit.runtime.compute import host_cache


def _sweep_regularly(sender: Any, **_: Any) -> None:
    if sender.timer is not None:  # an empty timer is falsy
        host_cache.attend()
        sender.timer.call_repeatedly(host_cache.SWEEP_INTERVAL, host_cache.attend)


def _sweep_at_exit(**_: Any) -> None:
    host_cache.sweep(idle=0)  # this may be the host's last node


signals.worker_ready.connect(_sweep_regularly)
signals.worker_shutdown.connect(_sweep_at_exit)
