"""Secrets and certificates for tests that have no hosts to store them on."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.ops.inventory import loader
from clusterkit.ops.state.credentials import keystore, pki

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster

_GROUPS = ("brokers", "results", "workers", "schedulers", "monitors")
_SETTINGS = "celery_app: tasks.app:app\nservice_backend: systemd\nqueues: {default: {}}\n"


def writable(cluster: Cluster) -> Cluster:
    """Let this process change the secrets of ``cluster`` as if it held the cluster lock."""
    keystore._pushers[cluster.state_dir] = lambda: None
    return cluster


def cluster_in(root: Path) -> Cluster:
    """Return a `writable` cluster on hosts in the project ``root``, which is created if needed."""
    directory = root / "deploy" / "clusters" / "test"
    if not directory.exists():
        (directory / "group_vars").mkdir(parents=True)
        (directory / "hosts.yml").write_text("".join(f"{group}: {{hosts: {{h1: }}}}\n" for group in _GROUPS))
        (directory / "group_vars" / "all.yml").write_text(_SETTINGS)
    return writable(loader.load("test", root))


def certificates(
    root: Path, identities: Mapping[str, pki.Identity], *, now: datetime | None = None
) -> pki.Pki:
    """Return certificates for ``identities``. Calls with the same ``root`` use the same CA."""
    return pki.ensure(cluster_in(root), identities, now=now)
